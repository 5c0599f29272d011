"""What users type gives the result of clean input, or a message that names the cause."""

import json
import shlex
from datetime import timedelta
from pathlib import Path

import pytest

from resilient.errors import ConfigError
from resilient.ext.inject.injections import Injection
from resilient.ext.inject.injections import parse as parse_fault
from resilient_run import values
from resilient_run.commands import run, tools
from resilient_run.options import OPTIONS, job_spec, read_values


@pytest.fixture(autouse=True)
def home(tmp_path, monkeypatch) -> Path:
    (tmp_path / "home").mkdir()
    (tmp_path / "train.py").touch()
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.delenv("TORCH_ELASTIC_SHUTDOWN_TIMEOUT", raising=False)
    return tmp_path / "home"


def read(*arguments: str):
    args = run.make_parser().parse_args([*arguments, "train.py"])
    read_values(args)
    return args


def test_each_option_with_a_time_has_the_same_grammar():
    times = [its for its in OPTIONS if its.usage.endswith((" TIME", " SECONDS"))]
    assert len(times) > 10
    for text in ("600", "600s", "10m", "00:10:00", "600\r"):
        args = read(*(f"{its.name}={text}" for its in times))
        assert {getattr(args, its.attribute) for its in times} == {600}
    for option in times:
        with pytest.raises(ConfigError, match=f"{option.name} soon:.*500ms"):
            read(option.name, "soon")
    assert read("--hang-timeout=OFF").hang_timeout == "off"


def test_variables_take_times(monkeypatch):
    monkeypatch.setenv("TORCH_ELASTIC_SHUTDOWN_TIMEOUT", "2m")
    monkeypatch.setenv("PET_TIME_BETWEEN_FAULTS", "2h")
    config = run.parse(["train.py"]).config
    assert (config.grace_s, config.time_between_faults_s) == (120, 7200)


def test_a_command_is_split_as_in_a_shell(home):
    (program := home / "my tools" / "it's").parent.mkdir()
    program.touch(0o700)
    for text, arguments in [
        (str(program), ()),
        ("~/my tools/it's\r", ()),
        (r""" "~/my tools/it's" -s 'a | $b' c\ d "\"e;" """, ("-s", "a | $b", "c d", '"e;')),
        (f'"{program}" \\\n  -lc "cat $FILE"', ("-lc", "cat $FILE")),
        (f'"{program}" http://localhost/?a=1&b=2#c', ("http://localhost/?a=1&b=2#c",)),
    ]:
        assert read("--on-incident", text).on_incident == (str(program), *arguments)


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("missing secret", "no command 'missing'"),
        ("./train.py secret", "executed"),
        ("cat 'secret", "quote"),
        ("http://localhost/secret", "takes a command"),
        *((f"cat secret {sign} cat", "no shell") for sign in ("|", ">", ";", "&&", "$HOOK")),
        ("TOKEN=secret cat", "no shell"),
        ("""cat -H "it's secret: $TOKEN" 'a' """, "no shell"),
    ],
)
def test_a_command_that_cannot_work_is_refused_without_its_secret(text, cause):
    with pytest.raises(ConfigError, match=f"--on-incident.*{cause}") as raised:
        read("--on-incident", text)
    assert "secret" not in str(raised.value)


def test_nodes_compare_only_whether_they_have_a_command():
    one, other = (job_spec(read("--on-incident", text)) for text in ("cat secret", "true"))
    assert one == other != job_spec(read()) and "secret" not in str(one)


def test_an_interval_without_a_unit_counts_steps():
    def every(text: str):
        return read("--checkpoint-dir=c", "--checkpoint-every", text).checkpoint_every

    assert (every("30"), every("30m")) == (30, timedelta(minutes=30))
    for text in ("1e3", "0.5"):
        with pytest.raises(ConfigError, match=r"steps.*time"):
            every(text)


def test_plan_takes_the_same_times_and_any_size(capsys):
    arguments = "plan --json --nodes 8 --step 2.5 --save 500ms --restart 1min --state 12GiB"
    assert tools.main(arguments.split()) == 0
    inputs = json.loads(capsys.readouterr().out)["inputs"]
    found = [inputs[name]["value"] for name in ("step", "save", "restart", "state")]
    assert found == [2.5, 0.5, 60, 12 * 2**30]
    sizes = {"12gb": 12e9, "12 GB": 12e9, "12G": 12e9, "94MB": 94e6, "1.5Ki": 1536, "0B": 0}
    assert {text: values.size_bytes(text) for text in sizes} == sizes
    assert tools.main(["plan", "--nodes", "8", "--state", "12"]) == 2
    assert "a size" in capsys.readouterr().err


