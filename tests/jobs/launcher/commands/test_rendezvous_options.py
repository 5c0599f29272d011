"""Options about other nodes: what they give, and the one line where they cannot be right."""

import os
from argparse import Namespace
from pathlib import Path
from typing import Any

import pytest

from resilient.errors import ConfigError
from resilient_run import slurm, slurm_step
from resilient_run.commands import run
from resilient_run.core import rendezvous_options
from resilient_run.core.decisions.cluster.job_store import check_spec
from resilient_run.options import JOB, NODE, OPTIONS, Option


@pytest.fixture
def parse(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Any:
    for name in [name for name in os.environ if name.startswith("PET_")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("OMP_NUM_THREADS", "1")
    monkeypatch.setenv("HOME", str(tmp_path))
    (tmp_path / "train.py").write_text("")
    monkeypatch.chdir(tmp_path)
    last = "--log-dir", str(tmp_path / "logs"), "train.py"
    return lambda text, *more: run.parse([*text.split(), *more, *last])


C10D = "--nnodes 2 --rdzv-backend c10d --rdzv-endpoint 127.0.0.1"
ETCD = "--nnodes 2:4 --rdzv-backend etcd3 --rdzv-id a --rdzv-endpoint 127.0.0.1"


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("--nnodes 4:2", "--nnodes 4:2: must be MIN:MAX with 1 <= MIN <= MAX"),
        ("--nnodes 0:2", "--nnodes 0:2: must be MIN:MAX"),
        ("--nnodes 2 --rdzv-backend c10d", "needs --rdzv-endpoint HOST"),
        ("--nnodes 2 --rdzv-backend c10d --rdzv-endpoint a:b", "--rdzv-endpoint a:b: must be"),
        ("--nnodes 2 --master-addr a:1", "--master-port"),
        ("--nnodes= --standalone", "empty"),
        ("--nproc-per-node=", "empty"),
        ("--nnodes 2 --standalone", "--standalone is"),
        ("--node-rank 1", "--node-rank 1: "),
        ("--nnodes 2 --rdzv-backend etcd3 --rdzv-id a", "needs --rdzv-endpoint"),
        ("--nnodes 2 --rdzv-backend etcd --rdzv-endpoint a", "v2 API"),
        ("--nnodes 2 --rdzv-backend zookeeper", "must be etcd3, c10d or static"),
        ("--nnodes 2 --rdzv-backend etcd3 --rdzv-endpoint a", "an --rdzv-id"),
        (ETCD.replace("id a", "id a/b"), "'a/b': "),
        (ETCD.replace("id a", "id torchrun"), "is reserved"),
        (f"{ETCD} --rdzv-conf lease=0", "lease=0"),
        (f"{ETCD} --rdzv-conf lease=soon", "lease=soon"),
        (
            f"{ETCD} --rdzv-conf join_timeout=soon",
            "join_timeout=soon: must be a positive",
        ),
        (
            f"{ETCD} --rdzv-conf join_timeout=0",
            "join_timeout=0: must be a positive",
        ),
        (f"{ETCD} --rdzv-conf cert=none.pem", "cert"),
        (f"{ETCD} --min-world-size 5", "4 ranks"),
        (f"{ETCD} --local-addr 203.0.113.7", "not an address"),
        (f"{ETCD} --port-range 9-1", "must be LOW-HIGH"),
        (f"{ETCD} --inject kill:rank=4", "rank is 3"),
        (f"{C10D} --rdzv-conf is_host=maybe", "is_host"),
        (f"{C10D} --rdzv-conf secret_file=none", "secret_file=none: cannot be read"),
        (
            f"{C10D} --rdzv-conf secret_file=train.py",
            "16 characters",
        ),
        (f"{ETCD} --rdzv-conf is_host=yes", "is_host=… belongs to another"),
        (f"{C10D} --rdzv-conf secret_file=", "'secret_file'"),
        (f"{C10D} --rdzv-conf secret=none,secret_file=a", "not both"),
        (f"{ETCD} --rdzv-conf lease=2500ms", "whole seconds"),
        (f"{C10D},127.0.0.2", "HOST:PORT"),
        (C10D.replace("127", "http://127") + ":1", "HOST:PORT"),
    ],
)
def test_one_line_says_what_is_wrong(parse: Any, arguments: str, message: str) -> None:
    with pytest.raises(ConfigError) as raised:
        parse(arguments)
    assert message in " ".join(str(raised.value).split())


