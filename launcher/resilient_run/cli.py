"""The command line of `resilient-run`: the options of torchrun, and a group of its own.

`resilient-run` uses the parser of the installed torchrun, so every option means the same there. All
options are checked before the first process starts. A mistake of the user ends the command with one
line and exit code 2.

The order of the calls in `main` matters. The zygote is forked after the options are known, and
before anything has started a thread. In each new worker, this call returns again.
"""

from __future__ import annotations

import argparse
import contextlib
import difflib
import gc
import importlib.util
import math
import os
import re
import shutil
import signal
import socket
import sys
import traceback
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from typing import Any, NoReturn, TypeVar

from resilient.errors import ConfigError
from resilient.stderr import one_line, write
from resilient_run import rdzv
from resilient_run.names import NodeName

EXIT_CONFIG, EXIT_BUG = 2, 70
DEFAULT_GRACE_S = 30.0
T = TypeVar("T")


def main(argv: Sequence[str] | None = None) -> int:
    """Return the exit code. In a worker, this is the exit code of the user's script."""
    _open_missing_streams()
    arguments = list(sys.argv[1:] if argv is None else argv)
    # Torch reads this when it is imported. Otherwise it prints pages of C++ stacks at each abort.
    os.environ.setdefault("TORCH_CPP_LOG_LEVEL", "ERROR")
    # Imports create a million objects and no garbage, and garbage collection takes a fifth of their
    # time. The zygote and the agent enable it again after their imports.
    gc.disable()
    try:
        with _single_threaded_blas():
            options = parse(arguments)
    except BaseException as error:
        gc.enable()
        if isinstance(error, ConfigError):
            return _fail(error)
        raise
    from resilient_run import bootstrap, zygote

    started = zygote.start(options.launch)
    if isinstance(started, zygote.Child):
        return bootstrap.run(options.launch, started)
    return _run_agent(options, *started)


def _open_missing_streams() -> None:
    """Open missing standard streams on /dev/null, for example after `2>&-`.

    Otherwise the next files and sockets get their numbers, and workers write into them.
    """
    for fd, name in enumerate(("stdin", "stdout", "stderr")):
        if getattr(sys, name) is None:
            nowhere = os.open(os.devnull, os.O_RDWR)
            if nowhere != fd:
                os.dup2(nowhere, fd)
                os.close(nowhere)
            os.set_inheritable(fd, True)
            stream = open(fd, "w" if fd else "r", closefd=False)
            setattr(sys, name, stream)
            setattr(sys, f"__{name}__", stream)


def _run_agent(options: Any, zygote_pid: int, channel: socket.socket) -> int:
    from resilient_run.agent import Agent
    from resilient_run.workers import ZygoteChannel

    gc.freeze()  # a collection of all imported objects would delay a recovery by 0.1 s
    gc.enable()
    try:
        return Agent(options, ZygoteChannel(zygote_pid, channel)).run()
    except ConfigError as error:
        return _fail(error)
    except Exception:
        write(traceback.format_exc().rstrip())
        write("resilient-run: error: this is a bug in resilient-run. Please report the traceback")
        return EXIT_BUG


def _fail(error: ConfigError) -> int:
    write(f"resilient-run: error: {one_line(str(error))}")  # a part may come from another node
    error_file = os.environ.get("TORCHELASTIC_ERROR_FILE", "")
    if error_file:
        from resilient_run.diagnostics import write_error_file

        write_error_file(error_file, str(error))
    return EXIT_CONFIG


@contextlib.contextmanager
def _single_threaded_blas() -> Iterator[None]:
    """Keep numpy from starting a thread at its import, because the process could not fork then."""
    name = "OPENBLAS_NUM_THREADS"
    before = os.environ.get(name)
    os.environ[name] = "1"
    try:
        yield
    finally:
        if before is None:
            os.environ.pop(name, None)
        else:
            os.environ[name] = before


# ---------------------------------------------------------------- the parser


_DESCRIPTION = """\
Launches a distributed training script. It takes every option of torchrun. If the main function of
the script is decorated with @resilient.train, the job continues when ranks fail.

Train on four GPUs, and write a checkpoint every 100 steps:
  resilient-run --standalone --nproc-per-node 4 --checkpoint-dir DIR --checkpoint-every 100 train.py

Kill rank 2 at step 40, to see whether the script survives it:
  resilient-run --standalone --nproc-per-node 4 --inject kill:rank=2,step=40 train.py"""


