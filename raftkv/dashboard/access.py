"""Decides which HTTP requests are served.

The page's own files are public. Everything under /api/ needs the token, in a header: a browser never adds that by
itself, as it would a cookie. A request that names another origin is refused, and so is one to a loopback server under a
foreign host name (DNS rebinding). A POST, which changes the cluster, must come from this machine.
"""

from __future__ import annotations

import ipaddress
import secrets
from collections.abc import Mapping


def is_loopback(host: str) -> bool:
    """Whether a host name or IP address means this machine."""
    try:
        return ipaddress.ip_address(host.strip("[]")).is_loopback
    except ValueError:
        return host.lower() == "localhost"


class Access:
    """The secrets of one server, which listens on `host`."""

    def __init__(self, host: str) -> None:
        self.token = secrets.token_urlsafe(18)
        self.ticket = secrets.token_urlsafe(18)
        """Counts as the token for one request, with which the page fetches the token. The browser is started with the
        ticket, because other users of the machine can read a program's arguments."""
        self._only_loopback = is_loopback(host)

    def refusal(self, method: str, path: str, headers: Mapping[str, str], client: str) -> str:
        """Why a request from the address `client` is refused; empty if it is not. Header names are lower-case."""
        host = headers.get("host", "")
        name = host if host.endswith("]") else host.rsplit(":", 1)[0]
        if self._only_loopback and not is_loopback(name):
            return "This server answers only under a loopback address, such as 127.0.0.1."
        if headers.get("origin", f"http://{host}") != f"http://{host}":
            return "Requests from other pages are refused."
        if not path.startswith("/api/"):
            return ""
        given = headers.get("authorization", "").removeprefix("Bearer ").encode()
        if path == "/api/hello" and secrets.compare_digest(given, self.ticket.encode()):
            self.ticket = secrets.token_urlsafe(18)
        elif not secrets.compare_digest(given, self.token.encode()):
            return "Open the whole address that the command has printed. It ends with this page's token."
        if method == "POST" and not is_loopback(client):
            return "Only a page on the machine that runs the command may change the cluster."
        return ""
