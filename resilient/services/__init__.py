"""Lets a rank use things outside the job. Begin to read at orders.py."""
