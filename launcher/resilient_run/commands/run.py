"""The command `resilient-run`, which turns the command line and the environment into `Options`.

`resilient-run` uses the parser of the installed torchrun, so every option means the same there. All
options are checked before the first process starts. A mistake of the user ends the command with one
line and exit code 2.

The order of the calls in `main` matters. The zygote is forked after the options are known, and
while the process has no other thread. In each new worker, this call returns again. The
modules that import torch are imported late, because `main` prepares this import.
"""

import argparse
import contextlib
import difflib
import gc
import importlib.util
import os
import shutil
import signal
import socket
import sys
import traceback
from collections.abc import Collection, Sequence
from dataclasses import fields, replace
from typing import TYPE_CHECKING, Any, NoReturn

from msgspec import structs

from resilient.core import extensions, on_demand
from resilient.core.host_memory import save_addresses
from resilient.core.imports import find_main_spec, imports_resilient
from resilient.core.patches import around, patch
from resilient.core.protocol.messages import extras
from resilient.core.protocol.model import START_S, Config, Outcome
from resilient.core.protocol.startup import Handover
from resilient.core.stderr import one_line, write
from resilient.core.system_calls import pidfd_open
from resilient.core.torch_private.names import check_torch
from resilient.errors import ConfigError
from resilient_run.commands.adapt import JOB_VARIABLE
from resilient_run.commands.cuda_check import check_cuda
from resilient_run.core.decisions.cluster.hang_detector import Limits
from resilient_run.core.durations import EXAMPLES, seconds_in
from resilient_run.core.exit_codes import EXIT_CODES, CannotBegin
from resilient_run.core.hash_seed import restart_with_hash_seed
from resilient_run.core.network import nccl_files
from resilient_run.core.network.nccl_variables import retry_s
from resilient_run.core.network.ports import LOOPBACK
from resilient_run.core.rendezvous.conf import SECRET_VARIABLE
from resilient_run.core.visible_gpus import may_see_gpus
from resilient_run.core.waits import Reminder
from resilient_run.core.zygote import scratch, sources, zygote
from resilient_run.output.error_file import write_error_file

if TYPE_CHECKING:
    from resilient_run.core.agent.service import AgentResult
    from resilient_run.core.network import addresses, names
    from resilient_run.core.zygote import affinity
    from resilient_run.options import Options
else:
    addresses = on_demand.module("resilient_run.core.network.addresses")
    names = on_demand.module("resilient_run.core.network.names")
    affinity = on_demand.module("resilient_run.core.zygote.affinity")

DEFAULT_GRACE_S = 30.0
PROGRAM_RUNNER = "resilient.api.program"
"""The module for `--adapt`. It imports the public API."""


def main(argv: Sequence[str] | None = None) -> int:
    """Return the exit code. In a worker, this is the exit code of the user's script.

    Args:
        argv: the arguments of a caller that keeps its process, and thus its hash seed.
    """
    if argv is None:
        restart_with_hash_seed()
    if os.getpid() == 1:
        # The kernel drops a signal to process 1 that has no handler, and the imports take seconds.
        signal.signal(signal.SIGTERM, lambda signum, frame: os._exit(128 + signum))
    if caller := os.environ.pop("RESILIENT_CALLER", ""):  # `resilient.launch` waits for this agent
        zygote.die_with_parent(int(caller), signal.SIGTERM)
    _open_missing_streams()
    save_addresses()
    arguments = list(sys.argv[1:] if argv is None else argv)
    # Torch reads this when it is imported. Otherwise it prints pages of C++ stacks at each abort.
    os.environ.setdefault("TORCH_CPP_LOG_LEVEL", "ERROR")
    # Imports create a million objects and no garbage, and garbage collection takes a fifth of their
    # time. The zygote and the agent enable it again after their imports.
    gc.disable()
    try:
        what = "the import of torch, and the devices and files that the options name"
        reminder = Reminder(what, lambda line: write(f"resilient-run: {line}"))
        with contextlib.closing(reminder), zygote.without_threads():
            options = parse(arguments)
        check_cuda(with_torch=_has_our_torch(options.launch.kind == "command"))
    except BaseException as error:
        gc.enable()
        if isinstance(error, ConfigError):
            return _fail(error)
        raise
    from resilient_run.core.zygote import bootstrap

    started = zygote.start(options.launch)
    if isinstance(started, Handover):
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


