"""Defers the initialization of the tensors that `job.protect` is going to overwrite."""

from torch import Tensor, nn

from resilient.core.loop.call import TrainCall
from resilient.core.loop.extension import CallExtension, Objects
from resilient.core.state.manifest import Mesh
from resilient.core.state.objects.shard import derived_ids, shards_in
from resilient.core.torch_private.tensors import sharded_parameters
from resilient.ext.deferred_init.fills import Fills, Record


class DeferredInitialization(CallExtension):
    """Tells the `Fills` of one call of the train function what happens to the tensors."""

    def __init__(self, call: TrainCall, record: Record) -> None:
        self._call, point = call, call.generation_context.resume_point
        # A checkpoint of an earlier start may lack a module, which then needs its first values.
        puts_off = point.step > 0 and not point.may_lack_objects
        self.fills = Fills(record, puts_off=puts_off)

    def after_broadcast(self, changed: list[Tensor]) -> None:
        self.fills.watch(changed)

    def use_first_weights(self) -> None:
        self.fills.end()

    def check_objects(self, objects: Objects) -> None:
        modules = _modules_in(objects)
        tensors = [
            tensor for module in modules for tensor in (*module.parameters(), *module.buffers())
        ]
        self._call.needs_first_weights = self.fills.needs_watched(tensors)

    def before_restore(self, objects: Objects, mesh: Mesh | None) -> None:
        """Drop the fills of the protected parameters, because all of these are restored next."""
        modules = _modules_in(objects)
        params = [param for module in modules for _, param in sharded_parameters(module)]
        context = self._call.generation_context
        is_source = context.rank in context.resume_point.source_ranks
        derived, is_cut = derived_ids(objects), mesh is not None or bool(shards_in(objects))
        restored = [param for param in params if id(param) not in derived]
        self.fills.end(restored, allocates=is_cut or not is_source)

    def restored(self, objects: Objects, step: int) -> None:
        self.fills.close(is_restored=True)

    def close(self) -> None:
        self.fills.close()


def _modules_in(objects: Objects) -> list[nn.Module]:
    return [value for value in objects.values() if isinstance(value, nn.Module)]
