"""The names with which an adapter gives a loader of the job the order of its framework.

An adapter that protects the position of its loader by itself needs none of them.
"""

from resilient.adapter.kept import AnyFrameworkLoader, KeptFrameworkLoader
from resilient.core.data.base import StandIn
from resilient.core.data.indexed import Indexed
from resilient.core.data.interfaces import Division, Hooks
from resilient.core.data.kept import KeptLoader
from resilient.core.data.kinds import arguments_of, is_stream, plain_sampler_of
from resilient.core.data.loader import FrameworkLoader, JobLoader, Normalization
from resilient.core.data.processes import skip_first_draw
from resilient.core.data.sampling import EpochSampler

__all__ = [
    "AnyFrameworkLoader",
    "Division",
    "EpochSampler",
    "FrameworkLoader",
    "Hooks",
    "Indexed",
    "JobLoader",
    "KeptFrameworkLoader",
    "KeptLoader",
    "Normalization",
    "StandIn",
    "arguments_of",
    "is_stream",
    "plain_sampler_of",
    "skip_first_draw",
]