def make_parser() -> argparse.ArgumentParser:
    """Return the parser of torchrun with our group of options. Its errors have one line."""
    from torch.distributed.argparse_util import check_env, env
    from torch.distributed.run import get_args_parser

    from resilient.core.injections import KINDS

    parser = get_args_parser()
    parser.prog = "resilient-run"
    parser.usage = "resilient-run [option ...] SCRIPT [argument of the script ...]"
    parser.description = _DESCRIPTION
    parser.formatter_class = argparse.RawDescriptionHelpFormatter
    parser.error = _one_line_error  # type: ignore[method-assign]
    # argparse refuses an ambiguous abbreviation even among the arguments of the script, such as
    # `train.py --checkpoint a.pt`. It accepts unknown options there, so treat it as one of these.
    matches = parser._get_option_tuples
    parser._get_option_tuples = lambda text: matches(text) if len(matches(text)) == 1 else []  # type: ignore[assignment, method-assign]
    known = {option for action in parser._actions for option in action.option_strings}
    for action in parser._actions:
        if action.dest == "start_method":
            action.choices = ["fork", "spawn", "forkserver"]
            action.default = os.environ.get("PET_START_METHOD", "fork")
            action.help = (
                "fork (the default) forks the workers from a process that has imported torch. "
                "spawn starts a fresh interpreter for each worker, for scripts that cannot be "
                "forked. forkserver is the same as fork."
            )
    group = parser.add_argument_group("fault tolerance")

    def add(name: str, **details: Any) -> None:
        aliases = sorted({f"--{name}", f"--{name.replace('-', '_')}"})
        if not known.intersection(aliases):
            group.add_argument(*aliases, **{"action": env, **details})

    def seconds(name: str, default: float, text: str) -> None:
        text = f"{text} (default: {default:g})"
        add(name, type=float, default=default, metavar="SECONDS", help=text)

    add("spares", type=int, default=1, metavar="N", help="processes to keep ready on each node, "
        "which replace failed ones (default: 1)")  # fmt: skip
    add("rehearse", action=check_env, help="let each spare run the train function for one step "
        "that is thrown away, so that a replacement need not compile the model")  # fmt: skip
    add("replace", choices=["yes", "no"], default="yes", help="whether to replace a dead rank; "
        "no: the other ranks continue without it (default: yes)")  # fmt: skip
    add("min-world-size", type=int, default=None, metavar="N", help="allow the job to continue on "
        "as few as N ranks (default: on all ranks, unless --nnodes MIN:MAX or --replace no allows "
        "fewer)")  # fmt: skip
    add("hang-timeout", default="auto", metavar="SECONDS", help="a rank without progress for so "
        "long has hung; auto: learned from the usual step; off: no detection "
        "(default: auto)")  # fmt: skip
    add("slow-ranks", choices=["report", "replace", "rebalance", "off"], default="report",
        help="whether to report a rank that is slower than the others; replace: also start a new "
        "process for it, and exclude its device if it is still very slow; rebalance: also give it "
        "fewer samples (default: report)")  # fmt: skip
    seconds("first-step-timeout", 300, "the hang timeout until the second step of a generation, "
            "because building and restoring the model takes longer than a step")  # fmt: skip
    seconds("start-timeout", 600, "time for all workers to reach the train function, from the "
            "first one on")  # fmt: skip
    add("checkpoint-dir", default="", metavar="DIR", help="write checkpoints to this directory, "
        "and continue from the newest one there")  # fmt: skip
    add("checkpoint-every", type=int, default=0, metavar="STEPS", help="steps between two "
        "checkpoints (default: only at the end)")  # fmt: skip
    add("checkpoint-keep", type=int, default=2, metavar="N", help="keep the N newest checkpoints, "
        "and remove older ones (default: 2)")  # fmt: skip
    add("checkpoint-keep-every", type=int, default=0, metavar="STEPS", help="also keep each "
        "checkpoint whose step is divisible by this number (default: none)")  # fmt: skip
    add("checkpoint-compress", action=check_env, help="compress the checkpoints with zstd, for "
        "slow storage")  # fmt: skip
    add("checkpoint-copy-to", default="", metavar="URL", help="also copy the checkpoints to object "
        "storage, such as s3://bucket/run, and continue from there if the directory has no newer "
        "one")  # fmt: skip
    add("memory-checkpoint-every", type=int, default=None, metavar="STEPS", help="steps between "
        "two checkpoints in the memory of the node, from which the job continues if all ranks die "
        "at once; 0 turns them off (default: they cost about 0.5 %% of the time)")  # fmt: skip
    add("verify-every", type=int, default=0, metavar="STEPS", help="steps between two comparisons "
        "of the state of all ranks, which find silent data corruption (default: none)")  # fmt: skip
    seconds("interrupt-timeout", 5, "time to leave the train function after a fault; then the "
            "worker is killed")  # fmt: skip
    seconds("kill-timeout", 10, "time for a process to end after SIGKILL; then its local rank is "
            "not used any more")  # fmt: skip
    seconds("rendezvous-timeout", 60, "time to wait for replacements; then the job continues "
            "without them, if it may train on fewer ranks")  # fmt: skip
    add("port-range", default="", metavar="LOW-HIGH", help="ports that the agent may listen on, "
        "for firewalls between nodes (default: any)")  # fmt: skip
    add("shutdown-timeout", type=int, default=None, metavar="SECONDS", help="time to stop after "
        "SIGTERM; then all workers are killed (default: 30)")  # fmt: skip
    group.add_argument(
        "--preload",
        action="append",
        default=[],
        metavar="MODULE",
        help="import this module once, before the workers are forked; may be repeated",
    )
    seconds("health-interval", 10, "time between two health checks of this node; 0: only at the "
            "start")  # fmt: skip
    group.add_argument(
        "--health-check",
        action="append",
        default=[],
        metavar="WHAT",
        help="a health check of your own, module:function or ./script; may be repeated",
    )
    add("dashboard", default="", metavar="[HOST:]PORT", help="show the job on a web page at this "
        "port, for this machine only unless there is a HOST (default: no page)")  # fmt: skip
    add("metrics", default="", metavar="[HOST:]PORT", help="serve metrics for Prometheus at this "
        "port, in the same way (default: none)")  # fmt: skip
    add("tensorboard", default="", metavar="DIR", help="also write the values of job.log() to this "
        "directory, for TensorBoard (default: none)")  # fmt: skip
    group.add_argument(
        "--inject",
        action="append",
        default=[],
        metavar="FAULT",
        help="a fault to practise with, such as kill:rank=2,step=40; may be repeated. The kinds "
        f"are {', '.join(KINDS)}. at=optimizer chooses another point of the step, and times=3 "
        "repeats the fault",
    )
    parser._action_groups.remove(group)
    parser._action_groups.insert(0, group)  # --help shows our options first
    return parser


