"""The options of `resilient-run`: one table of them, and their checked values for the agent.

The parser, the help, the checks of the values, the comparison between nodes and the page of
options all come from `TABLE`. To add an option, add a row and an attribute of the same name in
`Options`, or in `AgentOptions` if the kernel needs it. An extension is imported here only if one of
its options is given. Torch is imported only by the functions that need it, so the help is fast.
"""

import contextlib
import functools
import os
import re
import shlex
import shutil
import textwrap
from argparse import ArgumentParser, Namespace
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import timedelta
from typing import TYPE_CHECKING, Any, NamedTuple

from resilient import __version__
from resilient.core import extensions
from resilient.core.protocol.steps import StepSpans, describe_steps, joined_steps
from resilient.core.torch_private.elastic import logs_specs_class
from resilient.errors import ConfigError
from resilient_run import values
from resilient_run.core import rendezvous_options
from resilient_run.core.agent_options import AgentOptions
from resilient_run.core.durations import EXAMPLES, seconds_in
from resilient_run.core.forked import ask_in_fork
from resilient_run.core.network.endpoints import split_host_port
from resilient_run.core.network.ports import LOOPBACK, parse_port_range
from resilient_run.values import positive_time_s, time_s

if TYPE_CHECKING:
    from resilient_run.ext.services.specs import InstanceSpec, ServiceFault

MAX_RESTARTS_WITH_ARGUMENTS = 3
LONG_TIMEOUT_S = 300
"""The default limit of a long check. It is half of the time for which other nodes wait."""


@dataclass(frozen=True)
class Options(AgentOptions):
    """The options of one node, with those of the extensions and of the built-in services.

    An attribute with the name of an option has the value of this option, and `TABLE` describes it.

    Attributes:
        machine: the name of its machine for the scheduler. "": the machine has no record.
        machine_file: the absolute path of the machine file. "": there is none.
        injections: the faults to inject, as given with `--inject`.
        service_injections: those that hit a service. They are not among `injections`.
        instances: those of all services of this node.
        dashboard: host and port of the page of the job. None: there is no page.
        farewell_path: see `Farewell`. "": `resilient adapt` has not started this agent.
        metrics: host and port of the metrics for Prometheus. None: there are no metrics.
        earlier_copies: the directory and the URL of each earlier training, if they are copied.
        results_directory, results_copy: see `WorkerSettings`.
        has_sequel: see `CheckpointOptions`.
        may_use_cuda: False if the ranks run a build of torch without CUDA, or see no GPU.
    """

    machine: str = ""
    machine_file: str = ""
    injections: tuple[str, ...] = ()
    service_injections: tuple[ServiceFault, ...] = ()
    instances: tuple[InstanceSpec, ...] = ()
    service_timeout: float = 60.0
    checkpoint_dir: str = ""
    checkpoint_every: int | timedelta | None = None
    checkpoint_keep: int = 2
    checkpoint_keep_every: int = 0
    checkpoint_copy_to: str = ""
    resume_from: int = 0
    roll_back: int = 0
    skip_steps: StepSpans = ()
    verify_every: int = 0
    on_nan: str = "stop"
    health_check: Sequence[str] = ()
    health_interval: float = 10.0
    long_check: Sequence[str] = ()
    long_check_timeout: float = LONG_TIMEOUT_S
    dashboard: tuple[str, int] | None = None
    metrics: tuple[str, int] | None = None
    slow_ranks: str = "report"
    rehearse: bool = False
    notice: str = ""
    on_incident: tuple[str, ...] = ()
    farewell_path: str = ""
    earlier_copies: tuple[tuple[str, str], ...] = ()
    results_directory: str = ""
    results_copy: str = ""
    has_sequel: bool = False
    may_use_cuda: bool = True


# ---------------------------------------------------------------- the values of single options


def _checkpoint_dir(text: str) -> str:
    from resilient_run.ext.storage.options import read_directory

    return read_directory(text)


def _location(text: str) -> str:
    from resilient_run.ext.storage.options import read_location

    return read_location(text)


def _check_name(text: str) -> str:
    from resilient_run.ext.machines.health.custom_checks import read_name

    return read_name(text)


def _fault(text: str) -> str:
    from resilient_run.ext.inject.options import read_fault

    return read_fault(text)


