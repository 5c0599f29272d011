"""The command `resilient check train.py [arguments]`: its runs, its table and its advice.

All runs are compared with a run under `resilient-run` without a fault. On the same number of ranks,
the bits must be equal. On fewer ranks, dropout and BatchNorm rightly give other gradients, which
would hide a mistake of the script. So this comparison uses two runs without them.
"""

import argparse
import os
import re
import signal
import subprocess
import sys
import tempfile
import textwrap
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from subprocess import DEVNULL

import msgspec

from resilient.core.stderr import printable
from resilient.errors import ConfigError
from resilient.ext.inject.check_records import Recording, Role, TrialRun, read_recording
from resilient.ext.inject.messages import CHECK_VARIABLE
from resilient_run.commands.adapt.launchers import launcher_of
from resilient_run.commands.check import forks
from resilient_run.commands.check.compare import (
    OF_THE_MODEL,
    Demand,
    Gap,
    first_gap,
    gaps,
    noise_of,
    samples_of,
)
from resilient_run.core.hash_seed import with_hash_seed
from resilient_run.ext.services.specs import is_list
from resilient_run.values import positive_time_s

MIN_STEPS = 4
SHOWN_LINES = 12
SERVICE_OPTIONS = ("--service", "--service-gpus", "--service-port", "--service-probe")

ADVICE = {
    "plain": "Without any fault, the script must train as it does with plain torch. If it does not "
    "read the environment of its launcher, this is a bug in resilient. Please report it.",
    "kill": "After a fault, the train function runs again, and only the objects in job.protect() "
    "continue. Protect each variable, generator or object that this value depends on, for example "
    "in a resilient.State. Change the model only before job.protect(), or in the loop. If the "
    "loop calls job.commit(), this must be the last line of the step that changes such a value.",
    "kill, samples": "The samples do not continue where they were. Read them from a protected "
    "job.loader(), without reading ahead, and count its batches from loader.num_done. Or protect "
    "the position and the generator of your own loader.",
    "hidden": "This value is inside a protected object, but does not come back. If the object has "
    "state_dict(), let it return the value, and let load_state_dict() set it. In a module, use "
    "register_buffer(), and in an optimizer, its state or param_groups. Give any other class these "
    'two methods. If the value need not come back, put "cache" into its name.',
    "stop": "After a stop, every process is new, and only the objects in job.protect() continue. "
    "So the steps must not depend on the time or the step at which the job was started, on "
    "job.generation, or on a file that the first start has written. Remove the script's own code "
    "for resuming, and keep such values in a protected resilient.State.",
    "stop, failure": "The second start finds the files of the first one. So create directories "
    "with exist_ok=True, and remove the script's own code for resuming. The directory in TMPDIR "
    "needs room for the checkpoints.",
    "service": "A service has its first weights after a restart. Give all requests to it with "
    "order() of job.service(), and let each answer depend only on the version and the arguments.",
    "fewer": "The loss depends on how a batch is divided among the ranks. It must be a mean over "
    "the samples of the local batch, without the world size and without samples of other ranks. "
    "If it needs a collective, pass equal_batches=True to job.loader().",
    "fewer, rate": "The global batch keeps its size on fewer ranks. So compute rates and schedules "
    "from job.first_world_size, and not from the current number of ranks or batches.",
    "fewer, failure": "On fewer ranks, the local batches grow, and may differ in size. "
    "max_batch_size= of job.loader() limits them, and equal_batches=True makes them equal.",
    "fewer, samples": "The global batch changes with the number of ranks. Let job.loader() divide "
    "the data, and do not let the dataset or collate_fn depend on the rank or the batch size.",
}
NOT_ON_FEWER = (
    "You can also keep the number of ranks fixed: pass --fixed-size here, and neither --nnodes "
    "MIN:MAX, --replace no nor --min-world-size to resilient-run."
)


