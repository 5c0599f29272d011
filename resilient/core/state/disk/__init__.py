"""The files of the checkpoints on a disk or in a bucket. Begin to read at checkpoint_catalog.py.

Only a job with a checkpoint directory imports these modules; see on_demand.py.
"""