def _restart_arguments(text: str) -> tuple[str, ...]:
    from resilient_run.core.restarts.arguments import read

    return read(text)


def _incident_command(text: str) -> tuple[str, ...]:
    """Return the words of a command that runs without a shell, with quotes read as in a shell.

    A ConfigError says what is wrong without the arguments, because they may contain a secret.
    """
    if shutil.which(whole := os.path.expanduser(text.strip())):  # its path may contain spaces
        return (whole,)
    text = re.sub(r"\\\r?\n", "", text)  # a command over several lines
    try:
        program, *arguments = map(os.path.expanduser, shlex.split(text))
    except ValueError:
        raise ConfigError("--on-incident: a quote is not closed") from None
    quoted = r"\\.|'[^']*'|\"(?:\\.|[^\"\\])*\""
    unquoted = re.sub(quoted, "_", text)
    # A shell would also expand a variable in double quotes, unless the text is for `sh -c`.
    expanded = re.sub(rf"\s-\w*c\s+(?:{quoted})|(\"(?:\\.|[^\"\\])*\")|{quoted}", r"\1", text)
    found = re.search(r"[|<>;`]|&(?=\s|&|$)|^\s*\w+=", unquoted)
    if found := found or re.search(r"(?<!\\)\$(?=[\w{(])", expanded):
        raise ConfigError(
            f"--on-incident runs no shell, so {found[0].strip()} would have no effect: write "
            "sh -c '...' or a script, or put it in single quotes if it is meant literally"
        )
    if "://" in program:
        raise ConfigError("--on-incident takes a command, such as curl --data-binary @- URL")
    if not shutil.which(program):
        raise ConfigError(f"--on-incident: there is no command {program!r} that can be executed")
    return program, *arguments


def _hang_timeout(text: str) -> float | str:
    if (word := text.strip().lower()) in ("auto", "off"):
        return word
    if not (seconds := seconds_in(text)):
        raise ValueError(f"must be auto, off, or a time above zero, such as {EXAMPLES}")
    return seconds


def _steps_or_time(text: str) -> int | timedelta:
    with contextlib.suppress(ValueError):
        if int(text) >= 0:
            return int(text)
    # Here a number counts steps, so 1e3 or 0.5 must not become seconds.
    if (seconds := seconds_in(text)) is None or re.fullmatch(r"[\d\s.eE_+-]+", text):
        raise ValueError("must be a number of steps, or a time such as 90s, 10m or 2h")
    return timedelta(seconds=seconds) or 0


def _node_range(text: str) -> str:
    """Return "MIN:MAX", also for a single number."""
    from torch.distributed.run import parse_min_max_nnodes

    low, high = parse_min_max_nnodes(text)
    if not 1 <= low <= high:
        raise ValueError("must be MIN:MAX with 1 <= MIN <= MAX")
    return f"{low}:{high}"


def _num_slots(text: str) -> int:
    try:
        number = int(text)
    except ValueError:
        number = count_devices(text)
    if number < 1:
        raise ValueError("must be at least 1")
    return number


def count_devices(kind: str) -> int:
    """Return the number of ranks that torchrun would start for this kind of device."""
    from torch.distributed.run import determine_local_world_size

    return int(ask_in_fork(lambda: determine_local_world_size(kind)))


def _address(text: str) -> tuple[str, int]:
    with contextlib.suppress(ValueError):
        host_port = text if ":" in text else f"{LOOPBACK}:{text}"
        return split_host_port(host_port, -1)
    raise ValueError("must be PORT or HOST:PORT, such as 8080 or 0.0.0.0:8080")


def _steps(text: str) -> StepSpans:
    items = text.strip().removesuffix(",").split(",")
    found = [re.fullmatch(r"(\d{1,15})(?:-(\d{1,15}))?", item.strip()) for item in items]
    runs = [(int(match[1]), int(match[2] or match[1])) for match in found if match]
    if len(runs) < len(found) or any(first > last for first, last in runs):
        raise ValueError("must be steps and ranges of steps, as 7,20-24")
    return joined_steps(runs)


def _streams(text: str) -> Any:
    from torch.distributed.elastic.multiprocessing import Std

    return Std.from_str(text)


def _local_ranks(text: str) -> set[int]:
    with contextlib.suppress(ValueError):
        return set(map(int, text.split(",")))
    raise ValueError("must be numbers, as 0,1,2")


