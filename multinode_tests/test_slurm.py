"""The commands of docs/operate/slurm.md on a real Slurm cluster.

Each test checks the state that Slurm reports, and compares the final parameters with those of the
same script under plain `python`.
"""

import signal
import subprocess
from collections.abc import Iterator

import pytest
import torch

from multinode_tests import hosts
from multinode_tests.etcd import Etcd
from multinode_tests.scheduled import documented
from multinode_tests.slurm import Slurm, why_not

pytestmark = [
    pytest.mark.scheduler,
    pytest.mark.timeout(600),
    pytest.mark.skipif(bool(why_not()), reason=why_not()),
]
COMPLETED = ("COMPLETED", "0:0")
KINDS = pytest.mark.parametrize("kind", ["DDP", "FSDP2"])


@pytest.fixture
def slurm(machine: None) -> Iterator[Slurm]:
    with hosts.network() as net:  # the paths of its sockets must be short
        yield Slurm(net)


def start(slurm: Slurm, kind: str = "DDP", options: str = "") -> str:
    """Submit the batch script, and return the id of the job when it trains."""
    slurm.env["FSDP2"] = str(int(kind == "FSDP2"))
    job = slurm.submit(f"sbatch {options} job.sh")
    slurm.wait_training(4)
    return job


def assert_completes(slurm: Slurm, job: str, expected: list[torch.Tensor], restarts: int = 0):
    slurm.hurry()
    assert slurm.wait_ended(job) == (*COMPLETED, restarts), slurm.seen()
    slurm.assert_parameters(expected, is_sharded=slurm.env.get("FSDP2") == "1")


def wait_requeued(slurm: Slurm, job: str) -> None:
    slurm.wait_until(lambda: slurm.job(job)["JobState"] == "PENDING", "the job is requeued")
    slurm.assert_saved_the_newest_step()


@pytest.mark.slow
def test_srun_needs_no_options_for_the_rendezvous(slurm, expected):
    slurm.hurry()
    done = slurm.run(documented("slurm", "srun"))
    assert done.returncode == 0 and "anyone who can connect" not in done.stderr, done.stderr
    assert {(line.host, line.world_size) for line in slurm.steps()} == {("n1", 4), ("n2", 4)}
    assert (slurm.work / ".resilient-secret").stat().st_mode & 0o777 == 0o600
    slurm.assert_parameters(expected)


@pytest.mark.slow
def test_the_doctor_tests_the_nodes_of_its_step(slurm):
    done = slurm.run(documented("broken-machines", "srun"))
    assert done.returncode == 0, done.stdout + done.stderr
    rows = [line.split()[:2] for line in done.stdout.splitlines()[1:-1]]
    assert rows == [[f"n{number}", "ok"] for number in range(1, 5)]


@pytest.mark.slow
@pytest.mark.parametrize("command", ["python train.py", "resilient-run train.py"])
def test_several_tasks_are_told_what_to_do(slurm, command):
    done = slurm.run(f"srun --nodes=1 --ntasks=2 {command}")
    assert done.returncode == 2 and "--ntasks-per-node=1" in done.stderr, done.stderr
    assert not slurm.steps()


@pytest.mark.slow
@KINDS
def test_a_rank_is_killed(slurm, expected, kind):
    job = start(slurm, kind)
    victim = next(line for line in reversed(slurm.steps()) if line.host == "n2")
    subprocess.run([*slurm.hosts["n2"].enter_command(), "sh", "-c", f"kill -9 {victim.pid}"])
    slurm.wait_training(4)
    assert_completes(slurm, job, expected)
    assert slurm.steps()[-1].world_size == 4 and "rank 1 died" in slurm.seen()


@pytest.mark.parametrize("kind", ["DDP", pytest.param("FSDP2", marks=pytest.mark.slow)])
def test_an_agent_is_killed(slurm, expected, kind):
    job = start(slurm, kind)
    slurm.agent_on("n3").kill()
    slurm.wait_training(3)
    assert_completes(slurm, job, expected)


@pytest.mark.slow
def test_an_agent_that_hangs_does_not_keep_a_finished_job(slurm, expected):
    """The last nodes belong to two allocations, so their number tells the batch script nothing."""
    job = start(slurm)
    agent = slurm.agent_on("n3")
    for process in (agent, *agent.children(recursive=True)):
        process.suspend()
    slurm.wait_training(3)
    slurm.submit(documented("slurm", "RESILIENT_JOIN").replace("1234", job))
    slurm.wait_training(4)
    assert_completes(slurm, job, expected)