def _one_line_error(message: str) -> NoReturn:
    raise ConfigError(f"{message} (resilient-run --help lists the options)")


def _check_options(parser: argparse.ArgumentParser, arguments: Sequence[str]) -> None:
    """Raise a ConfigError for the first unknown option before the script.

    argparse would take the value of this option for the script, and report another mistake.
    """
    known = {option: action for a in parser._actions for option, action in _options(a)}
    rest = iter(arguments)
    for argument in rest:
        if argument == "--" or not argument.startswith("-") or argument == "-":
            return
        name, has_value, _ = argument.partition("=")
        action = known.get(name)
        if action is None and name.startswith("--"):
            matches = [option for option in known if option.startswith(name)]
            if len(matches) == 1:  # an abbreviation
                action = known[matches[0]]
            elif matches:
                raise ConfigError(f"the option {name} is ambiguous: write {' or '.join(matches)}")
        if action is None and len(argument) > 2 and known.get(argument[:2]) is not None:
            action, has_value = known[argument[:2]], "joined"  # as -r3
        if action is None:
            close = difflib.get_close_matches(name, list(known), n=1)
            hint = f"; did you mean {close[0]}?" if close else ""
            raise ConfigError(
                f"unknown option {name}{hint} (resilient-run --help lists the options; those of "
                "the script come after its name)"
            )
        if not has_value and action.nargs != 0:
            next(rest, None)


def _options(action: argparse.Action) -> list[tuple[str, argparse.Action]]:
    return [(option, action) for option in action.option_strings]


