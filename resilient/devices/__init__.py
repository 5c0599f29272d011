"""The device of a rank and its process groups, which a fault must be able to abort."""