# ---------------------------------------------------------------- the table

# The scope of an option. It is JOB if a leader decides by the option, or if all ranks must act
# alike. If such an option differed, a new leader would decide differently than the old one.
JOB, NODE = "job", "node"
JOB_EXCEPT_PATH = "job, except the path"  # nodes may mount one directory at different paths
BY_KEY = "by key"  # see `rdzv.job_settings`


class Option(NamedTuple):
    """The description of one option of `resilient-run`.

    Attributes:
        usage: the name and a placeholder for the value. N, STEP and STEPS stand for an integer,
            and {a,b} for a choice. An option that torchrun has keeps torchrun's type, unless it
            takes a TIME or a DIR.
        scope: whether all nodes of a job must agree on the value.
        text: the description for the help and the documentation.
        default: None leaves torchrun's default. An option with the default [] may be repeated.
        minimum: the smallest allowed number.
        needs_checkpoint_dir: the option has no meaning without --checkpoint-dir.
        read: checks and converts the text of a value, unless there is none. Its exception says
            what is wrong.
        is_common: `--help` shows the option.
    """

    usage: str
    scope: str
    text: str
    default: Any = None
    minimum: int | None = None
    needs_checkpoint_dir: bool = False
    read: Callable[[Any], Any] | None = None
    is_common: bool = False

    @property
    def name(self) -> str:
        return self.usage.split()[0]

    @property
    def attribute(self) -> str:
        """The name under which argparse stores the value."""
        return self.name.removeprefix("--").replace("-", "_")

    @property
    def description(self) -> str:
        """The text, followed by what the other columns mean for a user."""
        needs = " It needs --checkpoint-dir." if self.needs_checkpoint_dir else ""
        repeated = " It may be repeated." if self.default == [] else ""
        default = f" The default is {self.default}." if self.default else ""
        return self.text + needs + repeated + default

    def add_to(self, parser: ArgumentParser) -> None:
        """Add the option as torchrun would: also with underscores, and as a PET_ variable. If the
        parser has the option already, adjust it to this row."""
        from torch.distributed.argparse_util import env

        names, value = sorted({self.name, f"--{self.attribute}"}), self.usage.partition(" ")[2]
        if of_torchrun := parser._option_string_actions.get(self.name):
            if value in ("TIME", "DIR") or self.name in ("--nnodes", "--nproc-per-node"):
                of_torchrun.type = values.filled
            if self.default is not None and f"PET_{self.attribute.upper()}" not in os.environ:
                parser.set_defaults(**{self.attribute: self.default})
        elif not value:
            parser.add_argument(*names, action="store_true", default=self._is_set_by_variable())
        elif value.startswith("{"):
            choices = value[1:-1].split(",")
            read = functools.partial(values.one_of, choices)  # `choices=` would miss a variable
            parser.add_argument(*names, action=env, type=read, default=self.default)
        else:
            parser.add_argument(
                *names,
                action="append" if self.default == [] else env,
                type=int if value in ("N", "STEP", "STEPS") else values.filled,
                default=None if self.default == "" else self.default,
            )

    def _is_set_by_variable(self) -> bool:
        name = f"PET_{self.attribute.upper()}"
        text = os.environ.get(name, "0").strip().lower()
        if not text.isdigit() and text not in ("true", "yes", "false", "no"):
            raise ConfigError(f"{name}={text}: must be 1 or 0")
        return text in ("true", "yes") or (text.isdigit() and int(text) > 0)

    def value_in(self, args: Namespace) -> Any:
        """Return the checked and converted value. A mistake raises a ConfigError."""
        value: Any = getattr(args, self.attribute)
        if value is None or (value == "" and self.read):  # torchrun's options may be empty
            value = self.default
        if self.default == []:
            return [self._converted(text) for text in value]
        value = self._converted(value)
        if self.minimum is not None and value is not None and not value >= self.minimum:
            rule = f"be at least {self.minimum}" if self.minimum else "not be negative"
            raise ConfigError(f"{self.name} must {rule}")
        if value and self.needs_checkpoint_dir and not args.checkpoint_dir:
            raise ConfigError(f"{self.name} needs --checkpoint-dir")
        return value

    def _converted(self, value: Any) -> Any:
        if self.read is None or value in (None, ""):
            return value
        try:
            return self.read(str(value))
        except ConfigError:
            raise
        except Exception as error:  # the parsers of torchrun raise all kinds of exceptions
            raise ConfigError(f"{self.name} {_shown(value)}: {str(error) or repr(error)}") from None


