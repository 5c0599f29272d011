"""Lets a new worker run the code version that its agent has named."""

import os

from resilient.core.protocol import startup
from resilient.ext.updates import loading
from resilient.ext.updates.loading import CODE
from resilient.ext.updates.messages import CODE_VERSION, CodeSettings
from resilient_run.core.zygote.sources import SourceProvider


class PinnedSources(SourceProvider):
    def watch(self, module: str) -> None:
        CODE.watch(module)

    def begin(self, base: str, module: str) -> bool:
        """Wait for the code version."""
        paths, digest = (
            CodeSettings.of(startup.read_settings()).cache_paths,
            os.environ.get(CODE_VERSION, ""),
        )
        if not paths or not os.path.exists(paths[0]):  # PYTHON_EXEC may hide the agent
            return True
        return CODE.begin(paths, base, digest, module)

    def read_main(self, path: str) -> bytes:
        source = CODE.load("__main__", path)
        return super().read_main(path) if source is None else source

    def is_own_file(self, path: str) -> bool:
        return path in (__file__, loading.__file__)
