"""The error of an outage is recognized however it is wrapped, and a bug is not taken for one."""

import errno
import pickle
import socket
import ssl
import traceback
import urllib.error
import urllib.request
from multiprocessing.connection import Client
from types import SimpleNamespace

import pytest

from resilient.core.transient_errors import transient_cause_in_traceback, transient_cause_of
from resilient.errors import CheckpointUnreadable, ConfigError


def stale() -> OSError:
    return OSError(errno.ESTALE, "Stale file handle", "/mnt/a")


def status(code: int) -> Exception:
    return urllib.error.HTTPError("http://host", code, "no", None, None)


def raised(error: Exception, *, during: Exception | None = None) -> Exception:
    try:
        raise error
    except Exception:
        error.__context__ = during and raised(during)
    return error


def caused(error: Exception, cause: Exception) -> Exception:
    error.__cause__ = raised(cause)
    return raised(error)


def found_on_each_way(error: Exception) -> set[bool]:
    """Return the answers for the error itself, for its text, and for both kinds of data workers."""
    from torch._utils import ExceptionWrapper

    from resilient.core.data.processes import sendable

    with pytest.raises(Exception, match="Caught") as of_torch:
        ExceptionWrapper((type(error), error, error.__traceback__)).reraise()
    errors = error, of_torch.value, pickle.loads(pickle.dumps(sendable(error)))
    printed = transient_cause_in_traceback("".join(traceback.format_exception(error)))
    return {bool(line) for line in (*map(transient_cause_of, errors), printed)}


@pytest.mark.parametrize(
    ("error", "is_outage"),
    [
        (raised(stale()), True),
        (raised(status(503)), True),
        (raised(RuntimeError("cannot load"), during=stale()), True),
        (raised(CheckpointUnreadable("cannot read"), during=stale()), True),
        (caused(FileNotFoundError("http://host"), ConnectionResetError()), True),
        (raised(FileNotFoundError(errno.ENOENT, "No such file")), False),
        (raised(OSError("image file is truncated")), False),
        (raised(ValueError("OSError: [Errno 116]")), False),
        (raised(BrokenPipeError(errno.EPIPE, "Broken pipe")), False),
        (raised(status(404)), False),
        (raised(NameError("fallback"), during=stale()), False),
        (caused(ConfigError("change this"), stale()), False),
        (caused(ConnectionError(), ssl.SSLCertVerificationError()), False),
    ],
    ids=repr,
)
def test_an_error_is_judged_by_its_chain(error: Exception, is_outage: bool) -> None:
    assert found_on_each_way(error) == {is_outage}


def test_real_clients_meet_a_closed_port(monkeypatch: pytest.MonkeyPatch) -> None:
    import requests

    monkeypatch.setenv("no_proxy", "127.0.0.1")
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        for get in requests.get, urllib.request.urlopen:
            with pytest.raises(OSError, match="refused") as caught:
                get(f"http://127.0.0.1:{closed.getsockname()[1]}")
            assert found_on_each_way(caught.value) == {True}
        with pytest.raises(ConnectionError) as of_dead_child:
            Client(closed.getsockname())
    assert not transient_cause_of(of_dead_child.value)


@pytest.mark.parametrize(
    ("name", "base", "code", "is_outage"),
    [
        ("HttpResponseError", "AzureError", 503, True),
        ("ServiceRequestTimeoutError", "ServiceRequestError", None, True),
        ("ServiceResponseError", "AzureError", None, True),
        ("IncompleteReadError", "HttpResponseError", None, True),
        ("ClientAuthenticationError", "HttpResponseError", 403, False),
    ],
)
def test_the_errors_of_azure(name: str, base: str, code: int | None, is_outage: bool) -> None:
    """The classes have the names and the bases of those in azure-core."""
    module = {"__module__": "azure.core.exceptions"}
    error = type(name, (type(base, (Exception,), module),), module)()
    error.response = SimpleNamespace(status_code=code)
    wrapped = caused(RuntimeError("Failed to upload block"), error)
    assert bool(transient_cause_of(wrapped)) == is_outage


def test_a_cycle_of_causes_ends() -> None:
    error = stale()
    error.__cause__ = error
    assert transient_cause_of(error) == "OSError: [Errno 116] Stale file handle: '/mnt/a'"