# fmt: off
TABLE = {
  "Processes": (
    Option("--nproc-per-node N", NODE, "The number of ranks on this node. The values gpu, cpu and "
           "auto start one rank per device.", default="1", read=_num_slots, is_common=True),
    Option("--standalone", NODE, "Run on this node alone, without a rendezvous.", is_common=True),
    Option("--module", JOB, "Run SCRIPT as a Python module. The short form is -m."),
    Option("--no-python", JOB, "Run SCRIPT as a command, without Python."),
    Option("--adapt", JOB, "Protect an unconverted script that uses the Trainer of Hugging Face or "
           "Lightning. After a fault, every rank runs the script again in a new process, and gets "
           "its state from memory.", is_common=True),
    Option("--start-method {fork,spawn,forkserver}", NODE, "With fork or forkserver, workers are "
           "forked from a process that has already imported torch. Use spawn for scripts that "
           "cannot be forked.", default="fork"),
    Option("--preload MODULE", NODE, "Import this module once, before the workers are forked. It "
           "must not start threads or initialize a GPU.", default=[]),
    Option("--role NAME", NODE, "The role of this node's ranks, which they find in ROLE_NAME."),
    Option("--numa-binding MODE", NODE, "Bind each rank to the cores near its GPU, as torchrun "
           "does."),
    Option("--virtual-local-rank", NODE, "Set LOCAL_RANK to 0, and show each rank only its own "
           "GPU."),
    Option("--signals-to-handle NAMES", NODE, "The signals that stop the job, separated by commas.",
           default="SIGTERM,SIGINT,SIGHUP,SIGQUIT"),
  ),
  "Several nodes": (
    Option("--nnodes MIN:MAX", JOB, "The number of nodes, or the range within which it may vary. "
           "Nodes beyond MAX stand by. Under srun, it is taken from the job step.", default="1:1",
           read=_node_range, is_common=True),
    Option("--rdzv-backend NAME", JOB, "Where the nodes meet: in etcd (etcd3), or at one of the "
           "nodes (c10d or static).", default="static", is_common=True),
    Option("--rdzv-endpoint HOST:PORT", NODE, "The address at which the nodes meet. Several "
           "addresses of etcd are separated by commas.", is_common=True),
    Option("--rdzv-id ID", JOB, "The ID of the job, which must be unique.", is_common=True),
    Option("--rdzv-conf KEY=VALUE,...", BY_KEY, "The settings of the rendezvous.",
           read=rendezvous_options.read_conf),
    Option("--node-rank N", NODE, "The number of this node. The first ranks follow the order of "
           "these numbers. With the backend static, node 0 serves the rendezvous.", minimum=0),
    Option("--master-addr HOST", NODE, "The address of node 0, for the backend static."),
    Option("--master-port PORT", NODE, "The port of node 0, for the backend static. On one node or "
           "with etcd, it is the first MASTER_PORT of the ranks."),
    Option("--local-addr HOST", NODE, "The address of this node. It is detected by default."),
    Option("--rack NAME", NODE, "The rack or switch of this node, so that its copies go to another "
           "one, and its ranks stay in this one. Under Slurm, the default comes from "
           "SLURM_TOPOLOGY_ADDR.", default=""),
    Option("--port-range LOW-HIGH", NODE, "The ports on which this node may listen, for firewalls.",
           read=parse_port_range),
  ),
  "Fault tolerance": (
    Option("--spares N", JOB, "The number of processes that each node keeps ready to replace a "
           "rank. Each takes as much memory as the script needs before its train function.",
           default=1),
    Option("--new-processes", NODE, "Give every rank a new process after a fault, so that no "
           "global state carries over. The training state still comes from memory. DeepSpeed and "
           "Megatron always work this way."),
    Option("--rehearse", NODE, "Let spares and standby nodes run one throwaway step in advance, so "
           "that a replacement does not have to compile the model."),
    Option("--replace {yes,no}", JOB, "Whether to replace a dead rank. With no, the other ranks "
           "continue without it if they can.", default="yes"),
    Option("--min-world-size N", JOB, "Allow the job to continue on as few as N ranks. By default "
           "it needs all ranks, unless --nnodes MIN:MAX or --replace no allows fewer."),
    Option("--max-restarts N", JOB, "How often in a row a script without @resilient.train is "
           "restarted without making progress. By default it is not restarted, except once on a "
           "standby node if it fails before training. With --checkpoint-dir, the limit also "
           "applies to the code after a train function, where a killed or hanging rank always "
           "gets one restart.", is_common=True),
    Option("--restart-args TEXT", JOB, "Arguments that let a script without @resilient.train "
           "resume, as in '--resume {newest:out/*.pt}'. With this option, --max-restarts is "
           f"{MAX_RESTARTS_WITH_ARGUMENTS} by default.", read=_restart_arguments),
    Option("--slow-ranks {report,replace,off}", JOB, "What to do about slow ranks and slowdowns. "
           "With replace, a slow rank gets a new process, and a standby node takes over from a "
           "slow node or link. Without a standby node, a very slow device is excluded.",
           default="report"),
    Option("--on-nan {stop,skip,ignore}", JOB, "What to do if a step keeps leaving NaN or new "
           "infinities in the parameters or the optimizer state, even on other hardware: stop at "
           "the last good step, or skip the bad one. With ignore, the job does not check.",
           default="stop"),
    Option("--max-skips N", JOB, "How many times --on-nan or job.roll_back() may skip steps before "
           "the job stops.", default=10, minimum=0),
    Option("--skip-steps LIST", JOB, "Skip the batches of these steps, such as 7,20-24.",
           default="", read=_steps),
    Option("--verify-every STEPS", JOB, "Check for silent data corruption at this interval, by "
           "recomputing a step on another device and comparing the replicas. By default there are "
           "no checks.", default=0, minimum=0),
    Option("--health-check WHAT", NODE, "Run your own check: module:function or ./script.",
           default=[], read=_check_name),
    Option("--health-interval TIME", NODE, "The time between two health checks of this node. "
           "With 0, the node is checked only at the start.", default=10, read=time_s),
    Option("--long-check WHAT", NODE, "Run your own check that takes minutes or needs the GPUs, "
           "before this node joins and while it stands by.", default=[],
           read=_check_name),
    Option("--long-check-timeout TIME", NODE, "The time limit of each long check.",
           default=LONG_TIMEOUT_S, minimum=1, read=time_s),
    Option("--machine-file FILE", NODE, "The file that records excluded machines and their faults, "
           "which several jobs can share. By default it is machines.txt in --log-dir, and "
           "/dev/null disables it.", default="", read=values.path),
    Option("--inject FAULT", NODE, "Inject a fault to test the recovery, such as "
           "kill:rank=2,step=40. Other kinds include stop, raise, slow and nan-gradient.",
           default=[], read=_fault, is_common=True),
  ),
  "Services": (
    Option("--service NAME=COMMAND", NODE, "Run an instance of a service, such as an inference "
           "engine, on this node, and restart it if it dies or hangs. {port} in the command stands "
           "for its port. If a scheduler runs the instances, give their addresses instead, as in "
           "http://a:8000,http://b:8000.", default=[]),
    Option("--service-gpus NAME=N", NODE, "Give each instance of this service N of the GPUs that "
           "follow those of the ranks. By default it sees none.", default=[]),
    Option("--service-port NAME=PORT", NODE, "The port of the first instance of this service. The "
           "others get the following ones. By default they get any free ones.", default=[]),
    Option("--service-probe NAME=PATH", NODE, "The path at which this service answers an HTTP "
           "request with a status below 500 while it is healthy. By default it is /health. With "
           "tcp, the service only has to accept connections.", default=[]),
    Option("--service-timeout TIME", NODE, "How long an instance of a service may fail its probe "
           "before it counts as hung. Its start may take up to --outage-timeout.", default=60,
           read=positive_time_s),
  ),
  "Checkpoints": (
    Option("--checkpoint-dir DIR", JOB_EXCEPT_PATH, "Write checkpoints to this directory or URL, "
           "such as s3://bucket/run, and resume from the latest one there. All nodes must share "
           "it. Without it, a stopped job saves nothing.", default="", read=_checkpoint_dir,
           is_common=True),
    Option("--checkpoint-every INTERVAL", JOB, "The number of steps between checkpoints, or a time "
           "such as 10m. With 0, one is written only at a stop and at the end. By default the "
           "interval is 5 to 30 minutes, depending on how long a write takes.",
           read=_steps_or_time, needs_checkpoint_dir=True, is_common=True),
    Option("--checkpoint-keep N", JOB, "Keep the N latest checkpoints.", default=2, minimum=1),
    Option("--checkpoint-keep-every STEPS", JOB, "Also write and keep each step that is divisible "
           "by this number. If --checkpoint-every counts steps, it must be a multiple of them.",
           default=0, minimum=0, needs_checkpoint_dir=True),
    Option("--checkpoint-copy-to URL", JOB, "Also upload the checkpoints to this URL, and resume "
           "from there if the directory has no newer one.", default="", read=_location,
           needs_checkpoint_dir=True),
    Option("--resume-from STEP", JOB, "Resume from the checkpoint of this step, and set the newer "
           "ones aside. If the job is stopped, the same command continues it without going back "
           "again.", default=0, minimum=0, needs_checkpoint_dir=True),
    Option("--roll-back STEPS", JOB, "Go back this many steps from the latest checkpoint, and skip "
           "their batches or those of --skip-steps. If the job is stopped, the same command "
           "continues it without going back again.", default=0, minimum=0,
           needs_checkpoint_dir=True),
    Option("--memory-checkpoint-every STEPS", JOB, "The number of steps between copies of the "
           "state in host memory, to which the job returns after a fault. With 0, it returns to a "
           "checkpoint on disk. By default the interval follows from their cost and from "
           "--time-between-faults.", minimum=0),
    Option("--commits {auto,all,sparse}", JOB, "Which steps the job can continue from. With all, "
           "each step has a memory checkpoint, unless --memory-checkpoint-every is 0. With auto, "
           "they come as often as about 0.5 % of the time allows, or more often if faults would "
           "cost more. sparse is the same as auto.", default="auto"),
    Option("--time-between-faults TIME", JOB, "The expected time between faults, from which the "
           "intervals of the checkpoints follow. By default it starts from a published failure "
           "rate, and adapts to the job's own faults.", read=positive_time_s),
  ),
  "Timeouts": (
    Option("--hang-timeout TIME", JOB, "How long a rank may make no progress before it is "
           "interrupted or replaced. With off, only the timeout of the script's process group "
           "applies. With auto, a job that is certainly stuck recovers sooner, after a time "
           "learned from its usual steps.", default="auto", read=_hang_timeout, is_common=True),
    Option("--first-step-timeout TIME", JOB, "The hang timeout for the setup and the first step "
           "after a start or a recovery. If only --hang-timeout is set, it is at least 300 s.",
           read=positive_time_s),
    Option("--start-timeout TIME", JOB, "How long the other workers may take to reach the train "
           "function after the first one. By default they get at least as long as with torchrun, "
           "or at least 600 s if only --hang-timeout is set. The initial imports and a transfer of "
           "--checkpoint-copy-to may stall for this long, or else for 600 s.",
           read=positive_time_s),
    Option("--interrupt-timeout TIME", JOB, "How long a rank may take to leave the train function "
           "after a fault before it is killed. A rank on a GPU gets three times as long, and each "
           "rank gets 1 s more per 5 GB of state.", default=5, read=positive_time_s),
    Option("--kill-timeout TIME", JOB, "How long a process may take to end after SIGKILL before "
           "its local rank is abandoned. A rank on a GPU gets four times as long, and each rank "
           "gets 1 s more per 3 GB of state.", default=10, read=positive_time_s),
    Option("--rendezvous-timeout TIME", JOB, "How long to wait for replacements before continuing "
           "on fewer ranks, if that is allowed.", default=60, read=positive_time_s),
    Option("--outage-timeout TIME", JOB, "How long to retry after errors of storage, a connection "
           "or a service before ending with exit code 74. A job that has never made a step retries "
           "for at most a minute.", default=900, read=positive_time_s),
    Option("--node-test-timeout TIME", JOB, "The time for all rounds of a node test, which "
           "finds a node with a bad link or device. With 0, nodes are not tested.", default=180,
           read=time_s),
    Option("--shutdown-timeout TIME", JOB, "How long the job may take to stop after SIGTERM before "
           "all workers are killed. The default is TORCH_ELASTIC_SHUTDOWN_TIMEOUT, or else 30.",
           read=time_s),
    Option("--notice COMMAND", NODE, "A shell command that runs in each second. If the machine is "
           "about to be preempted, it prints the remaining seconds and exits with 0. Otherwise it "
           "exits with 1."),
    Option("--last-write-timeout TIME", JOB, "How long a finished job retries writing its last "
           "checkpoint before ending with exit code 74.", default=1200, read=positive_time_s),
  ),
  "Logs and monitoring": (
    Option("--log-dir DIR", NODE, "Write the logs to this directory, along with the journal from "
           "which the report is made.", read=values.path, is_common=True),
    Option("--redirects STREAMS", NODE, "Write stdout (1), stderr (2) or both (3) to files instead "
           "of the console. 0:1,1:2 chooses by local rank. The short form is -r.",
           default="0", read=_streams),
    Option("--tee STREAMS", NODE, "Write these streams to files and to the console. The short form "
           "is -t.", default="0", read=_streams),
    Option("--local-ranks-filter RANKS", NODE, "Show only these local ranks on the console, such "
           "as 0,1.", read=_local_ranks),
    Option("--duplicate-stdout-filters TEXTS", NODE, "Copy the stdout lines with these texts to a "
           "file."),
    Option("--duplicate-stderr-filters TEXTS", NODE, "Copy the stderr lines with these texts to a "
           "file."),
    Option("--log-line-prefix-template TEXT", NODE, "The prefix of the lines that --tee shows."),
    Option("--logs-specs NAME", NODE, "The entry point of a LogsSpecs class.",
           read=logs_specs_class),
    Option("--on-incident COMMAND", JOB, "Run this command after each incident, when the job waits "
           "for nodes, and when it ends. It gets a description as JSON on its standard input, and "
           "runs without a shell.", default="", read=_incident_command),
    Option("--dashboard [HOST:]PORT", NODE, "Serve a live dashboard on this port. Without a HOST, "
           "only this machine can reach it.", read=_address, is_common=True),
    Option("--metrics [HOST:]PORT", NODE, "Serve metrics for Prometheus at this port. Without a "
           "HOST, only this machine can reach them.", read=_address),
  ),
  "Accepted without effect": (
    Option("--monitor-interval TIME", NODE, "The end of a worker is always noticed at once.",
           read=time_s),
    Option("--exit-barrier-timeout TIME", NODE, "A node always stays until the job has ended.",
           read=time_s),
    Option("--event-log-handler NAME", NODE, "The events of a job always go to its journal."),
    Option("--run-path", NODE, "A forked worker always runs the script in its own interpreter."),
  ),
}
# fmt: on
OPTIONS = tuple(option for section in TABLE.values() for option in section)
_TURNED_ON_BY = {
    "inject": ("--inject",),
    "machines": ("--health-check", "--long-check", "--machine-file"),
    "nan": ("--skip-steps",),
    "rehearsal": ("--rehearse",),
    "services": ("--service", "--service-gpus", "--service-port", "--service-probe"),
    "storage": ("--checkpoint-dir", "--checkpoint-copy-to"),
    "verify": ("--verify-every",),
}

