"""torchtitan recovers from memory, with the bits that it has under plain torchrun."""

import json
import pickle
import shutil
from collections import Counter
from functools import partial
from pathlib import Path

import pytest
import torch
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

from resilient.adapter import ConfigError
from resilient.core.protocol.model import DEVICE_LOST_EXIT_CODE, SIGKILL_STATUS
from resilient.core.state.disk.checkpoint_catalog import steps_in
from tests.gpu import IS_EMULATED
from tests.jobs.recovery.harness import Run
from tests.jobs.recovery.large.runs import (
    FAULTS,
    LIMIT_S,
    MARKS,
    Case,
    first_steps,
    nightly,
    notes_in,
)
from tests.jobs.recovery.nodes import Nodes
from tests.support.step_gate import LINK
from tests.support.waiting import wait_until

pytestmark = MARKS
titan = partial(Case, "titan_script.py")
FSDP = "--saves --validates"
LAYOUTS = {
    "hsdp": ("--replicate=2", 4),
    "tensor-pipeline": ("--tensor=2 --pipeline=2", 4),
    "experts": ("--experts --expert=2", 2),
    "context-quantized": ("--context=2 --quantizes --averages", 2),
}
REPLICATED = {
    "experts": (
        "--experts --expert=2 --replicate=3 --shard=2",
        6,
        4,
    ),
    "pipeline": ("--pipeline=2 --replicate=2 --shard=1", 4, 2),
}
"""The arguments, and the numbers of ranks before and after a fault."""
LOSS = "loss_metrics/global_avg_loss"


def num_processes(run) -> list[int]:
    """Return for each rank how many processes have made a step."""
    files = (path.read_text() for path in run.out.glob("notes-*"))
    ranks = Counter(json.loads(text.partition("\n")[0])[0].partition(":")[0] for text in files)
    return [ranks[rank] for rank in sorted(ranks)]


def logged_losses(out: Path, tag: str = LOSS) -> dict[int, float]:
    (folder,) = (out / "tb").iterdir()
    events = EventAccumulator(str(folder), purge_orphaned_data=False).Reload()
    return {its.step: its.value for its in events.Scalars(tag)}


def assert_same_log(run, expected: dict[int, float], tolerance: float, tag: str = LOSS) -> None:
    """torchtitan logs a step after its commit. So a fault in between costs this one entry."""
    at_faults = {step: expected[step] for step in first_steps(run) if step}
    assert at_faults | logged_losses(run.out, tag) == pytest.approx(expected, rel=tolerance, abs=0)


@pytest.mark.parametrize(
    "arguments",
    [
        f"{FSDP} --graphs --averages --stream=plain",
        nightly("--saves checkpointer.async_mode=async training.mixed_precision_param=bfloat16"),
        nightly(
            "--saves --graphs --averages optim.enable_cuda_graph=True optim.ema.offload_to_cpu=True"
        ),
    ],
    ids=["fsdp", "in-background", "offloaded"],
)
def test_faults_change_no_bit_and_the_log_continues(launcher, references, arguments):
    case = titan(arguments)
    case.assert_as_plain(references, run := case.run(launcher, FAULTS))
    assert run.generations == 4 and min(first_steps(run)[2:]) > 0, run.text()
    assert_same_log(run, logged_losses(case.plain(references)), 0)
    assert {its.parent.name for its in run.out.glob("checkpoint/*/.metadata")} >= {"step-9"}
    assert "async" in arguments or num_processes(run) == [2, 2], run.text()


@pytest.mark.parametrize("layout", ["", nightly("--tensor=2")], ids=["fsdp", "tensor"])
def test_a_survivor_compiles_nothing_again(launcher, references, layout):
    case = titan(f"--compiles --recompute {layout}")
    run = case.run(launcher, "--memory-checkpoint-every=1 --inject=kill:rank=1,step=5")
    case.assert_as_plain(references, run)
    (own,), (usual,) = (out.glob("graphs-0-*") for out in (run.out, case.plain(references)))
    assert own.read_text() == usual.read_text() != ""


