"""Keeps a job from changing a checkpoint location that another job has taken over.

A job that was frozen or cut off looks dead, so a later start may take its claim (claims.py of the
launcher). That start first leaves a marker. The processes of the old job look for it before they
write, because they may wake up before their agent does.

This module does not import torch.
"""

from resilient.core.places import Location, place_of
from resilient.errors import ConfigError

CLAIMS = ".claims"
"""The directory beside the checkpoints that says which job uses them."""


def marker_name(start_id: int) -> str:
    """Return the name of the file in `CLAIMS` which says that this start has lost its claim."""
    return f"revoked-{start_id}"


def check(location: Location, start_id: int) -> None:
    """Raise ConfigError if this start has lost its claim, and OSError if the storage fails."""
    if start_id and (place_of(location) / CLAIMS).has(marker_name(start_id)):
        raise taken_over(location)


def taken_over(location: Location) -> ConfigError:
    return ConfigError(
        f"another job has taken over {location} while this one was frozen or could not write "
        "there. Give each job its own location"
    )
