"""Jobs whose checkpoint directory is a URL or a mounted bucket."""

import json
import os
import re
import signal
from pathlib import Path

import pytest
import torch

from resilient.core.places import place_of
from resilient.core.state.copies.file_names import tensors_name
from resilient.core.state.disk.checkpoint_catalog import find, steps_in
from resilient.errors import ConfigError
from resilient_run.commands import run as run_command
from resilient_run.commands import tools
from resilient_run.options import read_values
from tests.ext.storage.components.places import content_of, flip_byte
from tests.jobs.recovery.harness import Run, assert_same_state, at_gate, final_state
from tests.jobs.recovery.stopping.test_starts import SCRIPT as STARTS
from tests.jobs.recovery.stopping.test_starts import Starts, lines_with
from tests.support.forms import slow

ROOT = Path(__file__).parents[4]
TRAININGS = """
import os, torch, resilient

@resilient.train
def train(job, first, rate):
    weight = torch.nn.ParameterList([torch.zeros(1)])
    optimizer = torch.optim.SGD(weight.parameters(), lr=rate)
    job.protect(weight=weight, optimizer=optimizer)
    for step in range(first + job.step, first + 5):
        print(step)
        weight[0].grad = torch.ones(1)
        optimizer.step()
        if step == int(os.environ["STOP_AT"]) > 0:
            job.stop()
        job.commit()
    return weight[0].item()

print(train(0, 1.0), train(10, 2.0))
"""


class StartsInBucket(Starts):
    options: tuple[str, ...] = ()
    environment: dict[str, str]

    def launch(self, settings, *options, more=(), env=None):
        return super().launch(settings, *self.options, *options, more=more, env=self.environment)


@pytest.fixture
def start(request, launch, references, tmp_path) -> StartsInBucket:
    kind, _, layout = request.param.partition("-")
    start = StartsInBucket(launch, references, tmp_path / "mount", *["--fsdp"] * (layout == "fsdp"))
    if kind == "s3":
        s3 = request.getfixturevalue("s3")
        start.directory, start.environment = s3.url, s3.environment
    else:
        start.options = ("--preload=tests.ext.storage.components.mounted_bucket",)
        start.environment = {"MOUNTED_BUCKET": "1", "PYTHONPATH": str(ROOT)}
    return start


@pytest.mark.parametrize("start", ["s3-fsdp", slow("s3-ddp"), slow("mount-fsdp")], indirect=True)
def test_a_job_stops_recovers_and_continues(start, tmp_path):
    start({"stop_at": 5}, code=75)
    faults = "--inject=kill:rank=0,step=14", "--checkpoint-every=4"
    run = start({}, *faults)
    assert run.plans()[0].resume_point.step == 5, run.text()
    assert "needs a new process" not in run.stderr, "the client of the storage costs a survivor"
    start.assert_same_as_torch(run.out, {})
    assert steps_in(start.directory)[0] == 24 and not list(tmp_path.rglob("s3:"))
    assert find(start.directory, 24).place.name != "step-00000024", "a directory was renamed"
    assert tools.main(["checkpoints", "--verify", str(start.directory)]) == 0
    assert tools.main(["export", f"{start.directory}/step-00000024", f"{tmp_path}/model.pt"]) == 0
    exported, tensors = torch.load(tmp_path / "model.pt"), final_state(run.out)["tensors"]
    first = next(iter(exported.values()))
    local = next(iter(tensors.values() if isinstance(tensors, dict) else tensors))
    assert torch.equal(first[: len(local)], local)


@pytest.mark.slow
@pytest.mark.parametrize("start", ["s3-fsdp", "mount-ddp"], indirect=True)
def test_a_job_goes_back_and_loses_nothing(start):
    place = place_of(start.directory)
    start({"stop_at": 3}, code=75)
    start({"stop_at": 6}, code=75)
    intact = find(place, 3).place.read(tensors_name(0))
    for step in (3, 6):
        flip_byte(find(place, step).place, tensors_name(0))
    before = content_of(place)
    assert lines_with("no checkpoint can", start({}, code=2))
    assert content_of(place) == before
    find(place, 3).place.create(tensors_name(0), [intact])
    start({"stop_at": 9}, code=75)
    assert steps_in(place) == [9, 3]
    before = {name: its for name, its in content_of(place).items() if name.startswith("step-")}
    run = start({}, "--resume-from=3", "--checkpoint-every=3", "--checkpoint-keep=1")
    start.assert_same_as_torch(run.out, {})
    assert steps_in(place) == [24, 3] and before.items() <= content_of(place).items()


@pytest.mark.slow
@pytest.mark.parametrize("request_pattern", [r"shard-00000\.safetensors", r"index\.json"])
def test_a_job_that_is_killed_in_an_upload_continues_from_the_one_before(
    s3, launch, unbroken, request_pattern
):
    s3.spoil(f"^PUT .*step-00000008.*/{request_pattern}", "hold")
    options = f"--checkpoint-dir={s3.url}", "--checkpoint-keep=1"
    keywords = {"num_ranks": 2, "env": s3.environment}
    assert launch(*options, arguments=("--steps=4",), **keywords).wait().code == 0
    job = launch(*options, "--checkpoint-every=4", arguments=("--gate=10",), **keywords)
    job.wait_until(s3.num_spoiled, "the upload is held")
    job.signal(signal.SIGKILL)
    job.assert_nothing_left()
    run = launch(*options, **keywords).wait()
    assert run.code == 0 and run.plans()[0].resume_point.step == 4, run.text()
    assert_same_state(run, unbroken(num_ranks=2))
    assert len({*place_of(s3.url).names()} - {"results"}) == 1