@pytest.mark.security
@pytest.mark.parametrize(
    ("where", "key", "advice"),
    [
        ("", "jion_timeout", "join_timeout?"),
        (C10D, "secret-file", "secret_file?"),
        (C10D, "SECRET_FILE", "secret_file?"),
        (ETCD, "ca_cert", "cacert?"),
        (ETCD, "xyz", "remove it"),
        (C10D, "secret", "RESILIENT_RDZV_SECRET"),
        (ETCD, "user,password", "must have a value specified."),
    ],
)
def test_a_wrong_key_is_an_error_that_shows_no_value(
    parse: Any, where: str, key: str, advice: str
) -> None:
    with pytest.raises(ConfigError) as raised:
        parse(f"{where} --rdzv-conf lease=5,{key}=hidden")
    assert str(raised.value).endswith(advice) and "hidden" not in str(raised.value)


def test_times_have_units(parse: Any) -> None:
    conf = "'join_timeout=10m, timeout=7,grow_delay=500ms,lease=1m,remember=30d,read_timeout=2h,'"
    options = parse(ETCD, f"--rdzv-conf={conf}")
    meeting, config = options.rendezvous, options.config
    assert (config.min_nodes_timeout_s, config.grow_delay_s, config.lease_s) == (600, 0.5, 60)
    assert (meeting.etcd.remember_s, meeting.connect_timeout_s) == (30 * 86400, 7200)


@pytest.mark.parametrize(
    "text",
    [" 127.0.0.1:7", "127.0.0.1:7\r\n", "tcp://127.0.0.1:7", "TCP://127.0.0.1:7/", "127.0.0.1:7,"],
)
@pytest.mark.parametrize("backend", ["static", "c10d", "etcd3"])
def test_an_endpoint_as_people_type_it(parse: Any, backend: str, text: str) -> None:
    options = parse(f"--nnodes 2 --rdzv-id a --rdzv-backend {backend} --rdzv-endpoint", text)
    assert options.rendezvous.endpoints == ("127.0.0.1:7",)


def test_etcd(parse: Any) -> None:
    options = parse(
        f"{ETCD},[::1]:1234 --nproc-per-node 2 --rdzv-conf "
        "lease=5,join_timeout=60,last_call_timeout=0,grow_delay=1,close_timeout=3,prefix=/x "
        "--local-addr 127.0.0.1 --port-range 29500-29600 --master-port 29501"
    )
    meeting = options.rendezvous
    assert (meeting.backend, meeting.run_id, meeting.ttl_s) == ("etcd3", "a", 5)
    assert meeting.etcd.endpoints == ("127.0.0.1:2379", "[::1]:1234")
    assert meeting.etcd.prefix == "/x"
    assert meeting.spec["--nnodes"] == "2:4"
    assert meeting.spec["the script and its arguments"] == "train.py"
    assert (options.config.min_nodes, options.config.max_nodes) == (2, 4)
    assert (options.config.min_nodes_timeout_s, options.config.last_call_s) == (60, 0)
    assert options.config.grow_delay_s == 1 and not options.config.adapts_growth
    assert (options.host, options.interface) == ("127.0.0.1", "lo")
    assert (options.ports, options.master_port) == (range(29500, 29601), 29501)
    assert options.node_config.fence_margin_s == 1.25
    again = parse(ETCD)  # a second agent of that job on this host
    assert again.config.adapts_growth
    assert again.node == f"{options.node}.2"


def test_c10d_and_static(parse: Any) -> None:
    served = parse("--nnodes 2 --rdzv-backend c10d --rdzv-endpoint 127.0.0.1").rendezvous
    assert (served.backend, served.host, served.port) == (
        "c10d",
        "127.0.0.1",
        rendezvous_options.DEFAULT_PORT,
    )
    assert served.is_host is None and served.run_id == "none"
    for rank in (0, 1):
        static = parse(f"--nnodes 2 --node-rank {rank} --master-addr ::1 --master-port 29777")
        found = static.rendezvous
        assert (found.backend, found.host, found.port) == ("c10d", "::1", 29777)
        assert found.is_host is (rank == 0)
        assert static.master_port == 0


SECRET = "0123456789abcdef"


def secret_file(text: str, mode: int = 0o600, name: str = "secret") -> str:
    Path(name).write_bytes(text.encode())
    Path(name).chmod(mode)
    return f"--rdzv-conf=secret_file=~/{name}"


