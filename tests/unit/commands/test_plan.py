"""`resilient plan` reproduces a simulation, and the figures that docs/operate/plan.md cites."""

import heapq
import json
import random
import re
from pathlib import Path

import pytest

from resilient.core.protocol import events as ev
from resilient.core.protocol.setbacks import best_interval
from resilient_run.commands import tools
from resilient_run.commands.plan import poisson_interval
from resilient_run.commands.tools import main
from resilient_run.report.cost_model import goodput, in_repair, quantile
from resilient_run.report.journal import read_journal
from resilient_run.values import size_bytes
from tests.unit.report.journals import ROOT, Job
from tests.unit.report.test_history import start, stop

HOUR, DAY = 3600, 86400
WITHOUT_REPAIRS = "--repair 0s --step 1s"


@pytest.fixture
def plan(capsys):
    def plan(arguments: str) -> dict:
        assert main(["plan", *arguments.split(), "--json"]) == 0
        return json.loads(capsys.readouterr().out)

    return plan


# ---------------------------------------------------------------- published figures


@pytest.mark.parametrize(
    ("preset", "gpus", "hours"),
    [("meta-rsc1", 16384, 1.8), ("meta-rsc1", 131072, 0.23), ("meta-jobs", 1024, 7.9)],
)
def test_the_mean_time_to_failure_of_meta(plan, preset, gpus, hours):
    found = plan(f"--preset {preset} --nodes {gpus // 8} --restart 0s {WITHOUT_REPAIRS}")
    assert 30 * 24 / found["torchrun"]["failures"] == pytest.approx(hours, rel=0.025)


@pytest.mark.parametrize(
    ("arguments", "low", "high"),
    [
        ("--nodes 256 --save 5m", 0.85, 0.9),
        ("--nodes 512 --save 5m", 0.845, 0.9),
        ("--nodes 1500 --save 10s", 0.85, 0.95),
        ("--nodes 1500 --save 5m --node-mttf 1000d", 0.85, 0.95),
    ],
)
def test_the_effective_training_time_of_meta(plan, arguments, low, high):
    """The paper gives "0.85 to 0.9" for the first two jobs, and "0.9" for the others."""
    found = plan(f"--preset meta-rsc1 --restart 5m {WITHOUT_REPAIRS} {arguments}")
    assert low <= found["torchrun"]["goodput"] <= high


def test_the_training_time_of_airesim(plan):
    """4,096 servers train for 256 days. Each fails once in 100 days, and a recovery takes 20 min.

    Bad servers add 863 failures. The planner cannot predict these, so they are an input.
    """
    num_failures = 4096 * 256 / 100 + 863
    mttf = f"--node-mttf {4096 * 256 / num_failures}d"
    found = plan(f"--nodes 4096 {mttf} --restart 20m --save 0s {WITHOUT_REPAIRS}")["torchrun"]
    assert found["goodput"] == pytest.approx(0.6190, abs=0.0026)  # its standard deviation
    hours = 256 * 24 / found["goodput"]
    assert hours == pytest.approx(9925.7, abs=15.4)  # its 95 % confidence interval
    assert found["failures"] * hours / 720 == pytest.approx(11338, rel=0.002)


def test_one_failure_rate_explains_all_standby_pools_of_byterobust():
    """Its pools cover the failures of a day with 99 %. We lack its rate, so we seek one."""
    pools = {128: 2, 256: 2, 512: 3, 1024: 4}
    rates = [
        per_100_000
        for per_100_000 in range(1, 1000)
        if all(
            quantile(in_repair(nodes * per_100_000 / 1e5, lambda missing: 1), 0.99) == pool
            for nodes, pool in pools.items()
        )
    ]
    assert rates == list(range(117, 125))


