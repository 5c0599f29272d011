"""The services of the agent that belong to no extension, and the list of all services.
Begin to read at assembly.py.
"""
