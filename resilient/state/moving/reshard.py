"""Moves the state to the ranks of a new mesh.

Each rank knows the old and the new sharding of all tensors (sharding.py). From these, it computes
which boxes of which tensors it sends, receives and copies (state/moving/reshard_plan.py).
transfer.py carries out this plan.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import msgspec

from resilient.errors import CheckpointCorrupt, CheckpointMissing, ConfigError
from resilient.state.encoding import (
    Node,
    decode,
    dtype_name,
    encode,
    node_of_tensor,
    tensor_of_node,
    unpack,
)
from resilient.state.fingerprint import checksums_of
from resilient.state.gather import gather, gather_distinct, gather_words
from resilient.state.moving import late_buffers, reshard_plan, shard_checks
from resilient.state.moving.reshard_plan import ReshardPlan
from resilient.state.moving.sharding import (
    Layouts,
    State,
    StateTensor,
    classes_of,
    exchange,
    layouts_of,
    make_states,
    with_states,
)
from resilient.state.moving.transfer import BUDGET_BYTES, Boxes, Link, Moved, carry_out
from resilient.state.objects.optimizers import groups_of, labels_of
from resilient.state.objects.registry import ProtectedObjects
from resilient.state.parts import placement_of
from resilient.state.snapshot import NAMES, PLACEMENT_KEY, StateSnapshot, Tensors

_NAMES_SHOWN = 5


def assemble(
    registry: ProtectedObjects,
    parts: dict[int, StateSnapshot],
    source: int,
    group: Any,
    link: Link,
    nodes: Sequence[int],
    give_up: Callable[[], None],
    note: Callable[[str], None],
) -> StateSnapshot:
    """Fill the tensors of the objects from the old parts, and return the new part. Collective.

    Args:
        parts: the old parts that this rank has, by shard. They are taken out.
        source: the rank that provides everything that cannot be divided, such as the position in
            the data, schedulers and learning rates.
        nodes, give_up: see `reshard`.
        note: is called with each line that the user should read.

    Raises:
        ConfigError: the objects have other names or shapes than before, or nothing says how some
            optimizer state is divided.
        CheckpointCorrupt: the parts contradict each other.
    """
    metadata = _metadata_of(parts[min(parts)]) if link.host.rank() == source else b""
    step, tree, others = decode(gather_distinct([metadata], group)[0][source])
    placement = placement_of(tree)
    del tree[PLACEMENT_KEY], tree[NAMES]
    registry.check_names(tree)
    if placement.mesh[0] == 1:  # else the tree names only the parameters of one pipeline stage
        registry.fit_groups(tree)
    _check_groups(registry, tree)
    old = layouts_of(placement.tables)
    shards = classes_of(old, placement.world_size)
    states, values = _gather_states(registry, parts, old, group)
    old, left_out = late_buffers.prepare(registry, parts, with_states(old, states), shards, group)
    if left_out and link.host.rank() == 0:
        note(
            "these buffers were created or resized after job.protect(), and differ between the "
            f"ranks, so they cannot be resharded, and begin again: {_some(left_out)}"
        )
    for entry in registry.optimizers:
        entry.optimizer.state.clear()
        named = list(zip(entry.names, entry.params, strict=True))
        make_states(named, entry.name, entry.optimizer, old)
        for name, param in named:
            known = name if (entry.name, name) in values else old.aliases.get(name, name)
            for slot, node in values.get((entry.name, known), {}).items():
                entry.optimizer.state[param][slot] = unpack(node, shard_checks.no_tensor)
    held = {shards.index(shard): _tensors_of(parts.pop(shard), old) for shard in list(parts)}
    new = shard_checks.state_of(registry, with_optimizers=True)
    for name in left_out:
        new.pop(name, None)
    reshard(old, held, new, group, nodes=nodes, link=link, give_up=give_up)
    snapshot = StateSnapshot(step, tree, registry.parameters)
    snapshot.others = {key: tensor_of_node(node) for key, node in others.items()}
    for entry in registry.optimizers:
        entry.write_groups(tree[entry.name])
        entry.look_again()
        tree[entry.name] = entry.read()
        snapshot.states |= entry.states
    return snapshot


def _metadata_of(part: StateSnapshot) -> bytes:
    others = {key: node_of_tensor(its) for key, its in part.others.items()}
    return encode([part.step, part.tree, others])


def _check_groups(registry: ProtectedObjects, tree: Mapping[str, Node]) -> None:
    """Raise ConfigError unless the optimizers have as many parameter groups as the saved state."""
    for entry in registry.optimizers:
        num_groups = len(entry.optimizer.param_groups)
        num_saved = len(groups_of(tree[entry.name]))
        if num_saved != num_groups:
            raise ConfigError(
                f"{entry.name} has {num_groups} parameter groups, but its saved state has "
                f"{num_saved}: create the same groups on every rank. If a pipeline stage has "
                "no parameters for a group, leave the group empty"
            )


def _gather_states(
    registry: ProtectedObjects, parts: Mapping[int, StateSnapshot], old: Layouts, group: Any
) -> tuple[list[StateTensor], shard_checks.Values]:
    """Return the optimizer state that any rank has. Collective.

    Returns:
        Descriptions of the tensors, and all other values themselves.
    """
    own: dict[StateTensor, None] = {}
    own_values: shard_checks.Values = {}
    unplaced = []
    for part in parts.values():
        shapes, plain = placement_of(part.tree).shapes, {}
        for key, label in labels_of(part).items():
            its, grid = part.states[key], old.grid_of_param(label)
            shape = shapes.get(key, (*its.shape,))
            if grid.is_cut and key not in shapes:
                plain[label] = its
            is_like_param = shape == grid.shape and label not in plain
            own[StateTensor(label, dtype_name(its.dtype), shape, is_like_param)] = None
        own_values |= shard_checks.values_of(registry, part.tree)
        params = [old.find(name) for name in part.parameters if old.is_cut(name)]
        sums = checksums_of(plain)
        unplaced.append([params, {key: [sums[key], *its.shape] for key, its in plain.items()}])
    gathered = gather_distinct([encode([[*own], own_values, unplaced])], group)[0]
    reports = [decode(data) for data in dict.fromkeys(gathered)]
    _check_unplaced([its for _, _, of_parts in reports for its in of_parts], old)
    states: dict[str, StateTensor] = {}
    values: shard_checks.Values = {}
    for its_states, its_values, _ in reports:
        for entry in msgspec.convert(its_states, list[StateTensor]):
            if (known := states.setdefault(entry.name, entry)) != entry:
                raise CheckpointCorrupt(
                    f"{entry.name} is {known} on some ranks, and {entry} on others"
                )
        for name, slots in its_values.items():
            if values.setdefault(name, slots) != slots:
                raise CheckpointCorrupt(
                    f"state of {name[1]} is {values[name]} on some ranks, {slots} on others"
                )
    return list(states.values()), values


def _check_unplaced(parts: Sequence[tuple[list[str], dict[str, list[int]]]], old: Layouts) -> None:
    """Raise ConfigError if plain optimizer state differs between the shards of its parameter.

    Such a tensor does not say which elements it has. So it can move only if all shards have the
    same one, as with a step counter.

    Args:
        parts: for each part, its sharded parameters, and the checksum and the shape of their plain
            state.
    """
    expected = {label: form for _, forms in parts for label, form in forms.items()}
    for names, forms in parts:
        params = set(names)
        for label, form in expected.items():
            if forms.get(label) != form and old.find(label.rpartition("/")[0]) in params:
                raise ConfigError(
                    f"{label} is a plain tensor that differs between the shards of its parameter, "
                    "so it cannot be resharded: continue on the same mesh, or let the optimizer "
                    "create a DTensor, as torch.zeros_like(parameter) does"
                )


def _tensors_of(part: StateSnapshot, old: Layouts) -> Tensors:
    """Return the tensors of a part, under the names that the layouts list."""
    states = {label: part.states[key] for key, label in labels_of(part).items()}
    tensors = {**part.parameters, **part.buffers, **states}
    return {old.find(name) or name: tensor for name, tensor in tensors.items()}


def reshard(
    old: Layouts,
    held: Mapping[int, Tensors],
    state: State,
    group: Any = None,
    *,
    nodes: Sequence[int] = (),
    budget_bytes: int = BUDGET_BYTES,
    link: Link | None = None,
    give_up: Callable[[], None] = lambda: None,
) -> Moved:
    """Fill the new state from the parts that the ranks of the group have of the old one.
    Collective.

    Args:
        old: the old sharding, which must be the same on every rank.
        held: the tensors of the parts that this rank has, by the old rank that had each part. This
            function takes them out, and drops each of them after its last use.
        state: the new tensors, which are overwritten. A hollow one gets its memory only then, or
            takes that of an old tensor with the same elements. Others may use memory of the old
            state. Then they are first written to other memory, and copied at the end.
        nodes: the node of each rank. A rank prefers to receive from its own node.
        budget_bytes: see BUDGET_BYTES. It must be the same on all ranks.
        link: that of the group.
        give_up: is called before anything moves, unless the rank keeps all tensors that it has. It
            should drop all other references to them.

    Returns:
        What this rank has moved.

    Raises:
        ConfigError: the names or shapes differ from the old ones. All ranks raise this error.
        CheckpointMissing: no rank has some box. All ranks raise this error before anything is sent.
    Invariant: if this raises an error, the old tensors are unchanged, and the new ones unusable.
    """
    link = link or Link.of(group)
    rank, new = link.host.rank(), layouts_of(exchange(state, group))
    sources = _match(old, new)
    where: dict[int, list[int]] = {}
    for other, data in enumerate(gather(encode(sorted(held)), group)):
        for old_rank in decode(data):
            where.setdefault(old_rank, []).append(other)
    renamed = {name: old.tensors[source] for name, source in sources.items()}
    plan = reshard_plan.plan(
        renamed, new.tensors, reshard_plan.World(nodes or [0] * link.host.size(), where), rank
    )
    _refuse_missing(plan, group)
    parts = {}
    for old_rank, part in held.items():
        parts[old_rank] = {name: part[source] for name, source in sources.items() if source in part}
        part.clear()
    if any(name not in plan.kept for part in parts.values() for name in part):
        give_up()
    boxes = Boxes(renamed, new.tensors, parts, state, rank)
    moved = carry_out(plan, boxes, link, budget_bytes)
    link.confirm()
    gather_words([0], group)  # all ranks have received everything, so old tensors may be written
    boxes.finish()
    return moved


def _match(old: Layouts, new: Layouts) -> dict[str, str]:
    """Return the old name of each new tensor.

    Raises:
        ConfigError: there are other names or shapes than before.
    """
    found = {name: old.find(name) for name in new.tensors}
    fresh = sorted(name for name, source in found.items() if source is None)
    used = set(found.values())
    gone = sorted(name for name in old.tensors if name not in used and new.find(name) is None)
    if fresh or gone:
        problems = [
            f"{text} {_some(names)}" for text, names in (("new:", fresh), ("gone:", gone)) if names
        ]
        raise ConfigError(
            "the model or its optimizer has other tensors than the state that is to be resharded: "
            f"{'; '.join(problems)}; build the same model, under the same names"
        )
    for name, source in found.items():
        assert source is not None
        was, now = old.tensors[source].grid.shape, new.tensors[name].grid.shape
        if was != now:
            raise ConfigError(
                f"{name} was of shape {was} and is now of shape {now}: build the same model"
            )
    return {name: source for name, source in found.items() if source is not None}


def _some(names: Sequence[str]) -> str:
    """Return a text with the first names."""
    more = f" and {len(names) - _NAMES_SHOWN} more" if len(names) > _NAMES_SHOWN else ""
    return ", ".join(names[:_NAMES_SHOWN]) + more


def _refuse_missing(plan: ReshardPlan, group: Any) -> None:
    """Raise CheckpointMissing on all ranks if a rank needs a box that no rank has."""
    text = ""
    if plan.missing:
        name, box = plan.missing[0]
        more = f" and {len(plan.missing) - 1} more" if len(plan.missing) > 1 else ""
        text = f"no remaining rank has {name}{reshard_plan.show(box)}{more}"
    for rank, problem in enumerate(gather(text.encode(), group)):
        if problem:
            raise CheckpointMissing(f"{problem.decode()}, which rank {rank} needs")
