"""The folder that `resilient adapt` puts first into PYTHONPATH. Begin to read at sitecustomize.py.

It must have no other module, because the program could import it.
"""