def add_commands(commands: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    parser = commands.add_parser(
        "check",
        usage="resilient check [OPTIONS] (SCRIPT [ARGUMENTS] | -- COMMAND)",
        help="test whether a script trains the same model with plain torch and with faults",
        description="Run the first steps of a script with plain torch, without a fault, with "
        "killed ranks, with a stop and a new start, and on fewer ranks. Compare each step of these "
        "runs. After --, give the command of a program, as for `resilient adapt`.",
        epilog="Exit code: 0 if all runs match, 1 if a run differs or fails, 2 if the script does "
        "not train even without a fault.",
    )
    add = parser.add_argument
    add("--nproc-per-node", type=int, metavar="N", help="ranks (default: 3, or those of COMMAND)")
    add("--steps", type=int, default=40, metavar="N", help="steps of each run (default: 40)")
    add("--fixed-size", action="store_true", help="leave out the run on fewer ranks")
    add("--paths", action="store_true", help="run once, and list what a fault does to each value")
    add("--timeout", type=positive_time_s, default="15m", metavar="TIME", help="of a run (15m)")
    add("--adapt", action="store_true", help="run SCRIPT as with resilient-run --adapt")
    for name in (*SERVICE_OPTIONS, "--service-timeout"):
        metavar = "NAME=VALUE" if name in SERVICE_OPTIONS else "TIME"
        add(
            name, action="append", dest="of_services", default=[], type=f"{name}={{}}".format,
            metavar=metavar, help="as for resilient-run",
        )  # fmt: skip
    add("-m", "--module", action="store_true", help="SCRIPT is a module, as with python -m")
    add("script", type=os.path.expanduser, metavar="SCRIPT", help="a script with @resilient.train")
    add("arguments", nargs=argparse.REMAINDER, help="the arguments of the script")
    parser.set_defaults(command=_check)


def _check(options: argparse.Namespace) -> int:
    options.program = _command_in(options)
    if options.nproc_per_node is None and not options.program:
        options.nproc_per_node = 3
    is_alone = options.nproc_per_node is not None and options.nproc_per_node < 2
    if is_alone or options.steps < MIN_STEPS:
        raise ConfigError(f"a check needs at least 2 ranks and {MIN_STEPS} steps")
    if not options.program and not options.module and not os.path.isfile(options.script):
        raise ConfigError(f"the script {options.script!r} does not exist")
    before = signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the run ends, too
    try:
        return Checkup(options).list_paths() if options.paths else Checkup(options).run()
    finally:
        forks.close()
        signal.signal(signal.SIGTERM, before)


def _command_in(options: argparse.Namespace) -> list[str]:
    """Return the words after `--`, unless these belong to a script."""
    words: list[str] = options.words
    command = words[words.index("--") + 1 :] if "--" in words else []
    # Some releases of argparse drop a `--` among the arguments.
    parsed = [word for word in (options.script, *options.arguments) if word != "--"]
    given = [word for word in command if word != "--"]
    return command if parsed == [*map(os.path.expanduser, given[:1]), *given[1:]] else []


class RunFailed(Exception):
    """A run has not trained to its end. The message has the last lines of its output."""


class Checkup:
    """The runs of one check."""

    def __init__(self, options: argparse.Namespace) -> None:
        self._options, self._num_ranks = options, options.nproc_per_node
        self._trial = TrialRun(options.steps)
        self._demand = Demand()
        self._notes: list[str] = []
        self._is_safe = True
        self._has_kept_size = False  # in the run that was to lose a rank

    def run(self) -> int:
        """Print the table and the advice, and return the exit code."""
        print(f"{self._options.script} on {self._num_ranks or 'its'} ranks\n", flush=True)
        try:
            reference = self._repeat()
        except RunFailed as error:
            print(error)
            raise ConfigError(
                "the run without a fault has failed: correct what is named above"
            ) from None
        self._num_ranks = len(reference.steps[0])
        self._with_plain_torch(reference)
        steps = [min(record.step for record in ranks.values()) for ranks in reference.steps]
        # The distance of the kills is odd, so that they seldom both hit the beginning of an epoch.
        first = len(steps) // 3
        for rank, step in ((0, steps[first]), (self._num_ranks - 1, steps[first + (first | 1)])):
            kill = f"--inject=kill:rank={rank},step={step}"
            title = f"rank {rank} killed at step {step}"
            self._compare(title, "kill", reference, self._demand, self._trial, kill)
        for name in self._started_services():
            kill = f"--inject=kill:service={name},step={steps[first]}"
            title = f"service {name} killed at step {steps[first]}"
            self._compare(title, "service", reference, self._demand, self._trial, kill)
        stop_step = steps[len(steps) // 2 | 1]  # odd, and so seldom the beginning of an epoch
        stopped = msgspec.structs.replace(self._trial, stop_step=stop_step)
        self._compare("stopped, and started again", "stop", reference, self._demand, stopped)
        if not self._why_fixed(reference):
            self._on_fewer_ranks(reference, steps[len(steps) // 2])
        self._print_notes()
        verdict = "All runs match." if self._is_safe else "The script is not safe yet."
        print(f"\n{verdict} The check has not run:")
        for what in self._not_run(reference, stop_step):
            print(f"* {what}")
        return 0 if self._is_safe else 1

    def list_paths(self) -> int:
        """Run the script once, print the fate of each path on rank 0, and return the exit code."""
        print(f"{self._options.script} on rank 0 of {self._num_ranks or 'its ranks'}\n", flush=True)
        try:
            run = self._launch(msgspec.structs.replace(self._trial, lists_paths=True))
        except RunFailed as error:
            print(error)
            raise ConfigError("the run has failed: correct what is named above") from None
        if not run.paths:
            raise ConfigError("the script has made no step in a function with @resilient.train")
        # The layers of a model share their rows.
        rows = {(re.sub(r"(?<=\.)\d+(?=\.|$)", "*", path), *rest) for path, *rest in run.paths}
        width = max(len(row[0]) for row in rows)
        for path, fate, reason in [("path", "fate", "reason"), *sorted(rows)]:
            print(printable(f"{path:{width}}  {fate:16}{reason}"))
        print(f"\nThis is true after {len(run.steps)} steps. A fault resets what is not protected.")
        self._print_notes()
        return 0

    def _started_services(self) -> list[str]:
        """Return the names of the services that have a command."""
        given = [word.split("=", 2) for word in self._options.of_services]
        pairs = [parts[1:] for parts in given if parts[0] == "--service"]
        return sorted({name for name, text in pairs if not is_list(text)})

    def _print_notes(self) -> None:
        for note in dict.fromkeys(self._notes):
            print("\n" + printable(note if "\n" in note else textwrap.fill(note, 100)))

    def _not_run(self, reference: Recording, stop_step: int) -> Iterator[str]:
        """Yield what a real job may do, and no run of this check has done."""
        if reference.is_cut:
            last = min(record.step for record in reference.steps[-1].values())
            yield f"the train function after step {last} (--steps), with the code after its loop"
        yield "the code after the call of the train function"
        yield f"a stop by a signal, or at another step than {stop_step}"
        yield "a new start with changed settings, data or code"
        size = self._num_ranks
        if why := self._why_fixed(reference):
            yield f"fewer ranks ({why}), more than {size} ranks, or several nodes"
        else:
            yield f"other world sizes than {size} and {size - 1}, or several nodes"

    def _why_fixed(self, reference: Recording) -> str:
        """Say why no run has fewer ranks, or return ""."""
        options = self._options
        if options.fixed_size:
            return "--fixed-size"
        is_fixed = options.adapt or options.program or reference.headings[0].is_fixed
        return "the job keeps its size" if is_fixed or self._has_kept_size else ""

    def _repeat(self) -> Recording:
        """Run the script twice without a fault, measure its noise, and return the first run."""
        reference = self._launch(self._trial)
        if len(reference.steps) < MIN_STEPS:
            raise ConfigError(
                f"a check needs {MIN_STEPS} steps of a protected optimizer in a function with "
                "@resilient.train, or of a known trainer, "
                f"but the script has made {len(reference.steps)}"
            )
        if not self._trial.is_seeded:
            _print_row("without a fault", f"{len(reference.steps)} steps")
        forks.close()
        again = self._launch(self._trial)
        noise = noise_of(reference, again)
        title = "twice with a seed" if self._trial.is_seeded else "a second time"
        gap = next(gaps(reference, again, Demand(OF_THE_MODEL)), None)
        if gap is None:
            _print_row(title, "bitwise identical")
            self._demand = Demand(noise=dict.fromkeys(noise, float("inf")))
            if noise:  # such as measured times
                self._notes.append(f"Not compared, because they never repeat: {', '.join(noise)}.")
            return reference
        _print_row(title, f"does not repeat itself {_describe(gap, reference, again)}")
        if not self._trial.is_seeded:
            self._trial = msgspec.structs.replace(self._trial, is_seeded=True)
            self._notes.append(
                "The script seems to lack a seed, so the check has given all runs the same one."
            )
            return self._repeat()
        self._demand = Demand(allows_rounding=True, noise=noise)
        self._notes.append(
            "The runs are compared within their noise, which can hide a mistake. For a sharper "
            "check, seed all generators, and call torch.use_deterministic_algorithms(True)."
        )
        return reference

    def _with_plain_torch(self, reference: Recording) -> None:
        title, heading = "plain torch under torchrun", reference.headings[0]
        if feature := heading.not_plain or "--service" * bool(self._options.of_services):
            _print_row(title, f"does not apply to {feature}")
            return
        # More than two gradients can be added in different orders.
        allows_rounding = self._demand.allows_rounding or self._num_ranks > 2
        demand = replace(self._demand, allows_rounding=allows_rounding, is_like=False)
        demand = replace(demand, roles=demand.roles - {Role.HIDDEN})  # nothing is restored here
        if heading.has_random_data and heading.has_seeded_workers:
            demand = replace(demand, roles=frozenset({Role.RATE}))
            self._notes.append(
                "The data workers of plain torch draw other random numbers. To compare the "
                "parameters of this run, too, check the script with num_workers=0."
            )
        trial = msgspec.structs.replace(self._trial, is_plain=True, num_steps=len(reference.steps))
        self._compare(title, "plain", reference, demand, trial)

    def _on_fewer_ranks(self, reference: Recording, step: int) -> None:
        title = f"one rank fewer from step {step}"
        heading, trial = reference.headings[0], self._trial
        roles = OF_THE_MODEL | {Role.ARRAY}
        demand = replace(self._demand, roles=roles, is_like=False, by_rank=False)
        if not heading.is_exact:
            demand = replace(demand, allows_rounding=True)
            if heading.has_batch_norm or _is_random(reference):
                trial = msgspec.structs.replace(trial, is_simplified=True)
                self._notes.append(
                    "On fewer ranks, dropout and BatchNorm rightly give other numbers. So the last "
                    "row compares two runs without them."
                )
                try:
                    reference = self._launch(trial)
                except RunFailed as error:
                    self._refute(title, "FAILS without dropout and BatchNorm", str(error))
                    return
            if heading.has_random_data or _is_random(reference):
                demand = replace(demand, roles=frozenset({Role.RATE}))
                self._notes.append(
                    "The script draws random numbers, such as augmentations, which rightly differ "
                    "on fewer ranks. To compare the parameters there, too, check it without them."
                )
        kill = f"--inject=kill:rank={self._num_ranks - 1},step={step}"
        self._compare(title, "fewer", reference, demand, trial, kill, "--replace=no")

    def _compare(
        self,
        title: str,
        kind: str,
        reference: Recording,
        demand: Demand,
        trial: TrialRun,
        *fault: str,
    ) -> None:
        """Make one run, and print its row.

        Args:
            kind: a key of `ADVICE`.
            fault: the options of `resilient-run` that cause the fault.
        """
        must_shrink = kind == "fewer"
        if {ADVICE["kill"], ADVICE["kill, samples"]} & set(self._notes):
            kind = "kill"  # what does not even survive a kill is the likely cause later, too
        otherwise = [NOT_ON_FEWER] if kind == "fewer" else []
        try:
            run = self._launch(trial, *fault)
        except RunFailed as error:
            advice = ADVICE.get(f"{kind}, failure", "")
            self._refute(title, "FAILS", f"{title}:\n{error}", advice, *otherwise)
            return
        if must_shrink and run.steps and len(run.steps[-1]) == self._num_ranks:
            self._has_kept_size = True
            _print_row(title, "does not apply, because the job keeps its size")
            return
        gap, distance = first_gap(reference, run, demand)
        has_parameters = Role.PARAMETER in demand.roles
        if gap is not None:
            cause = "rate" if gap.role in (Role.RATE, Role.ARRAY) else ""
            cause = cause or ("samples" if _has_other_samples(gap, reference, run) else "")
            advice = ADVICE.get(f"{kind}, {cause}", ADVICE[kind])
            advice = ADVICE["hidden"] if gap.role is Role.HIDDEN else advice
            self._refute(title, f"DIFFERS {_describe(gap, reference, run)}", advice, *otherwise)
        elif len(run.steps) != len(reference.steps):
            result = f"DIFFERS: {len(run.steps)} steps instead of {len(reference.steps)}"
            self._refute(title, result, ADVICE.get(f"{kind}, samples", ADVICE[kind]), *otherwise)
        elif not has_parameters and (change := _change_of_size(reference, run)):
            self._refute(title, f"DIFFERS: {change}", ADVICE["fewer, samples"], *otherwise)
        elif not has_parameters:
            _print_row(title, "equal rates and batch sizes")
        elif distance:
            within = "the noise" if self._demand.allows_rounding else "rounding"
            _print_row(title, f"equal within {within} ({_size_of(distance)})")
        else:
            _print_row(title, "bitwise identical")

    def _refute(self, title: str, result: str, *advice: str) -> None:
        _print_row(title, result)
        self._is_safe = False
        self._notes += filter(None, advice)

    def _launch(self, trial: TrialRun, *fault: str) -> Recording:
        """Run the script to the end of the trial, and return its records.

        A trial with a stop has two starts, which share their working directory and checkpoints.

        Raises:
            RunFailed: the run has failed, or it had other faults than the one that was asked for.
        """
        with tempfile.TemporaryDirectory(prefix="resilient-check-") as name:
            scratch = Path(name)
            directory = _mirror(Path.cwd(), scratch / "files")
            starts, arguments = {scratch / "first": trial}, list(fault)
            if trial.stop_step is not None:
                # The second start must find the seed in the checkpoint.
                again = msgspec.structs.replace(trial, stop_step=None, is_seeded=False)
                starts[scratch / "second"] = again
                arguments.append(f"--checkpoint-dir={scratch / 'checkpoints'}")
            for place, settings in starts.items():
                lines = self._start(settings, arguments, directory, place)
                if settings.stop_step is not None:
                    forks.close()
            recording = read_recording(*starts)
        num_faults = len(recording.headings) - len(starts)
        hits_service = any(":service=" in option for option in fault)  # no rank may notice this
        if hits_service and any("did not happen" in line for line in lines):
            raise RunFailed(_last_lines(lines, "The service was never ready."))
        if recording.steps and num_faults != (bool(fault) and not hits_service):
            raise RunFailed(_last_lines(lines, f"The run had {num_faults} faults."))
        if trial.stop_step is None:
            if not fault and not trial.is_plain:  # the warnings of the first steps
                self._notes += [line for line in lines if line.startswith("resilient: ")]
        elif recording.headings[-1].step < trial.stop_step:  # its steps would match nevertheless
            problem = f"The second start has continued from step {recording.headings[-1].step}."
            raise RunFailed(_last_lines(lines, problem))
        return recording

    def _start(self, trial: TrialRun, more: list[str], directory: Path, place: Path) -> list[str]:
        """Run a launcher once, and return the lines of its output.

        Args:
            more: further options of the launcher.
            directory: the working directory.
            place: a new directory for the records and the logs.

        Raises:
            RunFailed: the exit code is wrong.
        """
        options, logs, output = self._options, place / "logs", place / "output"
        place.mkdir()
        # The variables PET_* are options of the launcher, and may name the real checkpoints.
        environment = {k: v for k, v in os.environ.items() if not k.startswith("PET_")}
        trial = msgspec.structs.replace(trial, directory=str(place))
        environment[CHECK_VARIABLE] = msgspec.json.encode(trial).decode()
        launch = ["--standalone", f"--log-dir={logs}", *options.of_services, *more]
        if options.nproc_per_node is not None:
            launch.append(f"--nproc-per-node={options.nproc_per_node}")
        if trial.stop_step is not None:  # the disk may be slow, and no scheduler is waiting
            launch.append(f"--shutdown-timeout={min(options.timeout, 1e6):.0f}")
        module, *arguments = self._command_line(launch, is_plain=trial.is_plain)
        code = execute(module, arguments, environment, directory, output, options.timeout)
        lines = output.read_text(errors="replace").splitlines()
        lines = [line for line in lines if str(logs) not in line]  # they are removed with the run
        wanted = 0 if trial.stop_step is None else os.EX_TEMPFAIL
        if code == wanted:
            return lines
        problem = f"The exit code was {code}{f' instead of {wanted}' if wanted else ''}."
        if code is None:
            problem = "The run was stopped after --timeout. Has the script @resilient.train?"
        raise RunFailed(_last_lines(lines, problem))

    def _command_line(self, launch: list[str], *, is_plain: bool) -> list[str]:
        """Return a module and its arguments, which run the script with these options."""
        options = self._options
        if options.program:
            return ["resilient_run.commands.tools", "adapt", *launch, "--", *options.program]
        target = options.script if options.module else os.path.abspath(options.script)
        script = [*["-m"] * options.module, target, *options.arguments]
        return launcher_of(launch, script, adapts=options.adapt, is_plain=is_plain)


def _last_lines(lines: list[str], problem: str) -> str:
    return printable("\n".join(f"  {line}" for line in (*lines[-SHOWN_LINES:], problem)))


def execute(
    module: str,
    arguments: list[str],
    environment: dict[str, str],
    directory: Path,
    output: Path,
    timeout_s: float,
) -> int | None:
    """Run a launcher, and return its exit code. Return None if it has not ended in time."""
    environment = with_hash_seed(environment)  # the run under torchrun needs the same one
    if module == "resilient_run":
        variables = {os.fsencode(name): os.fsencode(text) for name, text in environment.items()}
        words = list(map(os.fsencode, arguments))
        return forks.run(
            forks.RunRequest(words, variables, bytes(directory), bytes(output)), timeout_s
        )
    command = [sys.executable, "-m", module, *arguments]
    with output.open("w") as file:
        process = subprocess.Popen(
            command, env=environment, cwd=directory, stdin=DEVNULL, stdout=file, stderr=file
        )
    try:
        return process.wait(timeout_s)
    except subprocess.TimeoutExpired:
        return None
    finally:
        process.terminate()
        process.wait()


def _mirror(directory: Path, root: Path) -> Path:
    """Return a new working directory, with links to the entries of `directory` and its parents.

    The script finds its files there. But what it creates is removed with the run, so that no later
    run continues from it.
    """
    for real in (directory, *directory.parents):
        place = root / real.relative_to(real.anchor)
        place.mkdir(parents=True, exist_ok=True)
        if not os.access(real, os.R_OK):
            continue
        for name in os.listdir(real):
            if not os.path.lexists(place / name):
                (place / name).symlink_to(real / name)
    return root / directory.relative_to(directory.anchor)


def _is_random(run: Recording) -> bool:
    """Return whether most steps draw random numbers. A loader draws one in each epoch."""
    return 2 * sum(ranks[min(ranks)].is_random for ranks in run.steps) > len(run.steps)


def _change_of_size(reference: Recording, run: Recording) -> str:
    """Describe how the last global batch differs in size, if the script draws its own batches."""
    wanted, found = (samples_of(recording.steps[-1].values())[0] for recording in (reference, run))
    if reference.headings[0].has_loader or wanted == found:
        return ""
    return f"a step has {found} samples instead of {wanted}"


def _has_other_samples(gap: Gap, reference: Recording, run: Recording) -> bool:
    """Return whether the model had other inputs: on this rank, or else in the global batch."""
    steps = [recording.steps[gap.index_of_step] for recording in (reference, run)]
    is_same_size = steps[0].keys() == steps[1].keys()
    wanted, found = (
        samples_of([by_rank[gap.rank]] if is_same_size else by_rank.values()) for by_rank in steps
    )
    return wanted != found and bool(wanted[0] and found[0])


def _describe(gap: Gap, reference: Recording, run: Recording) -> str:
    step = min(record.step for record in reference.steps[gap.index_of_step].values())
    what = f"{gap.name}, by {_size_of(gap.distance)}"
    if len(gap.wanted) == len(gap.found) == 1:
        what = f"{gap.name} is {gap.found[0]:.9g} instead of {gap.wanted[0]:.9g}"
    if gap.role is not Role.RATE and _has_other_samples(gap, reference, run):
        what = f"the samples, and {what}"
    return f"at step {step}{f' on rank {gap.rank}' if gap.rank else ''}: {what}"


def _size_of(distance: float) -> str:
    return f"{distance:.0e}" if distance > sys.float_info.min else "a few bits"


def _print_row(title: str, result: str) -> None:
    print(printable(f"{title:29} {result}"), flush=True)