# ---------------------------------------------------------------- from arguments to options


def parse(arguments: Sequence[str]) -> Any:
    """Return the command line as `Options`.

    Raises:
        ConfigError: the command line, the environment or the script has a mistake.
        SystemExit: the command line has --help.
    """
    parser = make_parser()
    _check_options(parser, arguments)
    return make_options(parser.parse_args(list(arguments)), tuple(arguments))


def _make_health(args: argparse.Namespace) -> Any:
    from resilient_run.options import HealthOptions

    if args.health_interval < 0:
        raise ConfigError("--health-interval must not be negative")
    if args.health_check:
        from resilient.health import custom_checks

        for what in args.health_check:
            custom_checks.refuse(what)
    return HealthOptions(tuple(args.health_check), args.health_interval, args.checkpoint_dir)


def _check_verify_every(args: argparse.Namespace) -> None:
    """Refuse options with which the job could not return to a verified step."""
    if args.verify_every < 0:
        raise ConfigError("--verify-every must not be negative")
    if args.checkpoint_every % args.verify_every:
        raise ConfigError("--checkpoint-every must be a multiple of --verify-every")
    if args.memory_checkpoint_every is not None:
        raise ConfigError(
            "--verify-every also sets the steps of the memory checkpoints: remove "
            "--memory-checkpoint-every"
        )
    if args.replace == "no":
        raise ConfigError("--verify-every must be able to replace processes: remove --replace no")


def _check_checkpoint_dir(directory: str) -> None:
    """Raise a ConfigError if nobody can write to the directory. The workers create it."""
    place = os.path.abspath(directory)
    while not os.path.lexists(place):
        place = os.path.dirname(place)
    if not os.path.isdir(place):
        raise ConfigError(f"--checkpoint-dir {directory}: {place} is not a directory")
    if not os.access(place, os.W_OK | os.X_OK):
        raise ConfigError(f"--checkpoint-dir {directory}: {place} cannot be written to")