def test_the_effective_training_time_of_ft_hsdp(plan):
    """Its failure "every 18 minutes" is on the wall clock, and so includes the stall."""
    job = f"--nodes 12 --save 0s --overhead 0% --copy 0s --state 0GB {WITHOUT_REPAIRS}"
    synchronous = plan(f"{job} --node-mttf {12 * (18 - 10)}m --restart 10m")["torchrun"]
    assert synchronous["goodput"] == pytest.approx(0.44, abs=0.005)
    # The stall of 3 minutes has two parts: one of 12 replicas leaves, and is back 7 minutes later.
    repair = "--recovery 1.5m --repair 7m --restart 0s --standby 0"
    tolerant = plan(f"{job} --node-mttf {12 * (18 - 3)}m {repair}")["resilient"]
    assert tolerant["goodput"] == pytest.approx(0.80, abs=0.005)


def test_the_failures_of_llama_3(plan):
    found = plan(f"--preset llama3 --nodes 2048 --restart 0s {WITHOUT_REPAIRS}")["torchrun"]
    assert found["failures"] * 54 / 30 == pytest.approx(419, abs=1)


# ---------------------------------------------------------------- the formulas


def simulate(nodes: int, standby: int, unit: int, stop_s: float, interval_s: float, save_s: float):
    """Return the goodput with nodes that fail every 10 days, and need 12 hours for a repair."""
    draw, now_s, useful_s, returns_s = random.Random(0), 0.0, 0.0, []
    unsaved_s = 0.0
    for _ in range(40_000):
        training = min(nodes, nodes + standby - len(returns_s)) // unit * unit
        failure_s = now_s + draw.expovariate(training / (10 * DAY)) if training else float("inf")
        next_s = max(now_s, min(failure_s, *returns_s[:1], float("inf")))
        num_saved, unsaved_s = divmod(
            unsaved_s + (next_s - now_s) * bool(training), interval_s + save_s
        )
        useful_s, now_s = useful_s + num_saved * interval_s * training / nodes, next_s
        if next_s == failure_s:
            heapq.heappush(returns_s, now_s + 12 * HOUR)
            now_s, unsaved_s = now_s + stop_s, 0.0
        else:
            heapq.heappop(returns_s)
            is_short = unit < nodes and len(returns_s) >= standby
            now_s += stop_s * is_short
    return useful_s / now_s


@pytest.mark.parametrize(("nodes", "replica_nodes"), [(4, 1), (32, 1), (64, 8)])
def test_the_model_agrees_with_a_simulation(plan, nodes, replica_nodes):
    job = "--node-mttf 10d --repair 12h --restart 5m --recovery 1m --save 30s --overhead 0%"
    job += " --copy 0s --state 0GB"
    found = plan(f"--nodes {nodes} --replica-nodes {replica_nodes} {job} --total-loss-every 99999d")
    theirs, ours = found["torchrun"], found["resilient"]
    expected = simulate(nodes, theirs["standby_nodes"], nodes, 300, theirs["interval_s"], 30)
    assert theirs["goodput"] == pytest.approx(expected, abs=0.003)
    expected = simulate(nodes, ours["standby_nodes"], replica_nodes, 60, 5, 0)
    expected *= 1800 / (1800 + 30)  # it saves every half hour, although it never needs the disk
    assert ours["goodput"] == pytest.approx(expected, abs=0.003)


def test_the_copies_and_their_repeated_steps_agree_with_a_simulation(plan):
    job = "--nodes 64 --replica-nodes 64 --node-mttf 10d --repair 12h --standby 20 --state 0GB"
    ours = plan(f"{job} --recovery 1m --copy 9s --total-loss-every 99999d")["resilient"]
    expected = simulate(64, 20, 64, 60, 5 * ours["copy_steps"], 9)
    assert ours["goodput"] == pytest.approx(expected, abs=0.001)


@pytest.mark.parametrize("save_s", [1, 30, 600, 3000])
def test_no_other_interval_is_noticeably_better(save_s):
    best = goodput(HOUR, 300, best_interval(HOUR, save_s), save_s)
    assert best > 0.999 * max(goodput(HOUR, 300, other_s, save_s) for other_s in range(1, 2 * HOUR))