def _run_agent(options: Options, zygote_pid: int, channel: socket.socket) -> int:
    from resilient_run.builtin.assembly import run_jobs
    from resilient_run.core.agent.host import AgentHost
    from resilient_run.core.workers.process import ZygoteChannel

    gc.freeze()  # a collection of all imported objects would delay a recovery by 0.1 s
    gc.enable()
    try:
        host = AgentHost(ZygoteChannel(zygote_pid, channel), options.launch.scratch)
        with contextlib.closing(host):
            result = run_jobs(options, host)
        return _say_farewell(options, result)
    except ConfigError as error:
        return _fail(error)
    except Exception:
        write(traceback.format_exc().rstrip())
        write("resilient-run: error: this is a bug in resilient-run. Please report the traceback")
        has_peers = options.rendezvous.has_peers  # they continue without this node
        return EXIT_CODES[Outcome.NODE_LOST if has_peers else Outcome.UNRECOVERABLE]


def _say_farewell(options: Options, result: AgentResult) -> int:
    """Tell the command that has started this agent how the job has ended. Return the exit code."""
    code, was_drained = result.code, result.end.by_command
    if options.farewell_path:
        from resilient_run.commands.adapt.link import Farewell

        end = Farewell.STOPPED if result.was_stopped else Farewell.ENDED
        farewell = end if result.has_seen_end else Farewell.NONE
        (Farewell.DRAINED if was_drained else farewell).write(options.farewell_path)
    if not _is_under_slurm():
        return code
    from resilient_run import slurm_step

    if result.has_seen_end:
        slurm_step.tell_machine_file(options.machine_file)
    if options.farewell_path:  # `resilient adapt` speaks to Slurm when its program has ended
        return code
    if result.has_seen_end:
        slurm_step.tell_end(code, was_stopped=result.was_stopped)
    return slurm_step.code_after_drain(code) if was_drained else code


def _is_under_slurm() -> bool:
    return any(name.startswith(("SLURM_", "RESILIENT_SRUN")) for name in os.environ)


def _fail(error: ConfigError) -> int:
    write(f"resilient-run: error: {one_line(str(error))}")  # a part may come from another node
    error_file = os.environ.get("TORCHELASTIC_ERROR_FILE", "")
    if error_file:
        write_error_file(error_file, str(error))
    return EXIT_CODES[error.outcome if isinstance(error, CannotBegin) else Outcome.MISCONFIGURED]


# ---------------------------------------------------------------- the parser


def make_parser(*, shows_all: bool = False) -> argparse.ArgumentParser:
    """Return the parser of torchrun with all options of the table. Its errors have one line."""
    from torch.distributed.run import get_args_parser

    from resilient_run.options import OPTIONS, help_text

    parser = get_args_parser()
    parser.add_argument("--help-all", action="help")
    patch(parser, "format_help", lambda _: lambda: help_text(shows_all))
    patch(parser, "error", lambda _: _one_line_error)
    # argparse refuses an ambiguous abbreviation even among the arguments of the script, such as
    # `train.py --checkpoint a.pt`. It accepts unknown options there, so treat it as one of these.
    unique = around(lambda matches, text: matches(text) if len(matches(text)) == 1 else [])
    patch(parser, "_get_option_tuples", unique)
    for option in OPTIONS:
        option.add_to(parser)
    return parser


def _one_line_error(message: str) -> NoReturn:
    raise ConfigError(f"{message} (resilient-run --help-all lists the options)")


def _refuse_unknown(name: str, known: Collection[str]) -> NoReturn:
    if name == "--arena":
        raise ConfigError("remove --arena: a killed rank returns to a memory checkpoint instead")
    matches = [option for option in known if option.startswith(name)]
    if matches:
        raise ConfigError(f"the option {name} is ambiguous: write {' or '.join(matches)}")
    close = difflib.get_close_matches(name, known, n=1, cutoff=0.65)
    hint = f"; did you mean {close[0]}?" if close else ""
    raise ConfigError(
        f"unknown option {name}{hint} (resilient-run --help-all lists the options; those of the "
        "script come after its name)"
    )


# ---------------------------------------------------------------- from arguments to options


