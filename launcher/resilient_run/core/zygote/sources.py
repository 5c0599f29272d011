"""Says where a worker gets the source files of the script. By default, it is the disk."""

import functools
import io

from resilient.core import extensions


class SourceProvider:
    """Serves the script and its modules. An extension has one if it has `source_provider`."""

    def watch(self, module: str) -> None:
        """Note that the script's modules may be imported from now on. module: that of -m, or ""."""

    def begin(self, base: str, module: str) -> bool:
        """Prepare a new worker for the script in the folder `base`.

        Returns:
            False if the worker needs a fresh interpreter, because the zygote has imported modules
            from other sources.

        Raises:
            ConfigError: the sources cannot be had.
        """
        return True

    def read_main(self, path: str) -> bytes:
        """Return the source of the script."""
        with io.open_code(path) as file:
            return file.read()

    def is_own_file(self, path: str) -> bool:
        """Return whether a frame in this file belongs to the provider, and not to the script."""
        return False


@functools.cache
def provider() -> SourceProvider:
    """Return the provider of this process."""
    found: list[SourceProvider] = extensions.create(extensions.LAUNCHER, "source_provider")
    return found[0] if found else SourceProvider()
