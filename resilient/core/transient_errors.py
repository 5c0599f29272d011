"""Recognizes the errors of a storage or of a connection, which time may cure.

Libraries wrap such an error in their own, so the search follows the chain of causes. It looks at
classes, error numbers and HTTP statuses. The chain of another process, such as a data worker,
arrives only as a printed traceback. The same three facts are then read from its lines.

The answer only decides for how long the job tries again. It never decides what is restored.
"""

import errno
import re
import sys
import traceback
from collections.abc import Iterator
from itertools import islice, pairwise
from typing import NamedTuple

MAX_CHARS, MAX_LINKS = 300, 100

_NUMBERS = {
    *(errno.EIO, errno.EREMOTEIO, errno.ESTALE, errno.ENOLINK, errno.ECOMM),
    *(errno.ENOSPC, errno.EDQUOT, errno.ENOTCONN, errno.ESHUTDOWN),
    *(errno.ENETDOWN, errno.ENETUNREACH, errno.ENETRESET, errno.EHOSTDOWN, errno.EHOSTUNREACH),
}
_STATUSES = {408, 429, 500, 502, 503, 504}

# A class is named by its top package, because libraries move their classes between modules.
_TRANSIENT = {
    *("builtins.ConnectionError", "builtins.TimeoutError", "socket.gaierror", "ssl.SSLEOFError"),
    *("http.IncompleteRead", "urllib.ContentTooShortError", "fsspec.FSTimeoutError"),
    *("urllib3.TimeoutError", "urllib3.ProtocolError"),
    *("requests.ConnectionError", "requests.Timeout", "requests.RetryError"),
    *("httpx.NetworkError", "httpx.TimeoutException", "httpx.RemoteProtocolError"),
    *("aiohttp.ClientConnectionError", "aiohttp.ClientPayloadError"),
    *("botocore.ConnectionError", "botocore.HTTPClientError", "botocore.IncompleteReadError"),
    *("azure.ServiceRequestError", "azure.ServiceResponseError"),
}
_WITH_STATUS = {
    *("urllib.HTTPError", "requests.HTTPError", "httpx.HTTPStatusError", "botocore.ClientError"),
    *("aiohttp.ClientResponseError", "huggingface_hub.HfHubHTTPError", "gcsfs.HttpError"),
    "azure.HttpResponseError",
}
_FINAL = {"ssl.SSLCertVerificationError", "resilient.ConfigError", "resilient.DataWorkerDied"}
"""No time cures an error that has one of these classes in its chain."""
_WRAPPERS = (Exception, RuntimeError, OSError)

_TRACEBACK = "Traceback (most recent call last):"
_PRINTED = re.compile(r"^([A-Za-z_][\w.<>]*)(?:: (.*))?$", re.MULTILINE)


class _Link(NamedTuple):
    """An error in a chain. `number` is its errno, or its HTTP status."""

    kind: type
    message: str
    number: object


def transient_cause_of(error: BaseException) -> str:
    """Return the error of a storage or a connection that has caused this one, as a line, or ""."""
    try:
        return _cause_in(_links(error))
    except Exception:  # a method of the script's exception has failed
        return ""


def transient_cause_in_traceback(text: str) -> str:
    """Return the same as `transient_cause_of` for a printed traceback."""
    return _cause_in(_printed_links(text))


def _cause_in(chain: Iterator[_Link]) -> str:
    links = list(islice(chain, MAX_LINKS))
    found = next(filter(_is_transient, links), None)
    if found is None or any(_names(link.kind) & _FINAL for link in links):
        return ""
    line = " ".join(f"{found.kind.__name__}: {found.message}".split()).removesuffix(":")
    return line[:MAX_CHARS].encode("utf-8", "backslashreplace").decode()


def _is_transient(link: _Link) -> bool:
    names = _names(link.kind)
    if names & _WITH_STATUS:
        return link.number in _STATUSES or "azure.IncompleteReadError" in names
    if issubclass(link.kind, OSError) and link.number in _NUMBERS:
        return True
    # A bare broken pipe usually leads to a process of the script that has ended.
    return bool(names & _TRANSIENT) and link.kind is not BrokenPipeError


def _names(kind: type) -> set[str]:
    return {f"{base.__module__.partition('.')[0]}.{base.__name__}" for base in kind.__mro__}


def _may_wrap(kind: type) -> bool:
    """Return whether an error of this class stands for the one in whose handler it was raised. A
    KeyError or a wrong path in a handler is a bug of its own."""
    return kind.__module__ != "builtins" or kind in _WRAPPERS


def _links(outermost: BaseException) -> Iterator[_Link]:
    for error in wrapped_errors(outermost):
        if _TRACEBACK in (message := str(error)):
            yield from _printed_links(message)
        yield _Link(
            Exception if _is_between_processes(error) else type(error), message, _number(error)
        )


def wrapped_errors(error: BaseException) -> Iterator[BaseException]:
    """Yield the error and those for which it stands, from the outside in."""
    pending, seen = [error], set()
    while pending:
        if id(error := pending.pop()) in seen:
            continue
        seen.add(id(error))
        yield error
        cause = error.__cause__ or (error.__context__ if _may_wrap(type(error)) else None)
        # An exception group has several causes, and so has the error of a distributed checkpoint.
        causes = [cause, *getattr(error, "exceptions", ())]
        if "torch.CheckpointException" in _names(type(error)):
            causes += [failure for failure, _ in error.failures.values()]  # type: ignore[attr-defined]
        pending += [cause for cause in causes if isinstance(cause, BaseException)]


def _is_between_processes(error: BaseException) -> bool:
    """Return whether a connection to a child process has failed, for example to a data worker."""
    frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__)]
    return bool(frames) and frames[-1].f_globals.get("__name__") == "multiprocessing.connection"


def _number(error: BaseException) -> object:
    if not _names(type(error)) & _WITH_STATUS:
        return getattr(error, "errno", None)
    response = getattr(error, "response", None)
    if isinstance(response, dict):
        return response.get("ResponseMetadata", {}).get("HTTPStatusCode")
    status = getattr(response, "status_code", None) or getattr(error, "status", None)
    return status or getattr(error, "code", None)


def _printed_links(text: str) -> Iterator[_Link]:
    """Yield the errors of a printed traceback, from the outside in."""
    blocks = text.split(_TRACEBACK)
    for before, block in reversed(list(pairwise(blocks))):
        if (line := _PRINTED.search(block)) is None:
            return
        kind, message = _class_named(line[1]), line[2] or ""
        has_status = _names(kind) & _WITH_STATUS
        number = re.search(r"\b([45]\d\d)\b" if has_status else r"^\[Errno (\d{1,4})\]", message)
        yield _Link(kind, message, number and int(number[1]))
        if before.rstrip().endswith("another exception occurred:") and not _may_wrap(kind):
            return


def _class_named(name: str) -> type:
    """Return the class with this name. Nothing is imported, so it may be one with only the name."""
    module, _, last = name.rpartition(".")
    found = getattr(sys.modules.get(module or "builtins"), "__dict__", {}).get(last)
    return found if isinstance(found, type) else type(last, (), {"__module__": module})
