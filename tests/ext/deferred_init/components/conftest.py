"""Turns on the fixtures that all tests of components have."""

from tests.components.conftest import forked_data_workers, loops_may_carry_observations

__all__ = ["forked_data_workers", "loops_may_carry_observations"]
