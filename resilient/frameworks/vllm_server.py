"""TRL's trainers with vLLM in its server mode.

Rank 0 sends the weights to the server over a communicator of their own, the *link*. It then asks
for completions over HTTP. The server is only a cache of the weights, and may lose them at any time.

* **Each update has a label** that never comes again. The server takes it with the request that ends
  the update, and only the process that has begun the update accepts this request. A generation
  counts if the server still has the label afterwards. The same process has then had the port all
  the time. TRL's own retries are off, because they would continue with a new process.
* **After any failure, everything begins again:** a new link, the weights, and the generation. All
  ranks take part, because FSDP2 gathers the weights. TRL merges a LoRA adapter into copies, so a
  further update changes no parameter.
* **The training thread never blocks in the link.** Other threads do, and it waits for them with
  `Loop.wait`. So a fault of a rank interrupts it at once, and a silent server is no hang of a rank.
  The creation of a communicator cannot be aborted, so its thread may be left behind.
"""

import atexit
import copy
import functools
import socket
import sys
import threading
import time
import traceback
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import Future, InvalidStateError
from contextlib import ExitStack, suppress
from types import SimpleNamespace
from typing import Any
from urllib.parse import urlsplit

import torch

from resilient.adapter import (
    Adapter,
    CallPlace,
    ConfigError,
    Loop,
    around,
    gather,
    patch,
    require,
    say,
    start_thread,
    when_imported,
)
from resilient.frameworks.names import VLLM_SERVER

SERVICE = "vllm"
"""The name under which the job reports the waits and the errors."""
MAX_FAILURES = 6
"""After so many failures without a generation, the job handles the error as an outage."""

_POLL_S, _PROBE_TIMEOUT_S = 0.2, 10.0
_LAUNCH_S = 2.0
"""After this time, a call of NCCL is taken to be blocked. Only an abort ends it then."""
_CLOSED = "rank 0 has closed the link"
_NO_COMPLETIONS: dict[str, Any] = {"prompt_ids": [], "completion_ids": [], "logprobs": None}

_call = SimpleNamespace(job=None, thread=0, links=[])
"""The current call of the train function, its thread, and its open links."""
_thread = threading.local()
"""Its attribute `link` is the link for which this thread works."""


class VllmSupport(Adapter):
    """Handles the constructor of a trainer, which comes before `job.adapt`, and closes links."""

    def __init__(self) -> None:
        when_imported("trl.generation.vllm_generation", _watch_constructor)
        when_imported("vllm.distributed.device_communicators.pynccl", _watch_communicators)

    def begin_call(self, place: CallPlace) -> None:
        _call.job, _call.thread = place.loop, threading.get_ident()

    def end_call(self) -> None:
        _call.job = None
        for link in _call.links.copy():
            link.close()


def _watch_constructor(module: Any) -> None:
    """Let TRL wait for the server as for a service, and put off its link until the first update."""

    def construct(generation: Any, *args: Any, **kwargs: Any) -> None:
        def put_off(connect: Any, client: Any, **options: Any) -> None:
            def connect_and_sync(sync: Any) -> None:
                if client.communicator is None and "is_guarded" not in vars(generation):
                    connect(client, **options)  # the script does not call `job.adapt`
                sync()

            patch(generation, "sync_weights", around(connect_and_sync))

        with ExitStack() as block:
            if _call.job is not None:
                patch(module.VLLMClient, "__init__", around(_as_service), until=block)
                patch(module.VLLMClient, "init_communicator", around(put_off), until=block)
                if hasattr(module.VLLMClient, "get_server_info"):
                    patch(module.VLLMClient, "get_server_info", around(_as_service), until=block)
            create(generation, *args, **kwargs)
        client = getattr(generation, "vllm_client", None)
        if _call.job is not None and hasattr(client, "get_server_info"):
            patch(client, "get_server_info", around(_as_service))  # the trainer asks, too

    create = patch(
        module.VLLMGeneration, "__init__", lambda below: functools.wraps(below)(construct)
    )


