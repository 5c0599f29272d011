"""The averaging of gradients over the replicas of a model."""