_INTRODUCTION = """\
usage: resilient-run [OPTION ...] SCRIPT [ARGUMENT ...]

Launch a distributed training script, as torchrun does, and keep it running
when ranks or nodes fail. There are three ways to run a script:

1. Any script, unchanged. After a fault, it restarts from its own checkpoints:
  resilient-run --nproc-per-node 4 --restart-args '--resume {newest:out/*.pt}' train.py

2. A script with the Trainer of Hugging Face or Lightning, unchanged. After a
   fault, it continues from memory in new processes:
  resilient-run --nproc-per-node 4 --adapt --checkpoint-dir DIR train.py

3. Your own loop with @resilient.train. After a fault, the surviving processes
   stay, and continue from memory:
  resilient-run --nproc-per-node 4 --checkpoint-dir DIR train.py

With 2 and 3, add --inject kill:rank=2,step=40 to see a recovery. For a program
that starts torchrun itself, use `resilient adapt -- COMMAND`."""

_EPILOGUE = """
Without etcd, all nodes need the same secret. It is in ~/.resilient-secret,
which the first job creates, or in the variable RESILIENT_RDZV_SECRET.

exit codes:
  0   finished                      69  this node failed a health check
  1   the script keeps failing      70  the job could not recover
  2   wrong option or script        74  not saved, or an outage lasted too long
  68  this node lost the job        75  stopped, and can be resumed

A TIME is a number of seconds, or has units, as in 500ms, 10m or 1h30m.
Every option of torchrun is accepted. --help-all lists all options."""


