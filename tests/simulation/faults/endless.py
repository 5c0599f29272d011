"""Faults that come whenever the job reaches one step, in any process and on any machine.

No repair ends them, so the job must end by itself.
"""

import dataclasses
from random import Random

from msgspec.structs import replace

from resilient.core.protocol.model import SIGKILL_STATUS
from tests.simulation.faults.kinds import MESHES, PHASES, InjectedFault, Settings, settings
from tests.simulation.world.generation_model import GenerationModel, error_of

PROMISE = "a fault that always comes ends the job"
FORMS = ("kill", "kill any", "kill all", "exit", "raise", "hang", "collective")
"""What happens at the step. The exit code and the line of the error are new each time."""
MAX_HITS = 20
"""A job usually ends after four. It may also try new processes and other hardware. Each excluded
slot or lost node can give it three more attempts."""


def with_endless_fault(seed: int, num_nodes: int) -> tuple[Settings, list[InjectedFault]]:
    """Return a job with the default limits, and its faults. Most jobs have shards, and return by a
    few steps after each death. With an odd seed, the leader also changes in some recoveries."""
    rng, chosen = Random(f"{seed}/endless"), settings(seed, num_nodes)
    limits = {"max_deaths_per_slot": 3, "max_generations_without_progress": 3}
    chosen = dataclasses.replace(
        chosen,
        config=replace(chosen.config, makes_copies=True, min_nodes_timeout_s=60.0, **limits),
        length=None,
        memory_steps=rng.choice([1, 2, 2, 10]),
        parallel=rng.choice([None, MESHES[0], *MESHES]),
        has_devices=rng.random() < 0.5,
    )
    at_s = rng.choice([0.001, 20.0, 30.0])
    faults = [InjectedFault("endless", at_s, slot=rng.randrange(4), arg=seed % len(FORMS))]
    for _ in range(seed % 2 * 2):
        when, duration_s = rng.choice(PHASES), rng.choice([0.0, 2.0])
        faults.append(InjectedFault("leader", at_s + 3, duration_s=duration_s, when=when))
    return chosen, faults


@dataclasses.dataclass
class EndlessFault:
    """One such fault, with the generations that it has hit."""

    form: str
    step: int
    rank: int
    generations: set[int] = dataclasses.field(default_factory=set)

    def hits(self, model: GenerationModel) -> bool:
        """Cause the fault if the generation is at its step, and return whether it is."""
        if model.ranks[0].step != self.step:
            return False
        if model.generation not in self.generations:
            self.generations.add(model.generation)
            text = f"{self.form} has come {len(self.generations)} times at step {self.step}"
            model.cluster.checks.ensure(len(self.generations) <= MAX_HITS, PROMISE, text)
            self._cause(model)
        return True

    def _cause(self, model: GenerationModel) -> None:
        number = len(self.generations)
        process = model.ranks[(number if self.form == "kill any" else self.rank) % len(model.ranks)]
        match self.form:
            case "kill" | "kill any":
                process.exit_later(SIGKILL_STATUS, 0.0)
            case "kill all":
                for _, process in sorted(model.ranks.items()):
                    process.exit_later(SIGKILL_STATUS, 0.0)
            case "exit":
                process.exit_later(100 + number, 0.0)
            case "raise":
                process.fail_later(error_of(str(number)), 0.0)
            case "hang":
                process.stuck = True
            case "collective":
                model.glitch(process)
