"""Makes a round of DiLoCo the step of the job."""

from contextlib import ExitStack
from typing import Any

from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from resilient.core.gradients.averaging import CustomAveraging
from resilient.core.loop.call import TrainCall
from resilient.core.loop.extension import CallExtension, Objects, StepStrategy
from resilient.core.loop.protect import refuse_shards
from resilient.core.state.gather import distinct_words
from resilient.core.state.manifest import Mesh
from resilient.errors import ConfigError
from resilient.ext.diloco.options import DiLoCo
from resilient.ext.diloco.rounds import Rounds


class DiLoCoCall(CallExtension):
    """`diloco=` in one call of the train function."""

    def __init__(self, call: TrainCall, options: DiLoCo) -> None:
        self._call, self._options = call, options

    def begin_call(self) -> None:
        """Divide the ranks into groups, before the script creates its DDP modules."""
        rounds, steps = Rounds(self._options, self._call.context.protected), self._call.steps
        steps.strategy = RoundsAsSteps(self._call, rounds)
        steps.gradients.custom = _InGroup(rounds)

    def check_objects(self, objects: Objects) -> None:
        refuse_shards(objects, "diloco=")


class _InGroup(CustomAveraging):
    def __init__(self, rounds: Rounds) -> None:
        self.group = rounds.group

    def check(self, ddp: DistributedDataParallel) -> None:
        if ddp.process_group is not self.group:
            raise ConfigError("diloco= chooses the ranks of DDP: remove process_group=")


class RoundsAsSteps(StepStrategy):
    """A step is a round of many batches, and is made by the outer optimizer."""

    ends_with_update = False

    def __init__(self, call: TrainCall, rounds: Rounds) -> None:
        self._steps, self._epochs, self._rounds = call.steps, call.epochs, rounds
        self._is_over = False  # the outer optimizer has stepped, and the round is not committed yet
        self._has_cut_round = False  # the last batch of the newest round had no optimizer step
        self._hooks = ExitStack()

    @property
    def is_made(self) -> bool:
        return self._is_over

    def add_objects(self, objects: Objects, mesh: Mesh | None) -> None:
        if mesh is not None or len(self._epochs.loaders) != 1:
            raise ConfigError(
                "diloco= needs DistributedDataParallel, and a loop of the script over exactly "
                "one protected job.loader()"
            )
        params = self._steps.gradients.parameters
        objects[Rounds.NAME] = self._rounds.make_outer_optimizer(objects, params)

    def watch(self, optimizers: list[Optimizer]) -> None:
        for optimizer in optimizers:
            self._hooks.enter_context(optimizer.register_step_post_hook(self._after_inner_step))

    def _after_inner_step(self, optimizer: Optimizer, *_: Any) -> None:
        if self._steps.is_after_batches and self._has_cut_round:
            raise ConfigError(
                "with diloco=, the end of the loader ends the round, so optimizer.step() comes too "
                "late: pass accumulate=, and read no further batch once loader.step_due is true"
            )
        self.has_stepped = True
        self._steps.num_updates += 1
        self._steps.gradients.flush(optimizer)

    def before_request(self, *, is_at_end: bool) -> None:
        if self._rounds.is_due or is_at_end:
            self.end_batches()

    def begin_batch(self) -> None:
        self._rounds.num_batches += 1
        self.has_stepped = False

    def count_batches(self, number: int) -> None:
        self._rounds.num_batches += number

    def check_may_commit(self, call: str) -> None:
        self._rounds.refuse_within(call)

    def leave_loop(self) -> None:
        """Count the newest batch as used if any group has stepped for it."""
        self.has_stepped = (1,) in distinct_words([self.has_stepped], None)

    def end_batches(self) -> None:
        """Make the step from the batches that the loop has received."""
        if self._rounds.num_batches:
            self._steps.check()
            self._has_cut_round = not self.has_stepped
            with self._steps.clock.waiting():
                self._rounds.end(has_stepped=self.has_stepped)
            self._is_over = True

    def close_step(self) -> None:
        self._is_over = self.has_stepped = False

    def close(self) -> None:
        self._hooks.close()
