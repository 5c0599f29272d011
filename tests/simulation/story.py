"""Stories: seeds that have failed once, kept as their cluster and their fewest faults.

A seed alone would draw another job after each change of faults/kinds.py, and its test would pass
without reaching the old mistake. So each file in stories/ has the job itself, and its seed chooses
only the delays of messages and processes.

python -m tests.simulation.story SEED NODES     shrinks a seed that fails, and prints its story
python -m tests.simulation.story SEED NODES --nan       does so in this family, or in another one
python -m tests.simulation.story FILE           prints everything that happens in a story
"""

import dataclasses
import functools
import json
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import msgspec

from resilient.core.protocol.model import Config
from resilient_run.core.journal import flat_json
from tests.simulation.faults.families import FAMILIES
from tests.simulation.faults.kinds import InjectedFault, Settings, settings
from tests.simulation.run import Result, run
from tests.simulation.shrink import shrink

FOLDER = Path(__file__).parent / "stories"


class Story(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """One job that has broken a promise.

    Attributes:
        promise: the name of the promise that was broken.
    """

    seed: int
    promise: str
    settings: Settings
    faults: tuple[InjectedFault, ...]

    def run(self, seed: int | None = None) -> Result:
        """Simulate the job. Another seed gives it other delays."""
        seed = self.seed if seed is None else seed
        num_nodes = len(self.settings.slots)
        return run(seed, num_nodes=num_nodes, faults=self.faults, chosen=self.settings)


def load(path: Path) -> Story:
    plain = json.loads(path.read_bytes())
    config = json.dumps(plain["settings"]["config"]).encode()
    plain["settings"]["config"] = json.loads(flat_json.nested(config, Config))
    return msgspec.json.decode(json.dumps(plain), type=Story)


def dumps(story: Story) -> str:
    """Return the text of the file of a story, with one line for each fault.

    It has all options of the job, so that a new default of the product does not change the story.
    """
    chosen = msgspec.to_builtins(story.settings)
    chosen["config"] = json.loads(flat_json.encode(story.settings.config))
    nested = {name: chosen.pop(name) for name in ("config", "parallel")}
    options = [f'"{name}": {json.dumps(value)}' for name, value in nested.items()]
    options.append(json.dumps(chosen)[1:-1])
    faults = [json.dumps(_without_defaults(fault)) for fault in story.faults]
    between = ",\n    "
    return (
        f'{{\n  "seed": {story.seed},\n  "promise": "{story.promise}",\n'
        f'  "settings": {{\n    {between.join(options)}\n  }},\n'
        f'  "faults": [\n    {between.join(faults)}\n  ]\n}}\n'
    )


def _without_defaults(fault: InjectedFault) -> dict[str, Any]:
    values = ((its, getattr(fault, its.name)) for its in dataclasses.fields(fault))
    return {its.name: value for its, value in values if value != its.default}


def of_seed(seed: int, num_nodes: int, family: str = "") -> Story:
    """Return the story of a seed that fails.

    Raises:
        ValueError: the seed breaks no promise.
    """
    simulate = functools.partial(run, num_nodes=num_nodes, family=family)
    shrunk = shrink(simulate, seed, simulate(seed))
    assert shrunk.violation is not None
    chosen = FAMILIES[family][0](seed, num_nodes)[0] if family else settings(seed, num_nodes)
    return Story(seed, shrunk.violation.checker, chosen, shrunk.faults)


def main(arguments: Sequence[str]) -> None:
    match arguments:
        case [seed, num_nodes]:
            print(dumps(of_seed(int(seed), int(num_nodes))), end="")
        case [seed, num_nodes, option] if (family := option.removeprefix("--")) in FAMILIES:
            print(dumps(of_seed(int(seed), int(num_nodes), family)), end="")
        case [path]:
            print(*load(Path(path)).run().trace, sep="\n")
        case _:
            sys.exit(__doc__)


if __name__ == "__main__":
    main(sys.argv[1:])
