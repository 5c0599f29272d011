"""Reads the parameters of a function of the script."""

import inspect
from annotationlib import Format
from collections.abc import Callable
from typing import Any


def signature_of(function: Callable[..., Any]) -> inspect.Signature:
    """Return the signature without evaluating its annotations, whose names may not exist."""
    return inspect.signature(function, annotation_format=Format.STRING)
