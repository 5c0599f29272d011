"""The programs that the GPU tests start."""
