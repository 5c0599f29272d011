"""A rank that returns before `job.protect` ends the job, if a training or a rank needs it."""

import pytest

from tests.support.forms import slow

SCRIPT = """
import pathlib, sys, torch, resilient
from torch.nn.parallel import DistributedDataParallel as DDP

note, ranks, then = pathlib.Path(sys.argv[1]), sys.argv[2], sys.argv[3]

@resilient.train
def main(job):
    if str(job.rank) in ranks and note.exists():
        return
    if then == "barrier":
        torch.distributed.barrier()
    model = DDP(torch.nn.Linear(4, 1).to(job.device))
    optimizer, loader = torch.optim.SGD(model.parameters()), job.loader(torch.ones(40, 4), 2)
    job.protect(model=model, optimizer=optimizer, loader=loader)
    for _ in job.epochs(1):
        for x in loader:
            model(x).sum().backward()
            optimizer.step()
            optimizer.zero_grad()
            note.touch()

main()
"""
CAUSE = "has returned from the train function before job.protect()"


@pytest.mark.cpu_only
@pytest.mark.parametrize("ranks", ["0", slow("01")])
def test_a_return_in_a_recovery_ends_the_job(launch, shared_script, tmp_path, ranks):
    script, arguments = shared_script(SCRIPT), (f"{tmp_path}/note", ranks, "DDP")
    run = launch("--inject=kill:rank=1,step=5", script=script, arguments=arguments, num_ranks=2)
    run = run.wait()
    assert run.code == 2 and f"{CAUSE} in a recovery" in run.stderr, run.text()
    assert run.generations == 2 and "recovered" not in run.stderr, run.text()


@pytest.mark.any_device
@pytest.mark.parametrize(
    ("ranks", "then", "code"), [("0", "DDP", 2), slow("0", "barrier", 2), slow("01", "DDP", 0)]
)
def test_a_return_at_the_start_ends_the_job_if_others_wait(
    launch, shared_script, tmp_path, ranks, then, code
):
    (tmp_path / "note").touch()
    arguments = f"{tmp_path}/note", ranks, then
    run = launch(script=shared_script(SCRIPT), arguments=arguments, num_ranks=2).wait()
    assert run.code == code and run.generations == 1, run.text()
    assert (f"rank 0 {CAUSE}" in run.stderr) == bool(code), run.text()


@pytest.mark.slow
@pytest.mark.cpu_only
def test_a_return_ends_the_job_if_the_rank_of_another_node_waits(launcher, etcd, tmp_path):
    (tmp_path / "note").touch()
    options = "--nnodes=2", "--rdzv-backend=etcd3", f"--rdzv-endpoint={etcd.endpoint}"
    options += "--rdzv-id=return", "--first-step-timeout=100000", launcher.script(SCRIPT)
    agents = [launcher(*options, f"{tmp_path}/note", "0", "DDP") for _ in range(2)]
    codes, text = [agent.wait() for agent in agents], "".join(agent.stderr for agent in agents)
    assert codes == [2, 2] and f"rank 0 {CAUSE}" in text, text
