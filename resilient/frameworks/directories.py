"""The rule for the files that a framework writes: a training keeps its directories.

A fault changes no directory. At a later start, a directory that the script names is a setting, and
counts. A name that the framework has made up stays, such as the next free number or the time.

A training may repeat a save after a fault. It then replaces the file of the first attempt. It
never replaces a file that was in a directory before the training came to this directory.
"""

import os

from resilient.adapter import ConfigError


def absolute(path: str | os.PathLike[str]) -> str:
    """Return a name that does not depend on the working directory. A URL stays as it is."""
    name = os.fspath(path)
    return name if "://" in name else os.path.abspath(os.path.expanduser(os.path.expandvars(name)))


def follow(own: str, chosen: str) -> str:
    """Return the chosen directory, as the script has written it if it is the same one."""
    return own if absolute(own) == chosen else chosen


def refusal_of_lost_best(path: str) -> ConfigError:
    """Return the error for a training that would end without the file of its best model.

    The framework has removed the file in favour of a later model. The job has then repeated those
    steps, and other kernels or other ranks have given them a worse score.
    """
    return ConfigError(
        f"the training has ended, but its best model {path} is gone, because steps that the job "
        "has repeated since had found a better one. Choose one of the remaining checkpoints, and "
        "let the framework keep more of them"
    )