def parse(arguments: Sequence[str]) -> Options:
    """Return the command line as `Options`, and set the variables that all workers inherit.

    Raises:
        ConfigError: the command line, the environment or the script has a mistake.
        SystemExit: the command line has --help or --help-all.
    """
    from resilient_run.options import MAX_RESTARTS_WITH_ARGUMENTS, help_text, read_values

    if arguments and arguments[0] in ("-h", "--help", "--help-all"):  # the parser imports torch
        print(help_text(shows_all="--help-all" in arguments), end="")
        sys.exit(0)
    check_torch()
    parser = make_parser(shows_all="--help-all" in arguments)
    parser.set_defaults(nnodes=os.environ.get("PET_NNODES"))  # None means that it is missing
    parser.set_defaults(max_restarts=os.environ.get("PET_MAX_RESTARTS"))
    args, unknown = parser.parse_known_args(_with_attached_value("--restart-args", arguments))
    if unknown:
        _refuse_unknown(unknown[0].partition("=")[0], parser._option_string_actions)
    if args.shutdown_timeout is None:
        args.shutdown_timeout = _default_grace_s()
    if args.max_restarts is None:
        args.max_restarts = MAX_RESTARTS_WITH_ARGUMENTS if args.restart_args else 0
    if args.adapt and args.restart_args:
        write("resilient-run: --adapt has no effect, because the script resumes by --restart-args")
        args.adapt = False
    has_nnodes = bool(args.nnodes)
    read_values(args)
    if _is_under_slurm():
        from resilient_run import slurm_step

        slurm_step.complete_options(args, os.environ, has_nnodes=has_nnodes)
        args.rack = args.rack or slurm_step.switch()
    number, _, args.farewell_path = os.environ.pop(JOB_VARIABLE, "").partition(" ")
    if number:
        from resilient_run.commands.adapt import jobs

        jobs.keep_apart(args, int(number))
    nccl_files.take_settings()
    options = _make_options(args)
    if options.num_slots > 1 and "OMP_NUM_THREADS" not in os.environ:
        os.environ["OMP_NUM_THREADS"] = "1"
        write(
            "resilient-run: OMP_NUM_THREADS is not set: it is 1 for each of the "
            f"{options.num_slots} workers, so that they do not overload the machine"
        )
    return options


def _with_attached_value(option: str, arguments: Sequence[str]) -> list[str]:
    """Join an option with its value, because argparse would take `--resume` for a further one."""
    words = list(arguments)
    if option in words[:-1]:
        place = words.index(option)
        words[place : place + 2] = [f"{option}={words[place + 1]}"]
    return words


def _make_options(args: argparse.Namespace) -> Options:
    from resilient_run.core import rendezvous_options
    from resilient_run.options import Options, job_spec

    # Removed, so that workers do not inherit it: scripts often log their whole environment.
    rendezvous = rendezvous_options.read(args, os.environ.pop(SECRET_VARIABLE, None))
    _check_kernel(rendezvous.has_peers)
    if "://" not in args.checkpoint_dir:
        _check_writable("--checkpoint-dir", args.checkpoint_dir, rendezvous.has_peers)
    if args.log_dir != os.devnull:
        _check_writable("--log-dir", args.log_dir, rendezvous.has_peers)
    hang_timeout_s = None if args.hang_timeout in ("auto", "off") else args.hang_timeout
    times = rendezvous_options.times(args, rendezvous)
    config = _make_config(args, times, hang_timeout_s)
    spec = job_spec(args) | rendezvous_options.job_settings(config)
    launch = _make_launch(args)
    _check_ranks(args, args.nproc_per_node * config.max_nodes)
    if "machines" in extensions.installed(extensions.LAUNCHER):
        from resilient_run.ext.machines import options as machine_options

        machine_options.complete(args)
    host, interface = _own_address(args, rendezvous.endpoints)
    held = names.NodeName(rendezvous.run_id) if rendezvous.has_peers else None
    # With c10d, the rendezvous itself may listen on --master-port.
    args.master_port = 0 if rendezvous.backend == "c10d" else args.master_port or 0
    if not args.log_line_prefix_template:
        args.log_line_prefix_template = os.environ.get("TORCHELASTIC_LOG_LINE_PREFIX_TEMPLATE", "")
    _read_services_and_faults(args)
    options = Options(
        **{one.name: getattr(args, one.name) for one in fields(Options) if one.name in args},
        launch=launch,
        config=config,
        num_slots=args.nproc_per_node,
        signals=_parse_signals(args.signals_to_handle),
        logs=_make_logs_specs(args),
        limits=Limits(
            hang_timeout_s=hang_timeout_s,
            first_step_timeout_s=args.first_step_timeout,
            is_off=args.hang_timeout == "off",
            link_retry_s=retry_s(os.environ) if config.max_nodes > 1 else 0.0,
        ),
        run_id=rendezvous.run_id,
        node=held.name if held is not None else socket.gethostname() or "localhost",
        held_name=held,
        host=host,
        ports=args.port_range,
        interface=interface,
        rendezvous=replace(rendezvous, spec=spec),
        program_runner=PROGRAM_RUNNER if args.adapt else "",
        may_use_cuda=_may_use_cuda(args),
        error_file=os.environ.get("TORCHELASTIC_ERROR_FILE", ""),
        is_requeued=os.environ.get("SLURM_RESTART_COUNT", "0") != "0",
    )
    return replace(options, launch=structs.replace(launch, own_modules=_own_modules(options)))