@pytest.mark.nightly
def test_a_standby_node_trains_in_the_process_that_has_rehearsed(launcher, etcd, references):
    arguments, out = "--compiles --recompute", launcher.base / "out"
    options = "--nnodes=1:2", "--rehearse", "--spares=0", "--memory-checkpoint-every=1"
    script = Path(__file__).with_name("titan_script.py")
    nodes = Nodes(launcher, etcd.endpoint, out, *arguments.split(), script=script, options=options)

    (out / LINK).symlink_to("5")
    first, _ = nodes.start(), nodes.start()
    wait_until(lambda: {"0:4", "1:4"} <= notes_in(out).keys(), "steps", nodes.seen, LIMIT_S)
    nodes.start()
    wait_until(lambda: len([*out.glob("graphs-*")]) == 3, "it compiles", nodes.seen, LIMIT_S)
    nodes.kill(first)
    (out / LINK).unlink()
    wait_until(lambda: not nodes.alive, "the job ends", nodes.seen, LIMIT_S)
    run = Run.of_agents(nodes.agents, out)
    assert notes_in(out) == notes_in(titan(arguments).plain(references)), run.text()
    assert len({path.name.split("-")[-1] for path in out.glob("graphs-*")}) == 3, run.text()
    assert "a rehearsal has ended" not in run.stderr, run.text()


@pytest.mark.nightly
def test_only_a_rank_whose_memory_does_not_return_gets_a_new_process(launcher, references):
    """The second fault leaves rank 0 with the old state and with a trainer that has none."""
    faults = "--inject=raise:rank=0,step=4 --inject=raise:rank=0,step=4,at=restoring"
    run = titan(FSDP).run(launcher, faults, "--leaks=1")
    assert run.code == 0 and notes_in(run.out) == notes_in(titan(FSDP).plain(references))
    assert "rank 1 needs" in run.stderr and "old trainer" in run.stderr, run.text()
    assert num_processes(run) == [1, 2] and first_steps(run) == [0, 4, 4], run.text()


@pytest.mark.nightly
def test_a_back_end_that_no_abort_reaches_gets_new_processes_at_once(
    launcher, references, tmp_path
):
    case = titan("--experts --expert=2 --deaf")
    options = f"--checkpoint-dir={tmp_path / 'disk'} --memory-checkpoint-every=2"
    run = case.run(launcher, options, "--dies-deaf --stop-after=6")
    case.assert_as_plain(references, run, second := case.run(launcher, options))
    assert run.code == 75 and first_steps(second)[0] >= 7, run.text()
    assert run.stderr.count("kernels of DeepEP") == 1, run.text()
    statuses = [event["status"] for event in run.events("WorkerExited") if event["status"]]
    assert statuses[:2] == [SIGKILL_STATUS, DEVICE_LOST_EXIT_CODE], run.text()
    assert run.generations == 2 and first_steps(run)[1] > 0, run.text()


@pytest.mark.parametrize("num_ranks", [nightly(1), nightly(2)] if IS_EMULATED else [1, 2])
def test_the_debug_model_survives_a_kill_as_it_is_shipped(launcher, references, num_ranks):
    """Its kernels are not deterministic, so only the losses are compared."""
    if torch.cuda.device_count() < num_ranks:
        pytest.skip(f"needs {num_ranks} GPUs")
    case = titan("--as-shipped", num_ranks)
    run = case.run(launcher, "--memory-checkpoint-every=2 --inject=kill:rank=0,step=7")
    assert (run.code, run.generations) == (0, 2) and first_steps(run)[1] > 0, run.text()
    assert_same_log(run, logged_losses(case.plain(references)), 0 if IS_EMULATED else 0.01)


