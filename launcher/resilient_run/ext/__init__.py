"""The extensions of the launcher. Each can be deleted, and the kernel imports none of them.
Begin to read at __init__.py.
"""

ORDER = (
    "inject",
    "trainings",
    "deferred_init",
    "rehearsal",
    "services",
    "outages",
    "storage",
    "machines",
    "script_checks",
    "verify",
    "nan",
    "updates",
)
"""The order in which the hooks of the extensions are called.

The policies rely on it. An outage is recognized before a machine is blamed, and other hardware is
tried before a step is skipped. An update comes last, because it waits for all others.
"""
