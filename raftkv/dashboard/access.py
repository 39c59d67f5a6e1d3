"""Decides which HTTP requests the dashboard serves.

- The static files are public. Every request under /api/ needs the server's random token in a header. A cookie would be
  unsafe, because browsers also send cookies with requests that other pages make.
- Requests from another origin are rejected.
- If the server listens on a loopback address, the Host header must name a loopback host. This prevents DNS rebinding.
- POST requests change the cluster, so they must come from this machine.
"""

from __future__ import annotations

import ipaddress
import secrets
from collections.abc import Mapping


def is_loopback(host: str) -> bool:
    """Return whether a host name or IP address refers to this machine."""
    try:
        return ipaddress.ip_address(host.strip("[]")).is_loopback
    except ValueError:
        return host.lower() == "localhost"


class PageAccess:
    """Holds the secrets of one server, which listens on `host`, and checks that server's requests."""

    def __init__(self, host: str) -> None:
        self.token = secrets.token_urlsafe(18)
        self.ticket = secrets.token_urlsafe(18)
        """A single-use secret that the page exchanges for the token at /api/hello. When raftkv opens the page in a
        browser, other local users can read the URL in the browser's command line. So that URL contains the ticket
        instead of the token."""
        self._only_loopback = is_loopback(host)

    def refusal(self, method: str, path: str, headers: Mapping[str, str], client_ip: str) -> str:
        """Return why a request from `client_ip` is rejected, or "". Header names must be lower-case."""
        host = headers.get("host", "")
        host_name = host if host.endswith("]") else host.rsplit(":", 1)[0]
        if self._only_loopback and not is_loopback(host_name):
            return "This server is only available at a loopback address, such as 127.0.0.1."
        if headers.get("origin", f"http://{host}") != f"http://{host}":
            return "Requests from other pages are refused."
        if not path.startswith("/api/"):
            return ""
        credential = headers.get("authorization", "").removeprefix("Bearer ").encode()
        if path == "/api/hello" and secrets.compare_digest(credential, self.ticket.encode()):
            # Replace the ticket, so that the used ticket becomes invalid.
            self.ticket = secrets.token_urlsafe(18)
        elif not secrets.compare_digest(credential, self.token.encode()):
            return "Open the whole address that the command printed. It ends with this page's token."
        if method == "POST" and not is_loopback(client_ip):
            return "Only a page on the machine running the command may change the cluster."
        return ""
