"""The extensions of the launcher. Each can be deleted, and the kernel imports none of them.
Begin to read at __init__.py.
"""

ORDER = (
    "inject",
    "trainings",
    "updates",
    "storage",
    "arena",
    "rehearsal",
    "script_checks",
    "verify",
    "nan",
    "services",
    "machines",
    "outages",
)
"""The order in which the hooks of the extensions are called."""