@pytest.mark.parametrize("count", [1, 3, 10, 200])
def test_the_interval_of_a_count_is_that_of_the_chi_squared_distribution(count):
    from scipy.special import chdtri  # only the process that runs this test pays for the import

    exact = chdtri(2 * count, 0.975) / 2, chdtri(2 * count + 2, 0.025) / 2
    assert poisson_interval(count) == pytest.approx(exact, abs=0.02)


# ---------------------------------------------------------------- the command


def journal_with(num_kills: int, directory: Path, **config: int) -> Path:
    """Write a job with steps of 2 s. Each kill costs 3 s, and comes after 100 s of training."""
    job = Job(directory / "journal.jsonl", **config)
    job.start()
    job.feed(2.0, ev.PaceMeasured(2.0))
    for number in range(1, num_kills + 1):
        now_s, step = 1.0 + 103 * number - 3, 50 * number
        job.die(now_s, rank=2, step=step)
        for rank in (0, 1, 3):
            job.interrupt(now_s, rank, step)
        job.enter(now_s, joined_s=now_s + 1, restored_s=now_s + 3)
        job.step_all(now_s + 5, step + 1)
    return job.path


@pytest.mark.parametrize("max_nodes", [1, 64])
def test_a_journal_gives_the_times_and_with_enough_faults_the_rate(plan, tmp_path, max_nodes):
    inputs = plan(str(journal_with(10, tmp_path, max_nodes=max_nodes, last_call_s=0)))["inputs"]
    measured = {
        name: its["value"] for name, its in inputs.items() if its["origin"][:7] == "journal"
    }
    expected = {"nodes": 1, "gpus_per_node": 4, "step": 2, "recovery": 3, "node_losses": 0}
    assert measured == pytest.approx(expected | {"node_mttf": 100.2})


def test_a_journal_of_an_older_release_gives_the_size_of_the_state(plan, tmp_path):
    job = Job(tmp_path / "journal.jsonl")
    job.start()
    job.feed(2.0, ev.PaceMeasured(2.0))
    job.feed(3.0, ev.WorkerStepped(job.worker(0), 0, 2, state_bytes=8116))
    with job.path.open("a") as journal:
        event = {"type": "CommitsChosen", "worker": ["n0", 0], "generation": 0, "is_sparse": True}
        print(
            json.dumps({"now": 4.0, "event": event, "phase": "running", "effects": []}),
            file=journal,
        )
    assert not read_journal(str(job.path)).damaged_lines
    inputs = plan(str(job.path))["inputs"]
    assert inputs["state"]["value"] == 8116


def test_with_few_faults_the_rate_is_that_of_the_preset(plan, tmp_path):
    inputs = plan(f"{journal_with(2, tmp_path)} --nodes 16 --preset llama3")["inputs"]
    assert inputs["nodes"] == {"value": 16, "origin": "option"}
    assert inputs["node_mttf"]["value"] == 264 * DAY
    assert "only 2 faults" in inputs["node_mttf"]["origin"]


def test_the_earlier_starts_of_a_training_count(plan, tmp_path):
    job = start(tmp_path, "first", 1000.0, step=0)
    job.fail(20.0, 0, 40, "builtins.ValueError")
    job.enter(20.0, joined_s=21.0, restored_s=22.0)
    job.step_all(23.0, 41)
    stop(job, 30.0, step=50)
    inputs = plan(str(start(tmp_path, "last", 9000.0, step=50).path))["inputs"]
    assert "only 1 fault," in inputs["node_mttf"]["origin"]
    assert inputs["recovery"]["value"] == 2.5 and "of 3s, minus" in inputs["recovery"]["origin"]


def test_the_page_shows_the_real_output(capsys):
    block = re.findall(
        r"```\n\$ resilient (.*?)\n(.*?)```", (ROOT / "docs/operate/plan.md").read_text(), re.S
    )
    command, printed = block[0]
    assert main(command.split()) == 0 and capsys.readouterr().out == printed