def _own_modules(options: Options) -> tuple[str, ...]:
    """Return the modules of the library that the zygote imports for each worker."""
    of_extensions = extensions.create(extensions.LAUNCHER, "preloaded_modules", options)
    # The library may lack an extension that the launcher has, because it requires a deleted one.
    named = (module for modules in of_extensions for module in modules)
    own_modules = tuple(
        module
        for module in named
        if not module.startswith(extensions.LIBRARY)
        or extensions.is_installed(module.split(".")[2])
    )
    if options.rendezvous.has_peers:
        own_modules += ("resilient.core.protocol.record_transfer",)
    return options.program_runner or "resilient.api.train", *own_modules


def _read_services_and_faults(args: argparse.Namespace) -> None:
    """Set `instances`, and divide `inject` into `injections` and `service_injections`."""
    args.instances = args.injections = args.service_injections = ()
    if args.service or args.service_gpus or args.service_port or args.service_probe:
        from resilient_run.ext.services import specs

        args.instances = specs.read(args, _count_gpus)
    for text in args.inject:
        from resilient.ext.inject.injections import parse

        if not (fault := parse(text)).service:
            args.injections += (text,)
        elif any(spec.service == fault.service and spec.command for spec in args.instances):
            step = fault.step or 0
            hit = specs.ServiceFault(text, fault.service, fault.kind, step, fault.times)
            args.service_injections += (hit,)
        else:
            raise ConfigError(f"--inject {text} needs --service {fault.service}=COMMAND")


def _may_use_cuda(args: argparse.Namespace) -> bool:
    import torch

    return may_see_gpus() and (torch.version.cuda is not None or not _has_our_torch(args.no_python))


def _has_our_torch(no_python: bool) -> bool:
    return not no_python and not os.environ.get("PYTHON_EXEC")


def _count_gpus() -> int:
    from resilient_run.options import count_devices

    with contextlib.suppress(ValueError):
        return count_devices("gpu")
    return 0


def _make_config(
    args: argparse.Namespace, times: dict[str, Any], hang_timeout_s: float | None
) -> Config:
    min_nodes, max_nodes = map(int, args.nnodes.split(":"))
    start_timeout_s = args.start_timeout
    if hang_timeout_s is not None:
        times = {**times, "last_source_timeout_s": hang_timeout_s}
        start_timeout_s = start_timeout_s or max(hang_timeout_s, START_S)
    writes_regularly = bool(args.checkpoint_dir) and args.checkpoint_every != 0
    needs_local_rank = any(
        zygote.LOCAL_RANK_MACRO in argument for argument in args.training_script_args
    )
    config = Config(
        min_world_size=args.min_world_size,
        num_spares=0 if needs_local_rank else args.spares,  # a spare has no local rank
        replace=args.replace == "yes",
        max_restarts=args.max_restarts,
        interrupt_timeout_s=args.interrupt_timeout,
        kill_timeout_s=args.kill_timeout,
        start_timeout_s=start_timeout_s,
        rendezvous_timeout_s=args.rendezvous_timeout,
        grace_s=args.shutdown_timeout or 0.001,  # as with torchrun, 0 kills the workers at once
        is_durable=bool(args.checkpoint_dir),
        makes_copies=args.memory_checkpoint_every != 0 or writes_regularly,
        last_write_timeout_s=args.last_write_timeout,
        outage_timeout_s=args.outage_timeout,
        time_between_faults_s=args.time_between_faults or 0.0,
        min_nodes=min_nodes,
        max_nodes=max_nodes,
        adapts_growth="grow_delay_s" not in times,
        extras=extras(*extensions.create(extensions.LAUNCHER, "config_extra", args)),
        **times,
    )
    config.check()
    return config


def _default_grace_s() -> float:
    text = os.environ.get("TORCH_ELASTIC_SHUTDOWN_TIMEOUT", str(DEFAULT_GRACE_S))
    if (seconds := seconds_in(text)) is None:
        raise ConfigError(
            f"TORCH_ELASTIC_SHUTDOWN_TIMEOUT={text}: must be a time such as {EXAMPLES}"
        )
    return seconds