@pytest.mark.security
@pytest.mark.parametrize("form", ["{}", "{}\n", "{}\r", "{} \r\n", "\ufeff{}\r\n", "\n{}\n\n"])
def test_a_secret_is_the_same_from_a_file_and_from_the_variable(
    parse: Any, monkeypatch: pytest.MonkeyPatch, form: str
) -> None:
    options = parse(C10D, secret_file(form.format(SECRET)))
    assert options.rendezvous.secret == SECRET.encode() and SECRET not in repr(options)
    monkeypatch.setenv("RESILIENT_RDZV_SECRET", form.format(SECRET))
    assert parse(ETCD).rendezvous.secret == SECRET.encode()
    assert "RESILIENT_RDZV_SECRET" not in os.environ  # workers do not inherit it
    assert not Path(".resilient-secret").exists()


@pytest.mark.security
def test_a_job_without_etcd_takes_the_secret_in_the_home_directory(parse: Any) -> None:
    path = Path(".resilient-secret")
    for arguments in ("--standalone", ETCD, f"{C10D} --rdzv-conf secret=none"):
        assert parse(arguments).rendezvous.secret == b"" and not path.exists()
    found = {parse(arguments).rendezvous.secret for arguments in (C10D, "--nnodes 2")}
    assert found == {path.read_bytes().strip()} and len(found.pop()) == 64
    assert path.stat().st_mode & 0o777 == 0o600


