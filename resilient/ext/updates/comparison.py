"""The last guard: before each generation trains, its ranks compare what they have imported.

A file counts only among the ranks that have loaded it, because rank 0 and older processes often
have more modules than the others.
"""

import json
from collections.abc import Sequence

from resilient.errors import ConfigError
from resilient.ext.updates.inputs import KEPT, NEWER
from resilient.ext.updates.loading import CODE, NOT_KEPT


def own_description() -> bytes:
    """Return what this rank runs, at the end of its set-up."""
    return json.dumps(CODE.describe(), sort_keys=True).encode()


def compare(descriptions: Sequence[bytes]) -> None:
    """Raise ConfigError if two ranks run different code, or have read an edited and a kept file.

    A file that no rank keeps may differ. It is newer than the job, so the script may have made it.
    """
    ranks: dict[str, dict[str, int]] = {}  # for each name, the first rank with each value
    kept = set()
    for description in dict.fromkeys(descriptions):
        rank = descriptions.index(description)
        for name, (value, is_kept) in json.loads(description).items():
            ranks.setdefault(name, {}).setdefault(value, rank)
            kept.update([name] if is_kept else [])
    for name in sorted(key.removesuffix(NEWER) for key in ranks if key.endswith(NEWER)):
        old = ranks.get(name + KEPT, {})
        if old and (others := ranks[name + NEWER].keys() - old.keys()):
            path, rank = name.partition(" ")[2], ranks[name + NEWER][min(others)]
            raise ConfigError(
                f"{path} has changed since the job began, and the node of rank {rank} does not "
                "have its old content. Start the job again with the content that you want"
            )
    for name in sorted(kept):
        if len(ranks[name]) > 1:
            (one, first), (other, second), *_ = ranks[name].items()
            advice = f", or give this file the line `{NOT_KEPT}`" if name.endswith(".py") else ""
            raise ConfigError(
                f"the ranks run different code: {name} is {one} on rank {first} and {other} on "
                f"rank {second}. Start the job again with the same files and packages on all "
                f"nodes{advice}"
            )
