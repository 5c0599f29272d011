"""Reads and checks the options that name places for checkpoints."""

import glob
import re
from argparse import Namespace

from resilient import migration
from resilient.core.places import place_of
from resilient.errors import ConfigError
from resilient_run import values


def read_directory(text: str) -> str:
    location, folder = read_location(text), migration.folder_for(text)
    if location != folder and glob.glob("step-*", root_dir=folder):
        raise ValueError(
            f"an earlier release has written these checkpoints to the local folder ./{folder}. "
            f"Move its content to {location}, or give this folder instead"
        )
    return location


def read_location(text: str) -> str:
    """Return a URL, or the path that the text means."""
    if re.search("//[^/]*:[^/]*@", text):
        raise ConfigError(
            "all users of this machine can see the password in a URL on the command line. Use the "
            "environment variables of the storage's client"
        )
    if found := re.fullmatch(r"(\w+):/([^/].*)", text):  # pathlib makes this of a URL
        raise ValueError(f"write {found[1]}://{found[2]} for a URL, or ./{text} for a directory")
    protocol, separator, rest = text.strip().partition("://")
    if not separator:
        return values.path(text)
    if protocol.lower() == "memory":
        raise ValueError("what a process writes there ends with this process")
    if not rest.strip("/"):
        raise ValueError("the URL lacks a bucket or a path")
    if "::" in rest and "://" not in rest.rpartition("::")[2] and protocol.lower() != "file":
        raise ValueError("fsspec takes :: for a chain of URLs. Choose a name without it")
    if protocol.lower() == "file":
        return values.path(rest)
    return f"{protocol.lower()}://{rest.rstrip('/')}"


def check_places(args: Namespace) -> None:
    copy_to = args.checkpoint_copy_to
    if copy_to and place_of(copy_to) == place_of(args.checkpoint_dir):
        raise ConfigError("--checkpoint-copy-to must be another place than --checkpoint-dir")
