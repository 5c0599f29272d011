"""Sets the options of a job by their names, whether the kernel or an extension defines them."""

from typing import Any

from msgspec.structs import replace

from resilient.core.protocol import installed
from resilient.core.protocol.messages import Extra
from resilient.core.protocol.model import Config

CONFIG_EXTRAS = [kind for kind in installed.subclasses(Extra) if Config in kind.holders()]


def with_options(config: Config, **options: Any) -> Config:
    for kind in CONFIG_EXTRAS:
        own = {name: options.pop(name) for name in kind.__struct_fields__ if name in options}
        config = kind.update(config, **own)
    return replace(config, **options)
