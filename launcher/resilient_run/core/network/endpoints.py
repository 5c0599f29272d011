"""Converts between a host with a port and their text, such as "n0:29400" or "[::1]:29400"."""

import re


def split_host_port(text: str, default_port: int) -> tuple[str, int]:
    """Split "[::1]:80" into ("::1", 80). Raise ValueError if the text is invalid."""
    text = text.strip()
    host, port = text, str(default_port)
    if text.startswith("["):
        host, bracket, rest = text[1:].partition("]")
        if not bracket or (rest and not rest.startswith(":")):
            raise ValueError(text)
        port = rest[1:] or port
    elif text.count(":") == 1:
        host, port = text.split(":")
    if not re.fullmatch(r"[\w.:%-]+", host) or not port.isdigit() or not 0 <= int(port) < 65536:
        raise ValueError(text)
    return host, int(port)


def join_host_port(host: str, port: int) -> str:
    """Return "host:port", with an IPv6 address in brackets."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