def make_options(args: argparse.Namespace, argv: tuple[str, ...] = ()) -> Any:
    """Check all options, and set OMP_NUM_THREADS as torchrun does."""
    from resilient_run.options import Options

    # Removed, so that workers do not inherit it: scripts often log their whole environment.
    secret = os.environ.pop("RESILIENT_RDZV_SECRET", None)
    meeting = rdzv.read(args, _translated, secret)
    config = replace(
        _make_config(args),
        min_nodes=meeting.nodes[0],
        max_nodes=meeting.nodes[1],
        **meeting.times,
    )
    config.check()
    launch = _make_launch(args)
    num_slots = _num_slots(args.nproc_per_node)
    if (config.min_world_size or 1) > num_slots * config.max_nodes:
        raise ConfigError(
            f"--min-world-size {config.min_world_size} is more than the "
            f"{num_slots * config.max_nodes} ranks that --nproc-per-node and --nnodes give"
        )
    limits, detect_hangs = _make_limits(args)
    if limits.hang_timeout_s is not None:
        config = replace(config, last_source_timeout_s=limits.hang_timeout_s)
    if args.checkpoint_every and not args.checkpoint_dir:
        raise ConfigError("--checkpoint-every needs --checkpoint-dir")
    if args.checkpoint_every < 0:
        raise ConfigError("--checkpoint-every must not be negative")
    if args.checkpoint_keep < 1:
        raise ConfigError("--checkpoint-keep must be at least 1")
    if args.checkpoint_keep_every < 0:
        raise ConfigError("--checkpoint-keep-every must not be negative")
    every = args.checkpoint_every
    if args.checkpoint_keep_every and (not every or args.checkpoint_keep_every % every):
        raise ConfigError("--checkpoint-keep-every must be a multiple of --checkpoint-every")
    if args.checkpoint_compress and not args.checkpoint_dir:
        raise ConfigError("--checkpoint-compress needs --checkpoint-dir")
    if args.checkpoint_compress and importlib.util.find_spec("zstandard") is None:
        raise ConfigError("--checkpoint-compress needs zstandard: pip install zstandard")
    if args.checkpoint_copy_to and not args.checkpoint_dir:
        raise ConfigError("--checkpoint-copy-to needs --checkpoint-dir")
    if re.search("//[^/]*:[^/]*@", args.checkpoint_copy_to):
        raise ConfigError(
            "--checkpoint-copy-to: all users of this machine can see the password in this URL. Use "
            "the environment variables of the storage's client"
        )
    if (args.memory_checkpoint_every or 0) < 0:
        raise ConfigError("--memory-checkpoint-every must not be negative")
    if args.checkpoint_dir:
        _check_checkpoint_dir(args.checkpoint_dir)
    if args.verify_every:
        _check_verify_every(args)
    if args.slow_ranks == "replace" and args.replace == "no":
        raise ConfigError("--slow-ranks replace and --replace no exclude each other")
    injections = _check_injections(args.inject, num_slots * config.max_nodes)
    host, interface, ports = _own_address(args, meeting)
    signals_to_handle = getattr(args, "signals_to_handle", "SIGTERM,SIGINT,SIGHUP,SIGQUIT")
    signals = _parse_signals(signals_to_handle)
    if num_slots > 1 and "OMP_NUM_THREADS" not in os.environ:
        os.environ["OMP_NUM_THREADS"] = "1"
        write(
            "resilient-run: OMP_NUM_THREADS is not set: it is 1 for each of the "
            f"{num_slots} workers, so that they do not overload the machine"
        )
    run_id = meeting.options.run_id
    held = NodeName(run_id) if meeting.options.has_peers else None
    return Options(
        launch=launch,
        config=config,
        num_slots=num_slots,
        logs=_make_log_options(args),
        limits=limits,
        run_id=run_id,
        argv=argv,
        role=args.role,
        node=held.name if held is not None else socket.gethostname() or "localhost",
        held_name=held,
        host=host,
        master_port=meeting.master_port,
        ports=ports,
        interface=interface,
        rendezvous=meeting.options,
        detect_hangs=detect_hangs,
        injections=injections,
        checkpoint_dir=args.checkpoint_dir,
        checkpoint_every=args.checkpoint_every,
        checkpoint_keep=args.checkpoint_keep,
        checkpoint_keep_every=args.checkpoint_keep_every,
        checkpoint_compress=args.checkpoint_compress,
        checkpoint_copy_to=args.checkpoint_copy_to,
        memory_checkpoint_every=args.memory_checkpoint_every,
        signals_to_handle=signals_to_handle,
        signals=signals,
        virtual_local_rank=bool(getattr(args, "virtual_local_rank", False)),
        health=_make_health(args),
        error_file=os.environ.get("TORCHELASTIC_ERROR_FILE", ""),
        dashboard=_parse_address("--dashboard", args.dashboard),
        metrics=_parse_address("--metrics", args.metrics),
        tensorboard=args.tensorboard,
        kubeflow=_read_kubeflow(),
        slow_ranks=args.slow_ranks,
        verify_every=args.verify_every,
        rehearse=args.rehearse,
    )


def _read_kubeflow() -> Any:
    """Return the variables that Kubeflow Trainer sets in its pods, or None if one is missing."""
    from resilient_run.options import KubeflowOptions

    names = ("URL", "CA_CERT", "TOKEN")
    values = [os.environ.get(f"KUBEFLOW_TRAINER_SERVER_{name}", "") for name in names]
    return KubeflowOptions(*values) if all(values) else None


def _parse_address(option: str, text: str) -> tuple[str, int] | None:
    """Return the host and port of `[HOST:]PORT`, or None if the option is not given."""
    from resilient_run.addresses import LOOPBACK, split_host_port

    if not text:
        return None
    try:
        return split_host_port(text if ":" in text else f"{LOOPBACK}:{text}", -1)
    except ValueError:
        raise ConfigError(
            f"{option} {text}: must be PORT or HOST:PORT, such as 8080 or 0.0.0.0:8080"
        ) from None


def _own_address(
    args: argparse.Namespace, meeting: rdzv.RendezvousArguments
) -> tuple[str, str, range | None]:
    """Return the address of this node, its network interface, and its ports (None: any port)."""
    if not meeting.options.has_peers and not args.port_range:
        host = args.local_addr or "127.0.0.1"
        return host, "lo" if host in ("127.0.0.1", "localhost") else "", None
    from resilient_run import addresses

    ports = addresses.parse_port_range(args.port_range) if args.port_range else None
    if not meeting.options.has_peers:
        host = args.local_addr or "127.0.0.1"
        return host, addresses.interface_of(host), ports
    host = addresses.own_address(meeting.endpoints, args.local_addr)
    return host, addresses.interface_of(host), ports