@pytest.mark.parametrize("command", ["update", "check"])
def test_commands_take_the_same_times(command):
    assert tools._parser().parse_args([command, "--timeout=10m", "x"]).timeout == 600


def test_paths_may_begin_at_the_home_directory(home):
    names = "checkpoint_dir", "checkpoint_copy_to", "log_dir", "machine_file"
    args = read(*(f"--{name}=~/{name}\r" for name in names), "--health-check=~/a")
    assert [getattr(args, name) for name in names] == [f"{home}/{name}" for name in names]
    assert args.health_check == [f"{home}/a"]
    (home / "a.py").touch()
    assert run.parse(["~/a.py"]).launch.target == f"{home}/a.py"
    with pytest.raises(ConfigError, match="directory ~no-such-user"):
        read("--checkpoint-dir=~no-such-user/c")


def test_checkpoints_in_a_folder_with_the_name_of_a_tilde_are_not_passed_over():
    Path("./~/c/step-00000010").mkdir(parents=True)
    with pytest.raises(ConfigError, match=r"folder \./~/c\."):
        read("--checkpoint-dir=~/c")
    assert read("--checkpoint-dir=./~/c").checkpoint_dir == "./~/c"


@pytest.mark.parametrize(
    "name", ["checkpoint-dir", "checkpoint-copy-to", "checkpoint-every", "log-dir", "machine-file"]
)
def test_an_empty_value_turns_no_option_off(name, monkeypatch):
    with pytest.raises(ConfigError, match=f"--{name}.*is empty"):
        read(f"--{name}=")
    monkeypatch.setenv(f"PET_{name.upper().replace('-', '_')}", "")
    with pytest.raises(ConfigError, match=f"--{name}.*is empty"):
        read()


def test_the_options_of_torchrun_may_have_their_empty_defaults():
    args = read("--rdzv-endpoint=", "--rdzv-conf=", "--local-ranks-filter=")
    assert not (args.rdzv_endpoint or args.rdzv_conf or args.local_ranks_filter)


@pytest.mark.parametrize(
    "command",
    [
        "report {}", "report x --html={}", "status {}", "drain n {}", "update {}", "plan {}",
        "plan --plot={}", "doctor --checkpoint-dir={}", "excluded {}", "checkpoints {}",
        "export {} x", "export x {}",
    ],
)  # fmt: skip
def test_all_commands_read_paths_alike(command, home, capsys):
    assert f"{home}/a" in vars(tools._parser().parse_args(command.format("~/a").split())).values()
    with pytest.raises(SystemExit) as ended:
        tools.main(shlex.split(command.format("''")))
    assert ended.value.code == 2 and "is empty" in capsys.readouterr().err


KILL = Injection("kill", rank=0, step=40)


@pytest.mark.parametrize(
    ("text", "fault"),
    [
        ("kill:rank=0,step=40", KILL),
        ("kill: rank = 0, step=40", KILL),
        ("kill:rank=0,step=40,", KILL),
        ("kill:rank=0,step=40\r", KILL),
        ("KILL:Rank=0,step=040,at=Batch", KILL),
        ("kill:step=1_000", Injection("kill", step=1000)),
        ("hang-holding-the-gil:rank=0", Injection("hang-holding-the-GIL", rank=0)),
        ("slow:seconds=2s", Injection("slow", seconds=2)),
        ("bad-link:seconds=2m", Injection("bad-link", seconds=120)),
        ("stop:service=Gen_1", Injection("stop", service="Gen_1")),
    ],
)
def test_the_workers_get_the_fault_that_was_meant(text, fault):
    assert list(map(parse_fault, read("--inject", text).inject)) == [fault]


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("kill:step=40,seconds=5", "seconds= has a meaning only for slow, "),
        ("kill:step=40,code=3", "code= has a meaning only for exit"),
        ("slow:seconds=soon", "seconds= must be a time such as"),
        ("kill:step=4k", "step= must be a whole number"),
        ("exit:code=256", "code= must be a whole number from 0 to 255"),
    ],
)
def test_a_fault_that_is_not_understood_is_refused_with_its_cause(text, cause):
    with pytest.raises(ConfigError, match=cause):
        run.parse(["--inject", text, "train.py"])
