"""Lets DTensor plan an operator on lists of tensors, such as `_foreach_mul_`, for few of them.

DTensor plans each operator once for each mesh, so the first optimizer step after a recovery plans
all its operators again. It looks at each position of the lists on its own, and compares it with all
others, which takes seconds for a large model. But the layers of a model are alike, and equal inputs
get equal plans. So torch plans only the distinct positions, which also helps a new process.
"""

import functools
from dataclasses import replace
from typing import Any

import torch

from resilient.core.imports import when_imported
from resilient.core.patches import patch
from resilient.core.torch_private.names import LIST_PLANS

_OPERATORS = ("aten::_foreach_", "aten::_fused_adam", "aten::_fused_sgd", "aten::_fused_adagrad")
_NUMBERS = (int, float, complex, torch.SymInt, torch.SymFloat, torch.SymBool)


@functools.cache  # only the first call has an effect
def shorten_plans() -> None:
    """Patch the planner, now or when it is imported."""
    when_imported("torch.distributed.tensor._sharding_prop", _patch_planner)


def _patch_planner(module: Any) -> None:
    def wrap(usual: Any) -> Any:
        @functools.wraps(usual)
        def plan(planner: Any, op_schema: Any) -> Any:
            plan_whole = functools.partial(usual, planner)
            is_on_lists = op_schema.op.name().startswith(_OPERATORS)
            return (is_on_lists and _short_plan(plan_whole, op_schema)) or plan_whole(op_schema)

        return plan

    if LIST_PLANS.is_usable():
        patch(module.ShardingPropagator, "propagate_op_sharding_non_cached", wrap)


def _short_plan(plan: Any, schema: Any) -> Any:
    """Return the plan of a call, or None if torch must look at the whole lists."""
    lists = [value for value in schema.args_schema if _is_list(value)]
    firsts: dict[Any, int] = {}
    try:
        keys = zip(*(map(_key_of, values) for values in lists), strict=True)
        like = [firsts.setdefault(key, index) for index, key in enumerate(keys)]
        arguments = (
            type(value)(value[index] for index in firsts.values()) if _is_list(value) else value
            for value in schema.args_schema
        )
        short = plan(
            type(schema)(schema.op, (*arguments,), schema.kwargs_schema, schema.schema_info)
        )
    except Exception:  # the shapes are symbolic, or torch will raise this for the real arguments
        return None
    if short.needs_redistribute:
        return None
    if short.output_spec is None:
        return short
    outputs = dict(zip(firsts.values(), short.output_spec, strict=True))
    return replace(short, output_spec=tuple(outputs[first] for first in like))


def _is_list(value: Any) -> bool:
    return isinstance(value, (list, tuple)) and bool(value)


def _key_of(value: Any) -> Any:
    """The value of a number does not change a plan. A spec has the mesh, the placements and the
    form of a tensor."""
    return type(value) if isinstance(value, _NUMBERS) else value
