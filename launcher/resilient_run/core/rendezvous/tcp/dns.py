"""Looks up the addresses of a host, although a name server may be slow or may not answer.

A lookup cannot be interrupted. So it runs in a thread, and the caller waits for it for a limited
time. There is only one lookup at a time: a later call gets the result of the one that is still
running.
"""

import asyncio
import ipaddress
import socket
import threading

_Address = ipaddress.IPv4Address | ipaddress.IPv6Address


def as_address(text: str) -> _Address | None:
    """Return the address if the text is a numeric address, or None.

    The zone of an address is removed, and an IPv4 address inside an IPv6 address becomes an IPv4
    address.
    """
    try:
        address = ipaddress.ip_address(text.partition("%")[0])
    except ValueError:
        return None
    mapped = address.ipv4_mapped if isinstance(address, ipaddress.IPv6Address) else None
    return mapped or address


def resolve(host: str) -> list[str]:
    """Return the addresses of a host, in the order in which to try them. Raise OSError or
    UnicodeError."""
    found = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    return list(dict.fromkeys(str(entry[4][0]) for entry in found))


class Lookup:
    """Looks up one host, as often as necessary, in one event loop.

    Attributes:
        preferred: the address that has accepted a connection.
    """

    def __init__(self, host: str) -> None:
        self._host = host
        self.preferred: str | None = None
        self._answer: asyncio.Future[list[str]] | None = None

    def prefer(self, address: str) -> None:
        """Return this address first from now on, if the host still has it."""
        self.preferred = address

    async def wait_addresses(self, bound_s: float) -> list[str]:
        """Return at least one address.

        Raises:
            OSError, UnicodeError: the host has no address.
            TimeoutError: the lookup takes longer than `bound_s`.
        """
        if as_address(self._host) is not None:
            return [self._host]
        if self._answer is None:
            self._answer = asyncio.get_running_loop().create_future()
            arguments = (self._host, self._answer)
            threading.Thread(target=_look_up, args=arguments, daemon=True).start()
        await asyncio.wait([self._answer], timeout=bound_s)
        if not self._answer.done():
            raise TimeoutError
        answer, self._answer = self._answer, None  # the next call looks the host up again
        return sorted(answer.result(), key=lambda address: address != self.preferred)


def _look_up(host: str, answer: asyncio.Future[list[str]]) -> None:
    def tell(found: list[str] | Exception) -> None:
        if isinstance(found, Exception):
            answer.set_exception(found)
            answer.exception()  # mark the exception as retrieved, so that asyncio does not log it
        else:
            answer.set_result(found)

    found: list[str] | Exception
    try:
        found = resolve(host)
    except (OSError, UnicodeError) as error:
        found = error
    try:
        answer.get_loop().call_soon_threadsafe(tell, found)
    except RuntimeError:  # the loop has ended
        pass
