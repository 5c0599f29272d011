"""What a single GPU can show. Two ranks share it, and use gloo, as they do by default."""

import json
from pathlib import Path

import pytest
import torch

from resilient.core.devices.nccl import COMMUNICATOR_BYTES
from tests.components.devices.mesh_results import compare
from tests.gpu import IS_EMULATED
from tests.gpu.conftest import only_hardware
from tests.gpu.test_recoveries import KILL, on_mesh, unbroken_on_mesh
from tests.jobs.recovery.harness import Launch, assert_same_state, entries_of
from tests.support.forms import slow
from tests.support.torchrun import torchrun

pytestmark = pytest.mark.gpu
ONE_GPU = {"CUDA_VISIBLE_DEVICES": "0", "NCCL_MULTI_RANK_GPU_ENABLE": "0"}
KERNELS = Path(__file__).parent / "scripts" / "kernels_script.py"
FAULTS = "--inject=kill:rank=1,step=5", "--inject=raise:rank=0,step=11"
ON_HARDWARE = (
    *("attention", "attention inductor", "convolution inductor graphs"),
    "lstm sections seeded-steps",
)


@pytest.fixture
def launch(launcher):
    return lambda *options, **keywords: Launch(launcher, *options, **keywords, env=ONE_GPU)


def test_replicas_recover_from_each_kind_of_fault(launch, unbroken):
    faults = (KILL, "--inject=lose-device:rank=0,step=8", "--inject=out-of-memory:rank=1,step=12")
    run = launch(*faults, num_ranks=2).wait()
    assert run.code == 0 and run.generations == 4, run.text()
    assert "2 ranks share 1 device(s)" in run.stderr, run.text()
    assert "cuda:gloo" in entries_of(run, 0)[-1]["backend"]
    assert_same_state(run, unbroken(num_ranks=2, env=ONE_GPU))


def test_the_costs_of_pinning_and_of_a_communicator(python, figure):
    """A communicator of one rank has no connections. test_memory.py measures those of two."""
    output = python(
        f"""
        import json, mmap, time, torch.distributed as dist
        from resilient.core.devices import groups
        from resilient.core.state.copies import pinning

        def seconds(call, *arguments):
            began_s = time.perf_counter()
            call(*arguments)
            return time.perf_counter() - began_s

        ones = torch.ones(1, device=(device := groups.pick_device(0)))
        num_bytes = 1 << {20 if IS_EMULATED else 31}
        host = torch.frombuffer(mmap.mmap(-1, num_bytes), dtype=torch.uint8)
        memory = pinning.PinnedMemory(host.fill_(1).data_ptr(), len(host))
        found = {{"pinning": 1e9 * seconds(memory.pin, 0, len(host)) / len(host)}}
        assert host.is_pinned()
        found["unpinning"] = 1e9 * seconds(memory.unpin) / len(host)
        before_bytes = torch.cuda.mem_get_info()[0]
        groups.join_alone(device)
        assert dist.all_reduce(ones, async_op=True).wait() and ones.item() == 1
        found["taken"] = before_bytes - torch.cuda.mem_get_info()[0]
        found["abort"] = seconds(groups.leave)
        found["kept"] = before_bytes - torch.cuda.mem_get_info()[0]
        print("found", json.dumps(found))
        """
    )
    found = json.loads(output.partition("found ")[2].splitlines()[0])
    for name in "pinning", "unpinning":
        figure(f"{name} of host memory", found[name], "s/GB")
    figure("a communicator of one rank", found["taken"] / 2**20, "MiB")
    figure("left of it after its abort", found["kept"] / 2**20, "MiB")
    figure("the abort of an idle communicator", found["abort"], "s")
    if IS_EMULATED:
        assert (found["taken"], found["kept"]) == (COMMUNICATOR_BYTES, 0)


@pytest.mark.slow
def test_fsdp_recovers(launch, unbroken):
    expected = unbroken_on_mesh(unbroken, "shard_data=True", 2, env=ONE_GPU)
    run = on_mesh(launch, "shard_data=True", 2, KILL)
    assert run.generations == 2, run.text()
    compare(run.out, expected.out, exactly=True, num_untold=1)


@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    "habits",
    [slow("convolution scaler"), *(pytest.param(one, marks=only_hardware) for one in ON_HARDWARE)],
)
def test_the_kernels_of_libraries_give_the_bits_of_torchrun(launcher, tmp_path, habits):
    """The emulator lacks cuDNN, flash attention and Inductor. The LSTM follows the advice of
    its refusal."""
    torchrun(KERNELS, "torchrun", tmp_path, habits, env=ONE_GPU)
    job = {"script": KERNELS, "arguments": ("ours", str(tmp_path), habits), "env": ONE_GPU}
    for faults in (), FAULTS:
        run = Launch(launcher, *faults, **job, num_ranks=2).wait(600)
        assert run.code == 0 and run.generations > len(faults) and not run.missed, run.text()
        for rank in range(2):
            ours, right = (
                torch.load(tmp_path / f"{who}-{rank}.pt") for who in ("ours", "torchrun")
            )
            assert right and ours.keys() == right.keys()
            assert [name for name in right if not ours[name].equal(right[name])] == [], faults


RNN = """
import torch, resilient

@resilient.train
def main(job):
    model = torch.nn.RNN(4, 4, num_layers=2, dropout=0.5).to(job.device)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    job.protect(model=model, optimizer=optimizer)
    for step in range(job.step, 5):
        print("step", step)
        model(torch.ones(3, 4, device=job.device))[0].sum().backward()
        torch.backends.cudnn.enabled = True  # the emulator has switched it off
        optimizer.step()
        job.commit()

main()
"""


def test_the_dropout_of_an_rnn_is_refused_in_the_first_step(launch, launcher):
    run = launch(script=launcher.script(RNN), num_ranks=1).wait()
    assert (run.code, run.stdout) == (2, "step 0\n"), run.text()
    assert 'job.mark_handled("rnn_dropout")' in run.stderr, run.text()