def _translated(function: Callable[[str], T], value: str, what: str) -> T:
    """Call a parser of torchrun, and turn its exception into a ConfigError with one line."""
    try:
        return function(value)
    except Exception as error:
        text = str(error) or type(error).__name__
        raise ConfigError(f"{what}: {text}") from None


def _make_config(args: argparse.Namespace) -> Any:
    from resilient.core.model import Config

    _check_seconds("--start-timeout", args.start_timeout)
    grace_s = args.shutdown_timeout
    if grace_s is None:
        grace_s = os.environ.get("TORCH_ELASTIC_SHUTDOWN_TIMEOUT", DEFAULT_GRACE_S)
    try:
        # As with torchrun, 0 means that the workers are killed at once.
        grace = max(float(grace_s), 0.001) if float(grace_s) >= 0 else float(grace_s)
    except ValueError:
        raise ConfigError(
            f"TORCH_ELASTIC_SHUTDOWN_TIMEOUT={grace_s}: must be a number of seconds"
        ) from None
    return Config(
        min_world_size=args.min_world_size,
        num_spares=args.spares,
        replace=args.replace == "yes",
        max_restarts=args.max_restarts,
        interrupt_timeout_s=args.interrupt_timeout,
        kill_timeout_s=args.kill_timeout,
        start_timeout_s=args.start_timeout,
        rendezvous_timeout_s=args.rendezvous_timeout,
        grace_s=grace,
        persists=bool(args.checkpoint_dir),
    )


def _check_seconds(option: str, seconds: float) -> None:
    if not 0 < seconds < math.inf:
        raise ConfigError(f"{option} {seconds:g}: must be a positive number")


def _make_limits(args: argparse.Namespace) -> tuple[Any, bool]:
    from resilient.core.detector import Limits

    first_s, text = args.first_step_timeout, args.hang_timeout
    _check_seconds("--first-step-timeout", first_s)
    if text in ("auto", "off"):
        return Limits(first_step_timeout_s=first_s), text == "auto"
    try:
        seconds = float(text)
    except ValueError:
        seconds = math.nan
    if not 0 < seconds < math.inf:
        raise ConfigError(f"--hang-timeout {text}: must be a positive number, auto or off")
    return Limits(hang_timeout_s=seconds, first_step_timeout_s=first_s), True


def _make_launch(args: argparse.Namespace) -> Any:
    from resilient_run import scratch
    from resilient_run.zygote import Launch

    target = args.training_script
    if args.no_python and args.module:
        raise ConfigError("--no-python and -m exclude each other: give one of them")
    kind = "command" if args.no_python else "module" if args.module else "script"
    if kind == "command":
        if shutil.which(target) is None:
            raise ConfigError(f"there is no command {target!r} that can be executed")
    elif kind == "module":
        _check_module(target)
    elif not os.path.exists(target):
        raise ConfigError(f"there is no script {target!r} (in {os.getcwd()})")
    elif os.path.isfile(target) and not os.access(target, os.R_OK):
        raise ConfigError(f"the script {target!r} cannot be read")
    elif os.path.isdir(target) and not os.path.exists(os.path.join(target, "__main__.py")):
        raise ConfigError(f"{target!r} is a directory without a __main__.py: give a script")
    method = "fork" if args.start_method == "forkserver" else args.start_method
    python = os.environ.get("PYTHON_EXEC")
    if python and kind != "command":
        method = "spawn"  # this process cannot fork another interpreter
    return Launch(
        kind=kind,
        target=target,
        arguments=tuple(args.training_script_args),
        start_method=method,
        python=python or sys.executable,
        preload=tuple(args.preload),
        numa_binding=getattr(args, "numa_binding", None) or "",
        scratch=scratch.new_path(),
    )


def _check_module(name: str) -> None:
    sys.path.insert(0, os.getcwd())
    try:
        spec = importlib.util.find_spec(name)
        if spec is not None and spec.submodule_search_locations is not None:
            spec = importlib.util.find_spec(f"{name}.__main__")
    except (ImportError, ValueError, AttributeError):
        spec = None
    finally:
        sys.path.pop(0)
    if spec is None:
        raise ConfigError(f"there is no module {name!r} that python -m could run")


