"""`resilient.launch`, which runs a function as a job on this node."""

import json
import linecache
import marshal
import os
import pickle
import subprocess
import sys
import tempfile
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from types import CodeType
from typing import Any

import cloudpickle

from resilient.errors import ConfigError, JobFailed
from resilient_run.commands.launch import by_value


def launch(function: Callable[..., Any], *args: Any, nproc: int | str = 1, **options: Any) -> Any:
    """Call `function(*args)` in each rank of a new job, and return the result of rank 0.

    The function is usually one with `@resilient.train`. It may come from a notebook, because it
    travels by cloudpickle, like its arguments and its result. Ctrl-C stops the job after the step
    in progress, as SIGTERM does. So does the end of the calling process.

    Args:
        nproc: the number of ranks on this node, as for `--nproc-per-node`.
        options: further options of `resilient-run`, such as `checkpoint_dir="runs/17"`. True gives
            an option without a value, and a list gives the option once for each item.

    Raises:
        Exception: the error of the function that has ended the job. Its cause is a `JobFailed`
            with the traceback of the rank.
        ConfigError: an option or the function has a mistake.
        JobFailed: the job has ended for another reason, or it was stopped.
    """
    return run_agent(function, args, {"nproc_per_node": nproc, **options}, {}).get()


@dataclass(frozen=True)
class AgentEnd:
    """The end of one `resilient-run`.

    Attributes:
        code: its exit code, or minus the signal that has killed it.
        results: the result of rank 0 if this rank has returned on this node. Otherwise it is empty.
        text: why the job has failed, with the traceback if there is one.
        error: the error that has ended the job, if a rank of this node has raised it.
    """

    code: int
    results: tuple[Any, ...] = ()
    text: str = ""
    error: Exception | None = None

    def get(self) -> Any:
        """Return the result, or None if another node has it. Raise the errors of `launch`."""
        if self.code == 0:
            return self.results[0] if self.results else None
        reason = self.text or "its last lines say why"
        failure = JobFailed(f"resilient-run has ended with code {self.code}: {reason}", self.code)
        if self.error is not None:
            raise self.error from failure
        if self.code == 2:  # the user needs only the message, and not the traceback
            raise ConfigError(reason.rpartition(f"{ConfigError.__name__}: ")[2])
        raise failure


def run_agent(
    function: Callable[..., Any],
    args: tuple[Any, ...],
    options: Mapping[str, Any],
    variables: Mapping[str, str],
) -> AgentEnd:
    """Run `resilient-run` to its end, with these further variables in its environment."""
    if "TORCHELASTIC_RUN_ID" in os.environ:
        raise ConfigError(
            "a rank of a job cannot launch another job: start the script with plain python, and "
            'call resilient.launch below `if __name__ == "__main__":`'
        )
    with tempfile.TemporaryDirectory(prefix="resilient-call-") as name:
        directory = Path(name)
        with (directory / "call").open("wb") as file:
            _PicklerWithPlaces(file).dump((function, args))
        path = os.pathsep.join(map(str, sys.path))
        environment = {**os.environ, **variables, "PYTHONPATH": path}
        environment |= {"RESILIENT_CALL": name, "RESILIENT_CALLER": str(os.getpid())}
        environment["TORCHELASTIC_ERROR_FILE"] = str(directory / "failure")
        command = [sys.executable, "-m", "resilient_run", *_arguments(options), "-m", __package__]
        # In the session of the caller, the agent would get each Ctrl-C twice, and stop at once.
        agent = subprocess.Popen(
            command, env=environment, stdin=subprocess.DEVNULL, start_new_session=True
        )
        _wait_ended(agent)
        return _read_end(directory, agent.returncode)


class _PicklerWithPlaces(cloudpickle.Pickler):
    """Keeps the file name of each function, which cloudpickle drops, and the text of each cell of a
    notebook. Tracebacks and the checks of a script need them."""

    def reducer_override(self, value: Any) -> Any:
        if isinstance(value, CodeType):
            path = value.co_filename
            lines = [] if os.path.exists(path) else linecache.getlines(path)
            return by_value.load_code, (marshal.dumps(value), lines)
        return super().reducer_override(value)


def _arguments(options: Mapping[str, Any]) -> list[str]:
    return [
        f"--{name.replace('_', '-')}{'' if value is True else f'={value}'}"
        for name, values in options.items()
        for value in (values if isinstance(values, (list, tuple)) else [values])
        if value is not None and value is not False
    ]


def _wait_ended(agent: subprocess.Popen[bytes]) -> None:
    """Wait for the agent. Pass each interruption on as SIGTERM, and raise it in the end."""
    try:
        while agent.returncode is None:
            # Ray cancels a task without a signal, which would not end a wait without a timeout.
            with suppress(subprocess.TimeoutExpired):
                agent.wait(60)
    except BaseException:
        agent.terminate()
        _wait_ended(agent)
        raise


def _read_end(directory: Path, code: int) -> AgentEnd:
    """Read the result, or the error file of the agent, which names the first failure."""
    result, failure = directory / "result", directory / "failure"
    if code == 0 and result.exists():
        return AgentEnd(code, (pickle.loads(result.read_bytes()),))
    text, error = "", None
    with suppress(Exception):  # a killed agent leaves no file, and not every error can be loaded
        details = json.loads(failure.read_text())["message"]["extraInfo"]
        text = details["py_callstack"].rstrip()
        error = pickle.loads((directory / f"error-{details['pid']}").read_bytes())
    return AgentEnd(code, (), text, error)
