"""The extensions of a training process. Each can be deleted, and the kernel imports none of them.
Begin to read at __init__.py.
"""

ORDER = (
    "trainings",
    "deferred_init",
    "updates",
    "rehearsal",
    "exact",
    "diloco",
    "nan",
    "services",
    "script_checks",
    "verify",
    "inject",
    "machines",
    "outages",
)
"""The order in which the hooks of the extensions are called. Hooks run collectives, so all ranks
must use the same order."""