@pytest.mark.security
def test_a_secret_that_others_could_know_is_refused(
    parse: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    for too_short in ("", "0123456789", " " * 20):
        monkeypatch.setenv("RESILIENT_RDZV_SECRET", too_short)
        with pytest.raises(ConfigError, match=r"RESILIENT_RDZV_SECRET: .*openssl rand -hex 32"):
            parse(C10D)
    secret_file(SECRET, 0o644, ".resilient-secret")
    of_group = secret_file(SECRET, 0o640, "of-group")
    if os.geteuid() == 0:
        assert parse(C10D, of_group).rendezvous.secret == SECRET.encode()
        os.chown("of-group", 1, -1)
    for more in ((), (of_group,), (secret_file(SECRET, 0o602),)):
        with pytest.raises(ConfigError, match=r"other users .*chmod 600"):
            parse(C10D, *more)


def test_one_node_meets_nobody(parse: Any) -> None:
    c10d = "--nnodes 1 --rdzv-backend c10d --rdzv-endpoint a:0"
    for arguments in ("", "--standalone", c10d, f"{c10d} --node-rank 1"):
        options = parse(arguments)
        assert options.rendezvous.backend == "memory"
        assert options.config.max_nodes == 1
        assert options.host == "127.0.0.1"


BASE = f"{C10D} --checkpoint-dir ck --checkpoint-every 2 --log-dir logs"
BASE += " --rdzv-conf join_timeout=5 --service gen=true --service-port gen=2 --max-restarts 1"
OTHER_VALUES = {
    "N": "2", "STEPS": "2", "SECONDS": "7", "TIME": "7", "--spares": "0", "--node-rank": "1",
    "--nnodes": "2:3", "--rdzv-backend": "static", "--rdzv-endpoint": "127.0.0.2",
    "--checkpoint-every": "4", "--checkpoint-keep": "3", "--rendezvous-timeout": "70",
    "--replace": "no", "--slow-ranks": "off", "--start-method": "spawn", "--numa-binding": "node",
    "--signals-to-handle": "SIGTERM", "--local-addr": "127.0.0.1", "--inject": "kill:rank=0",
    "--health-check": "json:loads", "--long-check": "json:loads", "--logs-specs": "default",
    "--on-nan": "skip", "--service": "reward=http://127.0.0.1:1",
    "--service-gpus": "gen=0", "--service-port": "gen=1", "--service-probe": "gen=/ready",
    "--commits": "sparse", "--on-incident": "true",
}  # fmt: skip
"""A value that differs from `BASE`, by the name or the placeholder of an option. Otherwise 1."""


@pytest.mark.parametrize(
    "option",
    # --standalone is for one node.
    [one for one in OPTIONS if one.scope in (JOB, NODE) and one.name != "--standalone"],
    ids=lambda option: option.name,
)
def test_nodes_compare_the_options_of_the_job_and_no_others(
    parse: Any, option: Option, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An option that changes what a leader decides by must not have the scope of a node."""
    launch = run._make_launch
    as_script = {"no_python": False, "module": False, "adapt": False, "numa_binding": None}
    # train.py is no module or command.
    monkeypatch.setattr(
        run, "_make_launch", lambda args: launch(Namespace(**vars(args) | as_script))
    )
    monkeypatch.setattr("resilient_run.ext.services.specs._reserve", lambda port: True)
    placeholder = option.usage.partition(" ")[2]
    value = placeholder and OTHER_VALUES.get(option.name, OTHER_VALUES.get(placeholder, "1"))
    theirs, mine = parse(BASE), parse(f"{BASE} {option.name} {value}")
    if option.scope == JOB:
        with pytest.raises(ConfigError, match=f"than this one: {option.name} [^,]*$"):
            check_spec(theirs.rendezvous.spec, mine.rendezvous.spec)
    else:
        check_spec(theirs.rendezvous.spec, mine.rendezvous.spec)
        assert (mine.config, mine.limits) == (theirs.config, theirs.limits)


@pytest.mark.parametrize("rendezvous", [C10D, ETCD], ids=["c10d", "etcd"])
def test_nodes_compare_the_release_of_their_code_and_not_of_its_installation(
    parse: Any, rendezvous: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    mine = parse(rendezvous).rendezvous.spec
    monkeypatch.setattr("resilient_run.options.__version__", "0.1.0")
    with pytest.raises(ConfigError, match=r"release .*'.+' \(theirs: '0.1.0'\)$"):
        check_spec(parse(rendezvous).rendezvous.spec, mine)


@pytest.mark.parametrize(
    ("theirs", "mine", "difference"),
    [
        ("", "--checkpoint-dir a", "--checkpoint-dir 'a directory' (theirs: not given)"),
        (
            "--checkpoint-dir ck --checkpoint-every 600",
            "--checkpoint-dir ck --checkpoint-every 600s",
            "--checkpoint-every '0:10:00' (theirs: '600')",
        ),
        ("", "--memory-checkpoint-every 0", "--memory-checkpoint-every '0' (theirs: not given)"),
        ("", "--rdzv-conf lease=5", "--rdzv-conf lease '5' (theirs: '10')"),
        ("", "--rdzv-conf timeout=5", "--rdzv-conf join_timeout '5' (theirs: '600')"),
        ("", "--rdzv-conf grow_delay=0.5", "--rdzv-conf grow_delay '0.5' (theirs: '30')"),
        ("--checkpoint-dir a", "--checkpoint-dir b", ""),
        ("", "--nnodes 2:2 --kill-timeout 10.0 --shutdown-timeout 30", ""),
        ("", "--rdzv-conf join_timeout=600,connect_timeout=5,is_host=no", ""),
    ],
)
def test_nodes_compare_values_and_not_spellings(
    parse: Any, theirs: str, mine: str, difference: str
) -> None:
    specs = [parse(f"{C10D} {more}").rendezvous.spec for more in (theirs, mine)]
    if difference:
        with pytest.raises(ConfigError) as raised:
            check_spec(*specs)
        assert str(raised.value).endswith(f"than this one: {difference}")
    else:
        check_spec(*specs)


def test_nodes_compare_a_timeout_from_the_environment(
    parse: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TORCH_ELASTIC_SHUTDOWN_TIMEOUT", "7.5")
    assert parse(C10D).rendezvous.spec["--shutdown-timeout"] == "7.5"


@pytest.mark.security
def test_nodes_do_not_send_each_other_the_password(parse: Any) -> None:
    spec = parse(f"{ETCD} --rdzv-conf user=me,password=hidden").rendezvous.spec
    assert "hidden" not in repr(spec)


# ---------------------------------------------------------------- under srun


@pytest.fixture
def under_srun(monkeypatch: pytest.MonkeyPatch) -> None:
    """Set the variables of the second node of a step. Its host names are addresses of loopback."""
    step = {"NODELIST": "127.0.0.[7-8,12]", "NUM_NODES": "3", "NUM_TASKS": "3"}
    for name, value in step.items():
        monkeypatch.setenv(f"SLURM_STEP_{name}", value)
    monkeypatch.setenv("SLURM_JOB_ID", "9017")
    monkeypatch.setenv("SLURMD_NODENAME", "127.0.0.8")


@pytest.mark.security
def test_srun_gives_the_nodes_the_rendezvous_and_a_secret(
    parse: Any, under_srun: None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    second = parse("")
    monkeypatch.setenv("SLURMD_NODENAME", "127.0.0.7")
    first = parse("--nnodes 2:3 --rdzv-conf lease=20")
    assert (second.config.min_nodes, first.config.min_nodes, first.config.lease_s) == (3, 2, 20)
    for options, is_host in ((first, True), (second, False)):
        meeting = options.rendezvous
        assert (meeting.endpoints, meeting.run_id) == (("127.0.0.7:20017",), "slurm-9017")
        assert meeting.is_host is is_host
        assert meeting.secret == (tmp_path / ".resilient-secret").read_bytes().strip()
    assert (tmp_path / ".resilient-secret").stat().st_mode & 0o077 == 0


def test_options_count_more_than_srun(parse: Any, under_srun: None) -> None:
    assert not parse("--standalone").rendezvous.has_peers
    assert not parse("--nnodes 1").rendezvous.has_peers
    assert parse(C10D).rendezvous.endpoints == ("127.0.0.1:29400",)
    assert parse("--master-addr 127.0.0.2").rendezvous.endpoints == ("127.0.0.2:29500",)
    assert parse(ETCD).config.max_nodes == 4


def test_mistakes_under_srun(parse: Any, under_srun: None, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(ConfigError, match="3 of srun"):
        parse("--nnodes 4")
    monkeypatch.setenv("HOME", "/no/such/home")
    with pytest.raises(ConfigError, match=r"secret .* RESILIENT_RDZV_SECRET"):
        parse("")
    monkeypatch.setenv("RESILIENT_RDZV_SECRET", "x" * 16)
    assert parse("").rendezvous.secret == b"x" * 16


@pytest.mark.parametrize(
    ("hosts", "first"),
    [("a,b", "a"), ("n[007-009,12],m1", "n007"), ("r[1-2]n[3,5]-ib", "r1n3-ib"), ("x,n[1-2]", "x")],
)
def test_the_first_host_of_a_list(hosts: str, first: str) -> None:
    assert slurm_step.first_host(hosts) == first


def test_the_rack_is_the_switch_that_slurm_knows(
    parse: Any, under_srun: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SLURM_TOPOLOGY_ADDR", "spine.leaf2.gpu7.example")
    monkeypatch.setenv("SLURM_TOPOLOGY_ADDR_PATTERN", "switch.switch.node")
    assert [parse(its).node_config.rack for its in ("", "--rack r1")] == ["spine.leaf2", "r1"]
    monkeypatch.setenv("SLURM_TOPOLOGY_ADDR_PATTERN", "node")
    assert parse("").rack == ""


def test_the_machine_has_the_name_that_the_scheduler_knows(
    parse: Any, under_srun: None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    options = parse("")
    assert (options.machine, options.machine_file) == ("127.0.0.8", f"{tmp_path}/logs/machines.txt")
    monkeypatch.setenv("RESILIENT_MACHINE", "gpu-7")
    options = parse("--machine-file /dev/null")
    assert (options.machine, options.machine_file) == ("gpu-7", "")
    with pytest.raises(ConfigError, match="a file"):
        parse(f"--machine-file {tmp_path}")


def test_a_requeued_job_avoids_only_as_many_machines_as_it_can_spare() -> None:
    nodes = "a comp gpu\nb comp gpu\nc idle~ gpu\nd down* gpu\ne idle cpu\n"
    assert slurm.avoidable(["B", "d", "gone"], nodes, ["a", "b"], []) == ["b", "d"]
    assert slurm.avoidable(["a", "b", "c"], nodes, ["b", "c"], []) == ["b"]
    assert slurm.avoidable(["b"], nodes, ["a", "b"], ["c"]) == []


def test_an_elastic_job_that_may_have_one_node_needs_no_endpoint(parse: Any) -> None:
    assert not parse("--standalone --nnodes 1:4").rendezvous.has_peers
    assert parse("--nnodes 1:2 --rdzv-backend c10d").rendezvous.endpoints == ("localhost:29400",)


def test_all_lines_of_a_secret_count(parse: Any) -> None:
    keys = (f"-----BEGIN OPENSSH PRIVATE KEY-----\r\n{its}\r\n" for its in "ab")
    assert len({parse(C10D, secret_file(key)).rendezvous.secret for key in keys}) == 2


def test_a_variable_is_checked_like_its_option(parse: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PET_NEW_PROCESSES", "true")
    assert parse("").new_processes
    monkeypatch.setenv("PET_ON_NAN", "bad")
    with pytest.raises(ConfigError, match="invalid choice: 'bad'"):
        parse("")
