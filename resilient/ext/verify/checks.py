"""Compares the replicas and computes a step again, after each `--verify-every` steps."""

import torch
from torch import Tensor
from torch.optim import Optimizer

from resilient.core.loop.call import TrainCall
from resilient.core.loop.extension import CallExtension, Finding, Objects
from resilient.core.stderr import say
from resilient.errors import ConfigError
from resilient.ext.verify.messages import VerifyPrecautions
from resilient.ext.verify.repetition import NO_LOADER, CheckSite
from resilient.ext.verify.verifier import Verifier
from resilient.ext.verify.worker import VerifyWorker


class ReplicaChecks(CallExtension):
    """Compares the states of the ranks. Only a step that has passed gets checkpoints."""

    def __init__(self, call: TrainCall, every: int) -> None:
        self._context, self._generation_context = call.context, call.generation_context
        self._steps, self._protected = call.steps, call.context.protected
        self._verifier = Verifier(every, call.generation_context.resume_point)

    def needs_checkpoint(self, step: int) -> bool:
        return self._verifier.is_due(step)

    def after_read(self) -> None:
        if self._verifier.is_due(self._context.step) and not self._protected.result.is_returning:
            self._steps.check_state()
            self._compare_tensors()

    def between_steps(self) -> None:
        if self._verifier.compared_step is None:  # the restored state
            self._steps.prepare_save()

    def before_save(self) -> None:
        if self._verifier.compared_step != self._steps.step:
            self._compare_tensors()

    def _compare_tensors(self) -> None:
        """Raise Interrupted if the states of the ranks differ, although they are replicas."""
        live, verifier = self._protected.live, self._verifier
        if live.placement.is_whole:
            mismatch = verifier.compare(self._steps.step, live.common_tensors())
            self._steps.leave_with(mismatch and (verifier.script_error(mismatch) or mismatch))
        self._steps.check()

    def finish(self) -> None:
        """Tell the user if the final state is not verified."""
        has_replicas = self._protected.placement.is_whole
        if has_replicas and self._generation_context.rank == 0:
            self._verifier.warn_if_unverified(self._context.step)


class RepeatedSteps(CallExtension):
    """Computes a step again, and compares the gradients of the runs."""

    def __init__(self, call: TrainCall, every: int) -> None:
        context, place = call.context, call.generation_context
        self._call, self._every, self._steps = call, every, call.steps
        self._context, self._generation_context, self._protected = context, place, context.protected
        self._fields = self._protected.fields
        self._orders = VerifyPrecautions.of(place.resume_point.precautions)
        self._repetitions = context.extensions[VerifyWorker].repetitions
        generators = self._fields.generators
        self._place = CheckSite(place, call.device, context.node_directory, generators)
        self._must_repeat = False  # the step in progress is computed again
        self._is_on = call.device.type == "cpu" or torch.are_deterministic_algorithms_enabled()
        self._repetitions.inputs = None  # they belong to an interrupted step
        if self._is_on:  # each run must see the gradients at the same point
            call.local_gradients.before_hooking = call.steps.gradients.weights.hook_now

    def begin_training(self, objects: Objects) -> None:
        if self._is_on:
            self._repetitions.name_limit("" if self._steps.has_loaders else NO_LOADER, self._place)
            self._name_unverified_start()
        else:
            self._ask_for_determinism()
        self._begin_step()

    def _ask_for_determinism(self) -> None:
        """Say that two runs may rightly differ.

        Raises:
            ConfigError: `--verify-every` could find nothing, because there are no replicas either.
        """
        place = self._generation_context
        advice = "call torch.use_deterministic_algorithms(True) before job.protect()"
        if not self._protected.placement.is_whole:
            raise ConfigError(f"with shards, --verify-every needs deterministic kernels: {advice}")
        if place.rank == place.generation == 0:
            say(f"--verify-every only compares the replicas. To find wrong gradients, {advice}")

    def _name_unverified_start(self) -> None:
        """Say so if this start continues from a stop between two checks."""
        place, point = self._generation_context, self._generation_context.resume_point
        num_steps = point.step % self._every
        if num_steps and point.is_start and not place.rank and not self._orders.first_result:
            say(
                f"--verify-every has not verified the steps from {point.step - num_steps} to this "
                f"checkpoint of step {point.step}. If it now names a device that has computed "
                "them, continue from an older checkpoint with --resume-from"
            )

    def _begin_step(self) -> None:
        """Keep only the hooks that the next step needs. Most steps need none."""
        step = self._context.step
        self._must_repeat = self._is_on and self._is_due(step)
        self._repetitions.begin_step(self._place, step, is_repeated=self._must_repeat)
        self._call.loaders.links.inputs = self._repetitions.inputs
        if self._must_repeat:
            self._call.local_gradients.add(self._see_gradient)
        else:
            self._call.local_gradients.remove(self._see_gradient)

    def _is_due(self, step: int) -> bool:
        """Return whether the ranks must verify this step."""
        first = self._orders.first_result
        if first is not None and step <= first.step:
            return step == first.step
        is_first = step == self._generation_context.resume_point.step
        return (step + 1) % self._every == 0 or (is_first and self._orders.verifies_at_once)

    def _see_gradient(self, name: str, gradient: Tensor) -> Tensor:
        if self._must_repeat:
            self._repetitions.see_gradient(name, gradient)
        return gradient

    def before_optimizer(self, optimizer: Optimizer | None) -> None:
        """Compare the gradients of the first optimizer of a repeated step. Collective.

        Args:
            optimizer: None: this rank has skipped its optimizer, but other ranks may wait for it.
        """
        registry = self._protected.registry
        if not self._must_repeat or registry is None:
            return
        self._must_repeat = False
        self._steps.votes.settle()  # an abort may have left any values in the gradients
        gradients = {
            name: param.grad
            for entry in registry.optimizers
            for name, param in zip(entry.names, entry.params, strict=True)
            if entry.optimizer is optimizer and param.grad is not None
        }
        finding = self._repetitions.compare(self._context.step, gradients, self._place)
        self._call.loaders.links.inputs = self._repetitions.inputs
        self._steps.leave_with(finding)

    def after_step(self) -> None:
        self._begin_step()

    def needs_checkpoint(self, step: int) -> bool:
        """The next generation computes the step again from the tensors of the step before."""
        return self._must_repeat

    def explain_error(self, error: BaseException) -> Finding | None:
        return self._repetitions.after_error(error, self._generation_context)
