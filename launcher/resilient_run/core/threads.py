"""Calls a function that may hang, such as one that reads a file system, in a thread of its own."""

import threading
from collections.abc import Callable
from concurrent.futures import Future


def in_thread[T](function: Callable[..., T], *arguments: object) -> Future[T]:
    """Start the call. Unlike the threads of an executor, this one does not delay the exit."""
    future: Future[T] = Future()
    future.set_running_or_notify_cancel()

    def run() -> None:
        try:
            future.set_result(function(*arguments))
        except Exception as error:
            future.set_exception(error)

    threading.Thread(target=run, name="resilient-health", daemon=True).start()
    return future
