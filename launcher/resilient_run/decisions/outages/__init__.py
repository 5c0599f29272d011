"""What a job does while a storage, a connection or a service fails. Begin at back_off.py."""