@pytest.mark.slow
@KINDS
def test_a_node_is_down_and_a_second_allocation_replaces_it(slurm, expected, kind):
    job = start(slurm, kind)
    slurm.power_off("n3")
    slurm.wait_training(3)
    second = slurm.submit(documented("slurm", "RESILIENT_JOIN").replace("1234", job))
    assert {line.host for line in slurm.wait_training(4)} == {"n1", "n2", "n4", "n5"}
    assert_completes(slurm, job, expected)
    assert slurm.wait_ended(second) == (*COMPLETED, 0), slurm.seen()


@pytest.mark.slow
@KINDS
def test_the_time_limit_requeues_a_job_that_has_lost_an_agent(slurm, expected, kind):
    """With FSDP2, all four nodes stop, so that the first one looks like a node that leaves."""
    job = start(slurm, kind, "--time=30")
    if kind == "DDP":
        slurm.agent_on("n3").kill()
        slurm.wait_training(3)
    slurm.ask(f"scontrol update jobid={job} EndTime=now+120")
    wait_requeued(slurm, job)
    slurm.ask(f"scontrol update jobid={job} TimeLimit=30")
    assert_completes(slurm, job, expected, restarts=1)


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "partition"), [("DDP", "grace"), ("FSDP2", "usual")])
def test_a_preempted_job_is_requeued_once(slurm, expected, kind, partition):
    job = start(slurm, kind, f"--partition={partition}")
    (slurm.work / "logs/machines.txt").write_text("n2\nn3\nunknown\n")
    slurm.submit("sbatch --partition=urgent --nodes=5 --exclusive --wrap true")
    wait_requeued(slurm, job)
    (slurm.work / "logs/machines.txt").unlink()  # or the next start would not use n3
    slurm.wait_training(4)
    assert slurm.job(job)["NodeList"] == "n[1,3-5]", "the cluster can spare only one machine"
    assert slurm.job(job)["PreemptTime"] == "None", "or the next time limit would not requeue it"
    assert_completes(slurm, job, expected, restarts=1)


@pytest.mark.slow
def test_a_program_is_requeued_and_goes_on_only_after_its_training(slurm, expected):
    """The program names one node, as LLaMA-Factory does. Its last command outlasts the agents."""
    (slurm.work / "program.sh").write_text(
        "torchrun --nnodes 1 --node_rank 0 --master_addr 127.0.0.1 --master_port 29511 train.py\n"
        'sleep 8; echo merged >>"merged-$SLURMD_NODENAME"\n'
    )
    script = slurm.work / "job.sh"
    text = script.read_text().replace("resilient-srun", "resilient-srun adapt")
    script.write_text(text.replace("train.py", "-- sh program.sh"))
    job = start(slurm)
    slurm.ask(f"scancel --signal=TERM {job}")  # as before the time limit
    wait_requeued(slurm, job)
    slurm.wait_training(4)
    drain = documented("slurm", "srun --jobid").replace("1234", job)
    slurm.ask(f"{drain.strip()} >drain.out 2>&1 &")
    slurm.wait_training(3)
    assert_completes(slurm, job, expected, restarts=1)
    merged = {path.name: path.read_text() for path in slurm.work.glob("merged-*")}
    assert merged == {f"merged-n{number}": "merged\n" for number in (1, 2, 3)}, slurm.seen()


@pytest.mark.slow
def test_the_next_start_avoids_a_broken_machine_and_a_node_is_drained(slurm, expected):
    check, script = slurm.work / "check.sh", slurm.work / "job.sh"
    check.write_text('#!/bin/sh\ntest ! -e "$OUT/broken-$SLURMD_NODENAME" || exit 2\n')
    check.chmod(0o755)
    options = "--health-check ./check.sh --health-interval 1 train.py"
    script.write_text(script.read_text().replace("train.py", options))
    # A rank leaves its generation only when the gate opens, which may take longer than 5 s.
    slurm.env |= {"FSDP2": "1", "PET_INTERRUPT_TIMEOUT": "9.9"}
    submit = documented("slurm", "sbatch --exclude")
    job = slurm.submit(submit)
    slurm.wait_training(4)
    (slurm.work / "broken-n3").touch()
    slurm.wait_training(3)
    slurm.agent_on("n1").terminate()
    wait_requeued(slurm, job)
    for line in (submit, "sbatch --exclude=logs/machines.txt job.sh"):
        later = slurm.submit(line.replace("job.sh", "--hold job.sh"))
        assert slurm.job(later)["ExcNodeList"] == "n3", slurm.seen()
    slurm.wait_training(4)
    assert slurm.job(job)["NodeList"] == "n[1-2,4-5]"
    drain = documented("slurm", "srun --jobid").replace("1234", job)
    refused = slurm.run(drain.replace("n4", "n1"))
    assert refused.returncode == 1 and "serves the rendezvous" in refused.stderr, refused.stderr
    slurm.ask(f"{drain.strip()} >drain.out 2>&1 &")
    assert {line.host for line in slurm.wait_training(3)} == {"n1", "n2", "n5"}
    assert_completes(slurm, job, expected, restarts=1)
    steps = [line.step for line in slurm.steps() if line.rank == 0]
    assert steps == sorted(steps), "the job has returned to an older step"
    assert "n4 leaves" in slurm.seen()
    assert "n4: task 2: Exited" not in slurm.seen(), "srun has seen an exit code that is not 0"