def help_text(shows_all: bool) -> str:
    lines = [_INTRODUCTION]
    for title, section in TABLE.items():
        shown = [option for option in section if option.is_common or shows_all]
        if shown:
            lines.append(f"\n{title.lower()}:")
        for option in shown:
            text = textwrap.wrap(option.description, 74, break_on_hyphens=False)
            lines.append("\n      ".join([f"  {option.usage}", *text]))
    return "\n".join([*lines, _EPILOGUE]) + "\n"


def read_values(args: Namespace) -> None:
    """Check and convert the values in `args`. A mistake raises a ConfigError."""
    _check_extensions(args)
    for option in OPTIONS:
        setattr(args, option.attribute, option.value_in(args))
    if args.standalone and args.nnodes.startswith("1:"):
        args.nnodes = "1:1"  # no other node could find this job
    _check_checkpoints(args)
    _check_exclusions(args)


def job_spec(args: Namespace) -> dict[str, str]:
    """Return what must be the same on all nodes. Options without a value are left out."""
    script = shlex.join([args.training_script, *args.training_script_args])
    spec = {"the release of resilient": __version__, "the script and its arguments": script}
    for option in OPTIONS:
        value = getattr(args, option.attribute)
        if option.scope == JOB_EXCEPT_PATH and value:
            spec[option.name] = value if "://" in value else "a directory"
        elif option.scope == JOB and value not in (None, ""):
            show: Any = {_steps: describe_steps, _restart_arguments: shlex.join}
            show[_incident_command] = lambda _: "a command"  # it may contain a secret
            spec[option.name] = show.get(option.read, _shown)(value)
    return spec