@pytest.mark.nightly
@pytest.mark.parametrize("layout", LAYOUTS)
def test_each_layout_survives_a_kill_a_stop_and_a_lost_node(
    launcher, etcd, references, tmp_path, layout
):
    case = titan(*LAYOUTS[layout])
    options = f"--checkpoint-dir={tmp_path / 'disk'} --memory-checkpoint-every=1"
    # With HSDP, the tensors of a replica have the shard directly after a checkpoint.
    kill = "--inject=kill:rank=1,step=2" + " --memory-checkpoint-every=0" * (layout == "hsdp")
    first = case.run(launcher, f"{options} {kill}", "--stop-after=3")
    assert (first.code, first.generations) == (75, 2) and first_steps(first)[1] > 0, first.text()
    assert num_processes(first).count(2) == 1, first.text()
    if layout == "experts":  # the modules of the old trainer must not count for this mean
        tag = "microbatch_wise_load_balance_loss/mean"
        assert logged_losses(first.out, tag)[4] == logged_losses(case.plain(references), tag)[4]
    case.assert_as_plain(references, first, second := case.lose_node(launcher, etcd, options, 8))
    assert first_steps(second)[0] >= 4 and second.generations > 1


@pytest.mark.nightly
def test_its_checkpoint_serves_if_no_memory_has_the_state(launcher, etcd, references):
    case = titan(FSDP)
    run = case.lose_node(launcher, etcd, "--inject=raise:step=8", 5, "--no-copies")
    case.assert_as_plain(references, run)
    assert "own checkpoint of step 3" in run.stderr and first_steps(run) == [0, 0, 8], run.text()


@pytest.mark.nightly
def test_a_start_takes_the_newer_one_of_both_checkpoints(launcher, references, tmp_path):
    case, options = titan(FSDP), f"--checkpoint-dir={tmp_path / 'disk'}"
    assert case.run(launcher, options, "--stop-after=0").code == 75
    shutil.copytree(case.plain(references) / "checkpoint/step-6", tmp_path / "own/step-6")
    run = case.run(launcher, options, f"checkpointer.folder={tmp_path / 'own'}")
    assert run.code == 0 and "own checkpoint of step 6" in run.stderr, run.text()
    assert notes_in(run.out)["1:tensors"] == notes_in(case.plain(references))["1:tensors"]
    back = f"{options} --resume-from={min(steps_in(tmp_path / 'disk'))}"
    run = case.run(launcher, back, f"checkpointer.folder={tmp_path / 'own'} --stop-after=2")
    assert run.code == 75 and len(list(tmp_path.glob("own/given-up/step-[69]-*"))) == 2, run.text()


@pytest.mark.nightly
def test_fsdp_continues_on_fewer_ranks_and_plain_torchtitan_from_its_checkpoint(
    launcher, references
):
    """Each stream has three batches in a step, so the two ranks share one, and one of them pads."""
    usual = "--saves training.num_tokens_per_train_step=288"
    case = titan(usual, 3)
    run = case.run(launcher, "--replace=no --memory-checkpoint-every=1 --inject=kill:rank=1,step=5")
    assert (run.code, run.world_size) == (0, 2) and first_steps(run)[1] > 0, run.text()
    expected = logged_losses(case.plain(references))
    assert_same_log(run, expected, 1e-5)
    again = titan(f"{usual} checkpointer.folder={run.out}/checkpoint checkpointer.load_step=6", 3)
    last = {step: expected[step] for step in (7, 8, 9)}
    assert logged_losses(again.plain(references)) == pytest.approx(last, rel=1e-5)


@pytest.mark.nightly
def test_fsdp_continues_on_fewer_ranks_after_a_stop(launcher, references, tmp_path):
    case, options = titan("--saves", 3), f"--checkpoint-dir={tmp_path / 'disk'} --min-world-size=2"
    assert case.run(launcher, options, "--stop-after=4").code == 75
    run = titan("--saves", 2).run(launcher, options)
    step = first_steps(run)[0]
    assert run.code == 0 and 4 < step < 8, run.text()
    last = {its: logged_losses(case.plain(references))[its] for its in range(step + 1, 10)}
    assert logged_losses(run.out) == pytest.approx(last, rel=1e-5)