@pytest.mark.slow
def test_the_requeue_waits_for_a_controller_that_does_not_answer(slurm, expected):
    job = start(slurm)
    slurm.controller.signal(signal.SIGSTOP)
    slurm.agent_on("n1").terminate()
    slurm.wait_until(lambda: "not requeued yet" in slurm.seen(), "scontrol fails")
    slurm.controller.signal(signal.SIGCONT)
    wait_requeued(slurm, job)
    assert_completes(slurm, job, expected, restarts=1)


@pytest.mark.slow
def test_a_stop_requeues_only_its_own_task_of_an_array(slurm):
    """The last task has the number of the whole array. The first one is done, and one runs."""
    (slurm.work / "array.sh").write_text(
        "#!/bin/bash\n"
        "case $SLURM_ARRAY_TASK_ID in 0) exit;; 1) exec sleep infinity;; esac\n"
        'test -n "$SLURM_RESTART_COUNT" ||\n'
        "  resilient-srun --no-python sh -c 'touch began; exec sleep infinity'\n"
    )
    job = slurm.submit("sbatch --requeue --array=0-2 array.sh")
    assert slurm.wait_ended(f"{job}_0") == (*COMPLETED, 0)
    slurm.wait_until((slurm.work / "began").exists, "the last task runs")
    assert slurm.job(f"{job}_2")["JobId"] == job
    slurm.ask(f"scancel --signal=TERM {job}_2.0")
    slurm.wait_until(lambda: slurm.job(f"{job}_2")["Restarts"] == "1", "this task is requeued")
    others = [slurm.job(f"{job}_{task}") for task in (0, 1)]
    states = [(fields["JobState"], fields["Restarts"]) for fields in others]
    assert states == [("COMPLETED", "0"), ("RUNNING", "0")], slurm.seen()


@pytest.mark.slow
def test_a_cancelled_job_saves_its_step_and_is_not_requeued(slurm):
    job = start(slurm, "FSDP2")
    slurm.ask(f"scancel {job}")
    state, _, restarts = slurm.wait_ended(job)
    assert (state, restarts) == ("CANCELLED", 0), slurm.seen()
    slurm.assert_saved_the_newest_step()


@pytest.mark.slow
def test_a_job_that_has_lost_its_first_node_continues_after_a_requeue(slurm, expected):
    script = slurm.work / "job.sh"
    script.write_text(script.read_text().replace("--checkpoint-every 500", "--checkpoint-every 5"))
    job = start(slurm)
    slurm.wait_until(lambda: any(slurm.work.glob("checkpoints/step-*[05]")), "a checkpoint exists")
    slurm.wait_training(4)
    slurm.power_off("n1")
    assert slurm.job(job)["JobState"] == "RUNNING"
    slurm.ask(f"scontrol requeue {job}")
    assert_completes(slurm, job, expected, restarts=1)


@pytest.mark.slow
def test_without_the_first_agent_the_job_fails(slurm):
    slurm.env["PET_RDZV_CONF"] = "join_timeout=30"
    job = start(slurm)
    slurm.agent_on("n1").kill()
    assert slurm.wait_ended(job)[::2] == ("FAILED", 0), slurm.seen()
    assert "Exited with exit code 68" in slurm.seen()


@pytest.mark.slow
def test_with_etcd_the_job_survives_the_first_agent(slurm, expected):
    etcd = Etcd(slurm.net, [slurm.net.add("etcd")], slurm.net.directory / "etcd")
    slurm.env |= {"PET_RDZV_BACKEND": "etcd3", "PET_RDZV_ENDPOINT": etcd.endpoints}
    slurm.env["PET_RDZV_ID"] = "on-slurm"
    job = start(slurm)
    slurm.agent_on("n1").kill()
    slurm.wait_training(3)
    assert_completes(slurm, job, expected)
