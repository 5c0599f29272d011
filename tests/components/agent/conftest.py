"""The agent reads the same stand-in for NVML as the health checks do in their tests."""

from tests.components.health.conftest import nvml

__all__ = ["nvml"]
