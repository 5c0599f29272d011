"""Takes the code version of an update from the folders of this node."""

from collections.abc import Collection
from fnmatch import fnmatch

from resilient.errors import ConfigError
from resilient.ext.updates import source_cache as tables
from resilient.ext.updates import version as versions
from resilient.ext.updates.source_cache import (
    GENERATED,
    SOURCES,
    SourceCache,
    source_key,
)
from resilient.ext.updates.version import CodeVersion, Folders, checksum, version_in
from resilient_run.core.zygote.zygote import Launch, first_path
from resilient_run.ext.updates.code_exchange import call_in_thread, some_of
from resilient_run.ext.updates.code_versions import CodeVersions


async def take(code: CodeVersions, launch: Launch, like: str, ignored: Collection[str] = ()) -> str:
    """Take a version from the folders of another one, and return its digest.

    Args:
        ignored: patterns for the names of files that the other version does not read.

    Raises:
        ConfigError: this node lacks the other version, cannot read or keep the new one, or
            could not return from it.
    """
    try:
        return await call_in_thread(_take, code, launch, like, ignored)
    except OSError as error:
        raise ConfigError(f"the new code cannot be taken: {error}") from None


def changed(cache: SourceCache, old: str, new: str) -> list[str]:
    """Return the files in which two versions of this node differ."""
    found = (version_in(cache, digest) for digest in (old, new))
    one, other = (both.files | both.configuration if both else {} for both in found)
    names = {name for name, _ in one.items() ^ other.items()}
    return sorted(names - cache.keys(GENERATED))


def _take(code: CodeVersions, launch: Launch, like: str, ignored: Collection[str]) -> str:
    cache = code.cache
    if (old := version_in(cache, like)) is None:
        raise ConfigError("this node does not have the code of the job yet")
    folders, arguments = Folders(first_path(launch)), launch.arguments
    read = {
        name: versions.read_if_present(folders.path_of(name))
        for name, value in old.files.items()
        if code.exchange.may_read(name, folders) or cache.has(SOURCES, source_key(name, value))
    }
    known = {name: source for name, source in read.items() if source is not None}
    new = versions.take(cache, folders, old.roots, known, arguments, old.releases)
    if new.gap not in ("", old.gap):  # a mount that has always failed has no code of the job
        raise ConfigError(f"the search for the new modules is incomplete: {new.gap}")
    names = _changed_for_good(cache, old, new, folders)
    if names := {name for name in names if not any(fnmatch(name, one) for one in ignored)}:
        raise ConfigError(
            f"{some_of(names)} has changed, and a return to the old code could not undo this. "
            f"Undo the change, or add `--ignore {min(names)}` if the old code does not read it"
        )
    new.put_in(cache, new.digest)
    return new.digest if changed(cache, like, new.digest) else like


def _changed_for_good(
    cache: SourceCache, old: CodeVersion, new: CodeVersion, folders: Folders
) -> set[str]:
    """Return the changed files that the old code would read from disk, too."""
    not_kept = cache.keys(GENERATED) | (new.files.keys() - old.files.keys())
    used = {name: cache.keys(tables.loads_of(name)) for name in not_kept}
    names = new.configuration.keys() - old.configuration.keys()
    for name, value in old.configuration.items():
        content = versions.read_if_present(folders.path_of(name), versions.MAX_BYTES)
        if content is None or checksum(content) != value:
            names.add(name)
    for name in filter(used.get, used):
        content = versions.read_if_present(folders.path_of(name))
        if content is not None and checksum(content) not in used[name]:
            names.add(name)
    return names