@pytest.mark.nightly
def test_a_start_with_other_batches_continues_as_plain_torchtitan(launcher, references, tmp_path):
    case, options = titan(""), f"--checkpoint-dir={tmp_path / 'disk'}"
    saves = f"--saves checkpointer.interval=1 checkpointer.folder={tmp_path / 'own'}"
    assert case.run(launcher, options, "--stop-after=4").code == 75
    step = max(steps_in(tmp_path / "disk"))
    titan(saves).plain(references)
    refused = case.run(launcher, options, f"{saves} checkpointer.load_step=2")
    assert refused.code == 2 and "a new --checkpoint-dir" in refused.stderr, refused.text()
    other = "training.num_tokens_per_train_step=192"
    run = case.run(launcher, f"{options} --inject=raise:step={step + 1}", other)
    plain = titan(f"{saves} {other} checkpointer.load_step={step}")
    plain.assert_as_plain(references, run)


@pytest.mark.nightly
def test_a_kill_costs_no_shuffled_sample_and_no_step_that_torchtitan_has_saved(
    launcher, references
):
    case = titan("--saves --stream=buffer")
    run = case.run(launcher, "--memory-checkpoint-every=100 --inject=kill:rank=1,step=8")
    case.assert_as_plain(references, run)
    assert first_steps(run) == [0, 6], run.text()


def test_the_position_of_a_stream_runs_no_code(tmp_path):
    from resilient.frameworks.torchtitan_data import _plain

    class Attack:
        def __reduce__(self):
            return open, (str(tmp_path / "attacked"), "w")

    position = {"shard": 3, "previous": None, "seeds": [2**100, (1.5, "a")]}
    assert _plain(pickle.dumps(position)) == position
    with pytest.raises(ConfigError, match=r"contains a _?io\.open"):
        _plain(pickle.dumps(position | {"previous": Attack()}))
    assert not (tmp_path / "attacked").exists()


@pytest.mark.nightly
def test_a_nan_is_undone_and_a_stream_keeps_its_position(launcher, references):
    """The mark of step 8 comes from a loader that has loaded the mark of step 4."""
    faults = "--inject=kill:rank=0,step=5 --inject=nan-gradient:rank=1,step=6 --inject=raise:step=9"
    case = titan("--stream=plain training.steps=11")
    run = case.run(launcher, f"--memory-checkpoint-every=1 {faults}")
    case.assert_as_plain(references, run)


@pytest.mark.nightly
@pytest.mark.parametrize("layout", REPLICATED)
def test_hsdp_goes_on_without_a_replica(launcher, references, layout):
    """Directly after a checkpoint, the replicas have its state, so the job needs no copy."""
    arguments, num_ranks, num_left = REPLICATED[layout]
    case = titan(f"--averages {arguments}", num_ranks)
    run = case.run(launcher, "--replace=no --memory-checkpoint-every=0 --inject=kill:rank=1,step=4")
    assert (run.code, run.world_size, first_steps(run)) == (0, num_left, [0, 4]), run.text()
    assert len(list(run.out.glob("notes-*"))) == num_ranks, run.text()
    for tag in LOSS, "grad_norm":
        assert_same_log(run, logged_losses(case.plain(references), tag), 1e-4, tag)


@pytest.mark.nightly
def test_hsdp_goes_on_without_the_replica_of_a_lost_node(launcher, etcd, references):
    case = titan("--experts --tensor=2 --expert=2 --replicate=2 --shard=1", 4)
    run = case.lose_node(launcher, etcd, "--nnodes=1:2 --memory-checkpoint-every=0", 4)
    assert (run.code, run.world_size, first_steps(run)[-1]) == (0, 2, 4), run.text()
    assert_same_log(run, logged_losses(case.plain(references)), 1e-4)


@pytest.mark.nightly
@pytest.mark.parametrize(
    "arguments", ["--experts --balances-batches", "--averages optim.ema.offload_to_cpu=True"]
)
def test_what_cannot_follow_to_fewer_ranks_is_refused(launcher, arguments):
    run = titan(arguments).run(launcher, "--min-world-size=1")
    assert run.code == 2 and "remove --min-world-size" in run.stderr, run.text()


@pytest.mark.nightly
def test_an_auxiliary_loss_keeps_its_bits_without_a_warning(launcher, references):
    case = titan("--experts --balances-batches")
    run = case.run(launcher, "--inject=kill:rank=1,step=5")
    case.assert_as_plain(references, run)
    assert "AuxLoss" not in run.stderr, "a user of torchtitan could not follow such a warning"