def _as_service(function: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    """Call a function of TRL's client in another thread, and let the job wait for it."""
    if _call.job is None or threading.get_ident() != _call.thread:
        return function(*args, **kwargs)
    future: Future[Any] = Future()

    def run() -> None:
        try:
            future.set_result(function(*args, **kwargs))
        except Exception as error:
            future.set_exception(error)

    start_thread("resilient-vllm", run)
    return _call.job.wait(future, name=SERVICE)


def _watch_communicators(module: Any) -> None:
    """Let a link see each use of its communicator. The constructor makes the first one, and waits
    for it. So the link could otherwise not abort it."""

    def guarding(below: Any) -> Any:
        @functools.wraps(below)
        def launch(communicator: Any, *args: Any, **kwargs: Any) -> Any:
            call = functools.partial(below, communicator, *args, **kwargs)
            return _thread.link.launch(communicator, call) if hasattr(_thread, "link") else call()

        return launch

    patch(module.PyNcclCommunicator, "all_reduce", guarding)
    patch(module.PyNcclCommunicator, "broadcast", guarding)


class GuardedGeneration:
    """Repeats the updates and the generations of a trainer until the server had the right weights.

    Raises:
        ConfigError: the trainer uses vLLM in a way that is not supported.
    """

    def __init__(self, job: Loop, trainer: Any) -> None:
        if trainer.args.vllm_mode != "server":
            raise ConfigError(
                'job.adapt() does not support use_vllm=True in the ranks: set vllm_mode="server"'
            )
        if getattr(trainer, "rollout_func", None) is not None:
            raise ConfigError(
                "job.adapt() does not support rollout_func with use_vllm=True, because it cannot "
                "check the weights behind those requests: use tools or environment_factory"
            )
        require(VLLM_SERVER)
        generation = trainer.vllm_generation
        if getattr(generation, "lora_sync", False):
            raise ConfigError(
                "job.adapt() cannot check which adapter vLLM's server has: start the server "
                "without --enable-lora, so that TRL sends the merged weights"
            )
        generation.is_guarded = True
        self._job, self._client = job, getattr(generation, "vllm_client", None)  # only on rank 0
        self._link: _WeightLink | None = None
        self._has_failed = False  # in the current attempt
        self._num_failures = 0
        self._has_sent = False
        self._sync = patch(generation, "sync_weights", lambda _: self.sync_weights)
        self._generate = patch(generation, "generate", lambda _: self.generate)

    def sync_weights(self) -> None:
        """Replaces `VLLMGeneration.sync_weights`. Collective."""
        if self._job.is_rehearsal:
            raise ConfigError("it would change the weights of vLLM's server: remove --rehearse")
        self._job.check_finite()
        self._has_sent = False
        while not self._has_sent:
            self._has_sent, _ = self._attempt(self._sync)

    def generate(self, *args: Any, **kwargs: Any) -> Any:
        """Replaces `VLLMGeneration.generate`. Collective."""
        while True:
            if not self._has_sent:
                self.sync_weights()
            self._has_sent, result = self._attempt(lambda: self._generate(*args, **kwargs))
            if self._has_sent:
                self._num_failures = 0
                return result

    def _attempt(self, method: Callable[[], Any]) -> tuple[bool, Any]:
        """Run a method of TRL on all ranks. Return whether the server did its part, and the result.

        A failure must not end the method on rank 0, because the others wait in its collectives.
        """
        client, self._has_failed = self._client, False
        with ExitStack() as block:
            # With vLLM 0.33 or later, TRL would leave the update to an engine of vLLM, which can be
            # neither aborted nor labeled. Its own client sends the same weights.
            module = sys.modules["trl.generation.vllm_generation"]
            patch(module, "is_vllm_available", lambda _: _is_old_vllm_enough, until=block)
            if hasattr(client, "reset_encoder_cache"):
                patch(client, "reset_encoder_cache", lambda _: lambda: None, until=block)
            if client is not None:
                patch(client, "update_named_params", lambda _: self._send, until=block)
                patch(client, "reset_prefix_cache", lambda _: lambda: None, until=block)
                patch(client, "image_features", lambda _: self._process_images, until=block)
                patch(client, "generate", lambda _: self._complete, until=block)
            result = method()
        own = b"failed" if self._has_failed else b""
        return not any(gather(own, None) if self._job.world_size > 1 else [own]), result

    def _send(self, metadata: Any, tensors: Iterator[Any]) -> None:
        self._ask(lambda link: link.send(metadata, tensors), None)
        for _ in tensors:  # the other ranks gather all of them
            pass

    def _process_images(self, images: list[Any]) -> Any:
        return self._ask(lambda link: link.ask("image_features", images), [None] * len(images))

    def _complete(self, **request: Any) -> Any:
        return self._ask(lambda link: link.ask("generate", **request), _NO_COMPLETIONS)

    def _ask(self, work: Callable[[_WeightLink], Any], instead: Any) -> Any:
        """Return the result of the work, or else note the failure of the server."""
        if self._has_failed:
            return instead
        if self._link is None:
            pause_s = 2.0**self._num_failures / 4 if self._num_failures else 0.0
            self._link = _WeightLink(self._job, self._client, pause_s)
        try:
            return work(self._link)
        except BaseException as error:
            self._link.close()
            self._link = None
            self._num_failures += 1
            if isinstance(error, TimeoutError):  # a server whose GPU hangs may pass its probes
                with self._job.changing_service(_port_of(self._client)):
                    raise  # so a server of `--service` gets a new process
            if not isinstance(error, _ServerFailure) or self._num_failures >= MAX_FAILURES:
                raise
            self._has_failed = True
            say(f"{error}. Rank 0 waits for the server, and sends the weights again")
            return instead


class _ServerFailure(ConnectionError):
    """The server has not done what it should, or has lost its weights."""


class _WeightLink:
    """The connection of rank 0 to one process of the server, from its creation to its first error.

    Args:
        pause_s: the time before the first request.
    """

    def __init__(self, job: Loop, client: Any, pause_s: float) -> None:
        self._job, self._pause_s, self._session = job, pause_s, client.session
        # TRL's own methods do the work, on an object without the patches of the trainer's client.
        self._client = copy.copy(client)
        for name in vars(client).keys() & dir(type(client)):
            delattr(self._client, name)
        self._client.session = SimpleNamespace(
            get=functools.partial(self._request, "GET"),
            post=functools.partial(self._request, "POST"),
        )
        self._label = ""  # of the newest update
        self._communicator: Any = None  # from its first collective to its abort
        self._has_launched = self._is_aborted = False
        self._launching = threading.Lock()  # NCCL allows no abort beside another call
        self._aborting = threading.Lock()
        self._error: BaseException | None = None  # the first one, in any thread
        self._awaited: set[Future[Any]] = set()  # this error ends them all
        self._until_closed = ExitStack()
        self._until_closed.enter_context(job.aborting_too(self.abort))
        _call.links.append(self)

    # ------------------------------------------------------------ in the training thread

    def send(self, metadata: Any, tensors: Iterator[Any]) -> None:
        """Update the weights of the server. This thread takes each tensor from the iterator, which
        may start collectives, and hands it to the sending thread."""
        is_new = not self._label
        # A new process of the server must be noticed here, or the block below would restart it.
        self._wait(self._start(self._wait_for_server if is_new else self._check_label))
        self._label = f"step-{self._job.step}-{uuid.uuid4().hex}"
        with self._job.changing_service(_port_of(self._client)):
            if is_new:
                self._wait(self._start(self._connect))
            wanted, stream = self._expect(), torch.cuda.current_stream()
            sent = self._start(functools.partial(self._update, metadata, wanted, stream))
            for tensor in tensors:
                _fulfil(self._wait(wanted), (tensor, wanted := self._expect()))
            _fulfil(self._wait(wanted), None)
            self._wait(sent)

    def ask(self, method: str, *args: Any, **kwargs: Any) -> Any:
        """Return the result of a method of TRL's client, if the server had the newest weights."""

        def ask_and_check() -> Any:
            answer = getattr(self._client, method)(*args, **kwargs)
            self._check_label()
            return answer

        return self._wait(self._start(ask_and_check))

    def _wait(self, future: Future[Any]) -> Any:
        try:
            return self._job.wait(future, name=SERVICE)
        except _ServerFailure:
            if self._error is None or _is_of_server(self._error):
                raise
        raise self._error  # outside of the wait and of its handler, so that it is the rank's own

    def close(self) -> None:
        self._fail(_ServerFailure(_CLOSED))
        self.abort()
        self._until_closed.close()
        atexit.unregister(self._client.close_communicator)
        self._client.close_communicator()
        _call.links.remove(self)

    # ------------------------------------------------------------ in any thread

    def abort(self) -> None:
        """End the kernels of the communicator, and start no further ones."""
        self._is_aborted = True
        with self._aborting:
            is_idle = self._launching.acquire(timeout=_LAUNCH_S)
            communicator, self._communicator = self._communicator, None
            if is_idle:
                self._launching.release()
            if communicator is not None:
                communicator.destroy()

    def _fail(self, error: BaseException) -> None:
        self._error = self._error or error
        for future in self._awaited.copy():
            with suppress(InvalidStateError):
                failure = _ServerFailure(f"vLLM's server has failed: {_describe(self._error)}")
                future.set_exception(failure)

    def _expect(self) -> Future[Any]:
        """Return a future that the first error of the link ends, too."""
        future: Future[Any] = Future()
        self._awaited.add(future)
        future.add_done_callback(self._awaited.discard)
        if self._error is not None:
            self._fail(self._error)
        return future

    def _start(self, work: Callable[[], Any]) -> Future[Any]:
        def run() -> None:
            _thread.link = self
            try:
                _fulfil(future, work())
            except BaseException as error:
                traceback.clear_frames(error.__traceback__)  # they have vLLM's buffers on the GPU
                self._fail(error)

        future = self._expect()
        start_thread("resilient-vllm", run)
        return future

    # ------------------------------------------------------------ in the threads of the link

    def launch(self, communicator: Any, call: Callable[[], Any]) -> Any:
        """Start a collective of the communicator, unless the link is aborted."""
        with self._launching:
            if not self._has_launched:
                self._communicator, self._has_launched = communicator, True
            if not self._is_aborted:
                return call()
        self.abort()  # the creation of the communicator may have ended only now
        return self._expect().result()  # an error of this thread would count against the server

    def _wait_for_server(self) -> None:
        time.sleep(self._pause_s)
        while self._error is None:
            with suppress(OSError):
                if self._send_request("GET", self._url("health"), timeout=_PROBE_TIMEOUT_S).ok:
                    break
            time.sleep(_POLL_S)
        has_labels = self._send_request("GET", self._url("weight_info")).status_code != 404
        if not has_labels or self._client.get_server_info()["weight_transfer_config"] is None:
            raise ConfigError(
                f"the server at {self._client.base_url} cannot take or label weights: start a "
                "newer vLLM, with VLLM_SERVER_DEV_MODE=1 and --weight-transfer-config"
            )

    def _connect(self) -> None:
        # An earlier link may have left a generation, which would keep old values in the prefix
        # cache. It may also have left an open update, beside which the server begins no other one.
        self._request("POST", self._url("abort_requests"), json={})
        self._send_request("POST", self._url("finish_weight_update"), json={})
        self._client.group_port = _free_port(self._client.group_port)
        self._client.init_communicator(device=self._job.device)

    def _update(self, metadata: Any, wanted: Future[Any], stream: Any) -> None:
        def tensors(wanted: Future[Any]) -> Iterator[Any]:
            while True:
                _fulfil(wanted, given := self._expect())
                if given.result() is None:
                    return
                tensor, wanted = given.result()
                yield tensor

        with torch.cuda.stream(stream):  # the training thread computes the tensors on this one
            self._client.update_named_params(metadata, tensors(wanted))
        self._client.reset_prefix_cache()
        if hasattr(self._client, "reset_encoder_cache"):
            self._client.reset_encoder_cache()

    def _check_label(self) -> None:
        label = self._request("GET", self._url("weight_info")).json()["weight_version"]
        if label != self._label:
            raise _ServerFailure(f"it has the weights {label!r}, and not those that rank 0 sent")

    def _url(self, path: str) -> str:
        return f"{self._client.base_url}/{path}"

    def _request(self, method: str, url: str, **options: Any) -> Any:
        """Replaces the session of TRL's client. An error ends the link at once, because TRL looks
        at a request only after the collective that belongs to it."""
        path = urlsplit(url).path
        if path.endswith("/finish_weight_update"):
            options["json"] = {"weight_version": self._label}

        def request() -> Any:
            response = self._send_request(method, url, **options)
            if (status := response.status_code) in (400, 401, 403, 404, 422):
                raise ConfigError(f"vLLM's server refuses {path}: {_describe(response.text)}")
            if status != 200:
                raise _ServerFailure(f"it has answered {path} with {status}, {response.text}")
            if b'"abort"' in response.content and _is_cut_short(response.json()):
                raise _ServerFailure("it has aborted a generation")
            return response

        # Python waits for TRL's threads at its end, so none of them may wait for a frozen server.
        return self._start(request).result()

    def _send_request(self, method: str, url: str, **options: Any) -> Any:
        """Use a new connection, because the server may just be closing an idle one."""
        if self._error is not None:
            raise _ServerFailure(_CLOSED)
        with type(self._session)() as session:
            for name in ("headers", "auth", "proxies", "verify", "cert", "trust_env"):
                setattr(session, name, getattr(self._session, name))
            return session.request(method, url, **options)


def _is_old_vllm_enough(min_version: str | None = None) -> bool:
    return min_version is None


def _fulfil(future: Future[Any], result: Any) -> None:
    with suppress(InvalidStateError):  # the link has failed
        future.set_result(result)


def _is_of_server(error: BaseException) -> bool:
    """Return whether the server may have caused an error. The store and NCCL raise RuntimeError."""
    own = torch.OutOfMemoryError, torch.AcceleratorError, NotImplementedError
    return isinstance(error, OSError | RuntimeError) and not isinstance(error, own)


def _is_cut_short(answer: dict[str, Any]) -> bool:
    """Return whether an answer has incomplete completions, as from a server that shuts down."""
    return any(choice.get("finish_reason") == "abort" for choice in answer.get("choices", ()))


def _describe(problem: object) -> str:
    return " ".join(str(problem).split())[:300]


def _port_of(client: Any) -> int:
    return urlsplit(client.base_url).port or 80


def _free_port(wanted: int) -> int:
    """Return this port, or another one if the thread of an earlier link still waits at it."""
    with socket.socket() as trial:
        trial.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            trial.bind(("", wanted))
        except OSError:
            trial.bind(("", 0))
        return int(trial.getsockname()[1])