@pytest.mark.slow
def test_each_node_sends_and_fetches_its_own_shard(s3, launcher, references, etcd, tmp_path):
    def start(number, settings):
        job = "--nnodes=2", "--rdzv-backend=etcd3", f"--rdzv-endpoint={etcd.endpoint}"
        options = f"--rdzv-id=start-{number}", f"--checkpoint-dir={s3.url}", "--spares=0"
        script = STARTS, f"--out={tmp_path}", "--fsdp", f"--settings={json.dumps(settings)}"
        agents = [launcher(*job, *options, *script, env=s3.environment) for _ in range(2)]
        return Run.of_agents(agents, tmp_path)

    assert (run := start(1, {"stop_at": 5})).code == 75, run.text()
    assert (run := start(2, {})).code == 0, run.text()
    Starts(None, references, tmp_path, "--fsdp").assert_same_as_torch(tmp_path, {})
    pattern = r"(PUT|GET) /runs/a/step-00000005[^/]*/(shard-\d+)\.safetensors"
    found = [match.groups() for line in s3.requests() if (match := re.match(pattern, line))]
    assert sorted(found) == [(how, f"shard-0000{n}") for how in ("GET", "PUT") for n in (0, 1)]


@pytest.mark.slow
def test_a_script_with_several_trainings_keeps_its_results_in_the_bucket(s3, launcher):
    script = launcher.script(TRAININGS)
    lines = []
    for stop_at, code in (13, 75), (0, 0), (0, 0):
        options = "--standalone", "--spares=0", f"--checkpoint-dir={s3.url}"
        run = launcher(*options, script, env={**s3.environment, "STOP_AT": str(stop_at)})
        assert run.wait() == code, run.stderr
        lines.append(run.stdout.split())
    steps = [*map(str, range(5)), *map(str, range(10, 15))]
    assert lines == [steps[:9], [steps[9], "-5.0", "-10.0"], ["-5.0", "-10.0"]]
    s3.spoil("^GET /runs/a/results/rank-", times=2)  # a new client repeats the request
    run = launcher(*options, script, env={**s3.environment, "STOP_AT": "0"})
    assert run.wait() == 2 and "cannot be compared" in run.stderr and not run.stdout, run.stderr


@pytest.mark.slow
def test_errors_of_the_bucket_end_no_job_and_the_last_write_is_repeated(s3, launch, unbroken):
    options = f"--checkpoint-dir={s3.url}", "--checkpoint-every=4"
    s3.spoil("^PUT .*step-.*/shard-")
    job = launch(*options, num_ranks=2, env=s3.environment)
    job.wait_until(lambda: any("-end/shard" in its for its in s3.requests()), "the last write")
    s3.spoil("^PUT", 503, times=3)
    run = job.wait()
    assert run.code == 0 and "step 4 was not written" in run.stderr, run.text()
    assert steps_in(s3.url) == [20]
    assert_same_state(run, unbroken(num_ranks=2))


@pytest.mark.parametrize("pattern", ["^DELETE", slow("^PUT"), slow("^GET")])
def test_a_storage_that_lacks_an_operation_is_refused_before_the_first_step(s3, launch, pattern):
    s3.spoil(pattern)
    run = launch(f"--checkpoint-dir={s3.url}", num_ranks=1, env=s3.environment).wait()
    assert run.code == 2 and not run.plans(), run.text()
    assert f"error: --checkpoint-dir {s3.url}: " in run.stderr and "Traceback" not in run.stderr


def test_the_local_folder_that_a_url_has_meant_before_is_not_passed_over(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "s3:" / "bucket" / "run" / "step-00000010").mkdir(parents=True)
    arguments = run_command.make_parser().parse_args(["--checkpoint-dir=s3://bucket/run", "a.py"])
    with pytest.raises(ConfigError, match=r"local folder \./s3:/bucket/run"):
        read_values(arguments)


@pytest.mark.slow
def test_a_start_with_fewer_options_removes_nothing_that_was_kept(launch, tmp_path):
    options = f"--checkpoint-dir={tmp_path}/c", "--checkpoint-every=2"
    for more, steps in (["--checkpoint-keep-every=4"], 4), ([], 10), ([], 11), ([], 12):
        run = launch(*options, *more, arguments=(f"--steps={steps}",), num_ranks=1).wait()
        assert run.code == 0, run.text()
    assert steps_in(tmp_path / "c") == [12, 11, 4]


@pytest.mark.slow
def test_the_lock_is_on_a_file_and_leaves_nothing(launch, tmp_path):
    """NFS locks no directory between machines."""
    job = at_gate(launch, f"--checkpoint-dir={tmp_path}/c", num_ranks=1)
    inode = os.stat(tmp_path / "c" / ".lock").st_ino
    assert any(f":{inode} " in line for line in Path("/proc/locks").read_text().splitlines())
    (job.out / "go").touch()
    assert job.wait().code == 0 and {*os.listdir(tmp_path / "c")} == {"results", "step-00000020"}
