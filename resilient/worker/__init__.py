"""The code that runs in a training process: the train function, its data and its gradients."""