def _shown(value: Any) -> str:
    return f"{value:.15g}" if isinstance(value, float) else str(value)


def _check_extensions(args: Namespace) -> None:
    """Refuse an option that turns on an extension whose folder has been deleted."""
    for name, options in _TURNED_ON_BY.items():
        given = [option for option in options if getattr(args, option[2:].replace("-", "_"))]
        if given and name not in extensions.installed(extensions.LAUNCHER):
            raise ConfigError(f"{given[0]} needs the extension {name}, which is not installed")


def _check_checkpoints(args: Namespace) -> None:
    every, keep_every = args.checkpoint_every, args.checkpoint_keep_every
    counts_steps = isinstance(every, int)
    if keep_every and counts_steps and (not every or keep_every % every):
        raise ConfigError("--checkpoint-keep-every must be a multiple of --checkpoint-every")
    name, num_steps = ("every", every) if counts_steps else ("keep-every", keep_every)
    if args.verify_every and num_steps % args.verify_every:  # a checkpoint has a verified step
        raise ConfigError(f"--checkpoint-{name} must be a multiple of --verify-every")
    if args.checkpoint_copy_to:
        from resilient_run.ext.storage.options import check_places

        check_places(args)


def _check_exclusions(args: Namespace) -> None:
    if args.no_python and args.module:
        raise ConfigError("--no-python and -m exclude each other: give one of them")
    if args.no_python and args.adapt:
        raise ConfigError("--adapt needs a Python script or module: remove --no-python")
    if args.roll_back and args.resume_from:
        raise ConfigError("--roll-back and --resume-from exclude each other: give one of them")
    if args.slow_ranks == "replace" and args.replace == "no":
        raise ConfigError("--slow-ranks replace and --replace no exclude each other")
    if args.verify_every and args.replace == "no":
        raise ConfigError("--verify-every must be able to replace processes: remove --replace no")
    if args.verify_every and args.memory_checkpoint_every is not None:
        raise ConfigError(
            "--verify-every also sets the steps of the memory checkpoints: remove "
            "--memory-checkpoint-every"
        )