def _num_slots(text: str) -> int:
    """Return the number of ranks of this node.

    Another process asks torch, because torch may initialise CUDA. A process with CUDA cannot fork.
    """
    try:
        number = int(text)
    except ValueError:
        number = _in_child(_determine_num_slots, text)
    if number < 1:
        raise ConfigError(f"--nproc-per-node {text}: must be at least 1")
    return number


def _determine_num_slots(text: str) -> str:
    from torch.distributed.run import determine_local_world_size

    return str(determine_local_world_size(text))


def _in_child(function: Callable[[str], str], argument: str) -> int:
    read_fd, write_fd = os.pipe()
    pid = os.fork()
    if pid == 0:
        try:
            answer = function(argument)
        except Exception as error:
            answer = f"error: {error}"
        os.write(write_fd, answer.encode()[:4000])
        os._exit(0)
    os.close(write_fd)
    with os.fdopen(read_fd) as file:
        answer = file.read()
    os.waitpid(pid, 0)
    if not answer.isdigit():
        reason = answer.removeprefix("error: ") or "torch gave no answer"
        raise ConfigError(f"--nproc-per-node {argument}: {reason}")
    return int(answer)


def _parse_signals(text: str) -> tuple[int, ...]:
    numbers = []
    for name in filter(None, (part.strip() for part in text.split(","))):
        number = getattr(signal, name, None)
        if not isinstance(number, signal.Signals):
            raise ConfigError(f"--signals-to-handle {text}: there is no signal {name!r}")
        if number in (signal.SIGKILL, signal.SIGSTOP):
            raise ConfigError(f"--signals-to-handle {text}: {name} cannot be handled")
        if number not in (signal.SIGUSR1, signal.SIGUSR2):  # the agent always forwards these
            numbers.append(int(number))
    return tuple(dict.fromkeys(numbers))


def _check_injections(specs: Sequence[str], num_slots: int) -> tuple[str, ...]:
    if specs:
        from resilient.core import injections

        if len(specs) > injections.MAX_INJECTIONS:
            raise ConfigError(
                f"--inject is given {len(specs)} times: {injections.MAX_INJECTIONS} at most"
            )
        for spec in specs:
            injection = injections.parse(spec)
            rank = getattr(injection, "rank", None)
            if rank is not None and rank >= num_slots:
                raise ConfigError(f"--inject {spec}: the highest rank is {num_slots - 1}")
    return tuple(specs)


def _make_log_options(args: argparse.Namespace) -> Any:
    from torch.distributed.elastic.multiprocessing import Std

    from resilient.torch_private.elastic import logs_specs_class
    from resilient_run.logs import LogOptions

    ranks = None
    if args.local_ranks_filter:
        try:
            ranks = set(map(int, args.local_ranks_filter.split(",")))
        except ValueError:
            raise ConfigError(
                f"--local-ranks-filter {args.local_ranks_filter}: must be numbers, as 0,1,2"
            ) from None
    if args.log_dir and args.log_dir != os.devnull and os.path.isfile(args.log_dir):
        raise ConfigError(f"--log-dir {args.log_dir}: is a file")
    specs_class = _translated(logs_specs_class, args.logs_specs, f"--logs-specs {args.logs_specs}")
    try:
        specs = specs_class(
            log_dir=args.log_dir,
            redirects=_translated(Std.from_str, args.redirects, f"--redirects {args.redirects}"),
            tee=_translated(Std.from_str, args.tee, f"--tee {args.tee}"),
            local_ranks_filter=ranks,
        )
    except OSError as error:
        raise ConfigError(f"--log-dir {args.log_dir}: {error.strerror or error}") from None
    return LogOptions(
        specs=specs,
        role=args.role,
        # The option exists since torch 2.14.
        prefix=getattr(args, "log_line_prefix_template", "")
        or os.environ.get("TORCHELASTIC_LOG_LINE_PREFIX_TEMPLATE", ""),
        stdout_filters=tuple(getattr(args, "duplicate_stdout_filters", ())),
        stderr_filters=tuple(getattr(args, "duplicate_stderr_filters", ())),
    )


if __name__ == "__main__":
    sys.exit(main())
