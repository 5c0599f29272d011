"""The names with which an adapter gives a loader of the job the order of its framework.

An adapter that keeps the loader of its framework needs none of them.
"""

from __future__ import annotations

from resilient.data.indexed import Indexed
from resilient.data.interfaces import Division, Hooks
from resilient.data.loader import FrameworkLoader, JobLoader, Normalization, arguments_of
from resilient.data.processes import skip_first_draw
from resilient.data.sampling import EpochSampler
from resilient.data.splitting import is_stream

__all__ = [
    "Division",
    "EpochSampler",
    "FrameworkLoader",
    "Hooks",
    "Indexed",
    "JobLoader",
    "Normalization",
    "arguments_of",
    "is_stream",
    "skip_first_draw",
]
