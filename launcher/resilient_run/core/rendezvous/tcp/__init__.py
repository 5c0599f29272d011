"""The rendezvous that one of the agents serves over TCP. Begin to read at served.py."""
