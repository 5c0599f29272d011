"""Refuses a training loop that carries variables without protection. Begin to read at variables.py.

positions.py looks at the position of the loop itself, and corrections.py words the refusal. The
other modules read the source.
"""

from resilient.ext.script_checks.carried.corrections import refusal_of
from resilient.ext.script_checks.carried.variables import CarriedVariables

__all__ = ["CarriedVariables", "refusal_of"]
