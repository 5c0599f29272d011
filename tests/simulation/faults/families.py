"""The families of seeds. In each family, a seed stands for another job with other faults.

A new family leaves the jobs of all other seeds as they are. Its name is an option of the commands.
"""

from collections.abc import Callable

from tests.simulation.faults.endless import with_endless_fault
from tests.simulation.faults.kinds import (
    InjectedFault,
    Settings,
    with_bad_machine,
    with_lost_records,
    with_nan,
)
from tests.simulation.faults.outages import with_outage
from tests.simulation.features.jobs import (
    with_drains,
    with_growth,
    with_notices,
    with_racks,
    with_roll_backs,
    with_updates,
)

Draw = Callable[[int, int], tuple[Settings, list[InjectedFault]]]
"""Takes a seed and a number of nodes, and returns a job and its faults."""

FAMILIES: dict[str, tuple[Draw, str]] = {
    "endless": (with_endless_fault, "a fault that comes whenever the job reaches one step"),
    "drains": (with_drains, "calls of `resilient drain`"),
    "notices": (with_notices, "preemptions of one or several nodes with a notice"),
    "growth": (with_growth, "nodes that join a running job, and a stop"),
    "roll-backs": (with_roll_backs, "calls of `job.roll_back`, --roll-back and --resume-from"),
    "updates": (with_updates, "calls of `resilient update`, with good and with bad code"),
    "machines": (with_bad_machine, "broken machines, and the bugs that look like them"),
    "nan": (with_nan, "steps whose gradients have a NaN"),
    "records": (with_lost_records, "sections, and records that are lost"),
    "outages": (with_outage, "a storage, a server or a service that fails"),
    "racks": (with_racks, "three further nodes, racks with standby nodes, and their loss"),
}
"""Each family with what it adds to a job."""