def test_the_benchmarks_show_the_real_balance(capsys):
    text = (ROOT / "docs/reference/benchmarks.md").read_text()
    (command,) = re.findall(r"`resilient (plan --.*?)`", text)
    rows = re.findall(r"\| ([\d,]+) \| (\S+)% \| (\S+)% \| (\S+)% \| `(--nodes.*?)` \|", text)
    assert {row[0] for row in rows} == {"8", "64", "1,024"}
    for gpus, theirs, ours, healthy, options in rows:
        assert main(f"{command} {options}".split()) == 0
        printed = " ".join(capsys.readouterr().out.split())
        assert gpus == f"{8 * int(options.split()[1]):,}"
        assert f" {healthy}% time lost in all {theirs}% {ours}% " in printed
        assert ("gains nothing" in printed) != ("Start resilient-run" in printed)
        assert ours == theirs or ("gains nothing" in printed) == (float(ours) > float(theirs))


@pytest.mark.slow
def test_the_plot_is_written(plan, tmp_path):
    plan(f"--nodes 64 --replica-nodes 8 --plot {tmp_path / 'plan.svg'}")
    assert "goodput in %" in (tmp_path / "plan.svg").read_text()


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("", "give the size of the job"),
        ("--nodes 0", "must be a whole number from 1"),
        ("--nodes 8 --save 30x", "--save '30x': must be a time such as"),
        ("--nodes 8 --step 0s", "must be a time above zero"),
        ("--nodes 8 --overhead 101%", "must be a share"),
        ("--nodes 8 --replica-nodes 3", "must divide the 8 nodes"),
    ],
)
def test_a_mistake_gets_one_line(capsys, arguments, message):
    assert main(["plan", *arguments.split()]) == 2
    printed = capsys.readouterr()
    assert message in printed.err and printed.err.count("\n") == 1 and not printed.out


@pytest.mark.parametrize(
    "arguments", ["--node-mttf 1s --save 9d", "--repair 9999d", "--overhead 100% --price 0"]
)
def test_a_hopeless_job_still_gets_an_answer(plan, arguments):
    assert 0 <= plan(f"--nodes 64 {arguments}")["resilient"]["goodput"] < 0.1


@pytest.mark.parametrize("state", ["94MB", "12GB", "80GB"])
def test_both_launchers_pay_alike_for_more_nodes_and_a_large_state(plan, state):
    def times_s(nodes: int) -> tuple[float, float]:
        inputs = plan(f"--nodes {nodes} --state {state} --repair 0s")["inputs"]
        return inputs["recovery"]["value"], inputs["restart"]["value"]

    (recovery_s, restart_s), (large_recovery_s, large_restart_s) = times_s(1), times_s(2048)
    assert 0 < restart_s - recovery_s == pytest.approx(large_restart_s - large_recovery_s)
    assert large_recovery_s > recovery_s > size_bytes(state) / 1e9


def test_copies_take_half_a_percent_unless_faults_are_frequent(plan):
    job = "--nodes 8 --step 150ms --state 16GB --repair 0s --overhead 0% --save 0s"
    rare, frequent = (plan(f"{job} --node-mttf {time}")["resilient"] for time in ("100d", "5m"))
    assert rare["healthy_cost"] < 0.005 < frequent["healthy_cost"]


def test_the_spot_preset_recommends_the_command_of_the_manual(capsys) -> None:
    assert tools.main(["plan", "--preset=spot", "--nodes=8", "--json"]) == 0
    options = json.loads(capsys.readouterr().out)["options"].split()
    for path in ("docs/operate/spot.md", "examples/spot/skypilot.yaml"):
        words = (Path(__file__).parents[3] / path).read_text().replace("\\\n", "").split()
        assert " ".join(options) in " ".join(words), path
