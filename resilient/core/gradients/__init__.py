"""The averaging of gradients over the replicas of a model. Begin to read at averaging.py."""
