"""The order and the random numbers with which an epoch begins. Begin to read at draws.py."""