def _check_ranks(args: argparse.Namespace, num_ranks: int) -> None:
    """Refuse options that need more ranks than the job can have."""
    if (args.min_world_size or 1) > num_ranks:
        raise ConfigError(
            f"--min-world-size {args.min_world_size} is more than the {num_ranks} ranks that "
            "--nproc-per-node and --nnodes give"
        )
    if args.inject:
        from resilient_run.ext.inject.options import check_faults

        check_faults(args.inject, num_ranks)


def _own_address(args: argparse.Namespace, endpoints: Sequence[str]) -> tuple[str, str]:
    """Return the address of this node and its network interface."""
    if endpoints:
        host = addresses.own_address(endpoints, args.local_addr)
        return host, addresses.interface_of(host)
    host = args.local_addr or LOOPBACK
    if host in (LOOPBACK, "localhost"):
        return host, "lo"
    return host, addresses.interface_of(host) if args.port_range else ""


def _make_launch(args: argparse.Namespace) -> zygote.Launch:
    target = os.path.expanduser(args.training_script)
    kind = "command" if args.no_python else "module" if args.module else "script"
    if kind == "command":
        if shutil.which(target) is None:
            raise ConfigError(f"there is no command {target!r} that can be executed")
    elif kind == "module":
        _find_module(target)
    elif not os.path.exists(target):
        raise ConfigError(f"there is no script {target!r} (in {os.getcwd()})")
    elif os.path.isfile(target) and not os.access(target, os.R_OK):
        raise ConfigError(f"the script {target!r} cannot be read")
    elif os.path.isdir(target) and not os.path.exists(os.path.join(target, "__main__.py")):
        raise ConfigError(f"{target!r} is a directory without a __main__.py: give a script")
    if args.adapt and imports_resilient(_find_module(target) if args.module else target):
        args.adapt = False
    mode = args.numa_binding
    method = "fork" if args.start_method == "forkserver" else args.start_method
    python = os.environ.get("PYTHON_EXEC")
    if python and kind != "command":
        method = "spawn"  # this process cannot fork another interpreter
    return zygote.Launch(
        kind=kind,
        target=target,
        arguments=tuple(args.training_script_args),
        start_method=method,
        python=python or sys.executable,
        preload=(*args.preload, *_storage_modules(args.checkpoint_dir)),
        cores=affinity.cores_by_local_rank(mode, args.nproc_per_node) if mode else (),
        scratch=scratch.new_path(),
        restart_arguments=args.restart_args or (),
    )


def _storage_modules(directory: str) -> list[str]:
    """Return the client of the storage, if the zygote may import it. Otherwise each new process
    would import it during a recovery."""
    return ["s3fs"] if directory.startswith("s3://") and importlib.util.find_spec("s3fs") else []


def _find_module(name: str) -> str:
    """Return the file that `python -m name` runs."""
    # The search imports the packages above the module, which the workers inherit.
    sources.provider().watch(name)
    sys.path.insert(0, os.getcwd())
    try:
        return str(find_main_spec(name).origin)
    except ImportError, ValueError, AttributeError:
        raise ConfigError(f"there is no module {name!r} that python -m could run") from None
    finally:
        sys.path.pop(0)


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


def _check_kernel(has_peers: bool) -> None:
    try:
        os.close(pidfd_open(os.getpid()))
    except OSError as error:
        raise CannotBegin(
            f"the system call pidfd_open has failed ({error.strerror}). resilient-run needs Linux "
            "5.3 or later, and a container or a sandbox must allow this call",
            Outcome.UNFIT if has_peers else Outcome.MISCONFIGURED,
        ) from None


def _check_writable(option: str, directory: str | None, has_peers: bool) -> None:
    """Check that the workers can create the directory and write to it."""
    if not directory:
        return
    place = os.path.abspath(directory)
    while not os.path.lexists(place):
        place = os.path.dirname(place)
    if not os.path.isdir(place):
        raise ConfigError(f"{option} {directory}: {place} is not a directory")
    if not os.access(place, os.W_OK | os.X_OK):  # perhaps only the mount of this node is broken
        outcome = Outcome.UNFIT if has_peers else Outcome.MISCONFIGURED
        raise CannotBegin(f"{option} {directory}: {place} cannot be written to", outcome)


def _make_logs_specs(args: argparse.Namespace) -> Any:
    from torch.distributed.elastic.multiprocessing import DefaultLogsSpecs

    try:
        return (args.logs_specs or DefaultLogsSpecs)(
            log_dir=args.log_dir,
            redirects=args.redirects,
            tee=args.tee,
            local_ranks_filter=args.local_ranks_filter,
        )
    except OSError as error:
        raise ConfigError(f"--log-dir {args.log_dir}: {error.strerror or error}") from None


if __name__ == "__main__":
    sys.exit(main())
