"""Serves the dashboard's web page and its API over HTTP, on the event loop of the calling CLI command."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import uvicorn
from starlette.applications import Starlette
from starlette.datastructures import Headers
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Mount, Route
from starlette.staticfiles import StaticFiles
from starlette.types import ASGIApp, Receive, Scope, Send

from raftkv.common.host_port import join_host_port
from raftkv.dashboard.access import PageAccess, is_loopback

STATIC_DIRECTORY = Path(__file__).with_name("static")
_HEADERS = [
    # The browser blocks external requests and inline scripts, and does not let other sites embed the page.
    ("content-security-policy", "default-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"),
    ("x-content-type-options", "nosniff"),
    ("referrer-policy", "same-origin"),
    ("cache-control", "no-store"),
]


@dataclass(frozen=True, slots=True)
class Page:
    """The addresses of the page."""

    url: str
    """The URL that the command prints. It contains the access token, a secret that every API request must carry."""
    ticket_url: str
    """The URL that the command opens in a browser. Other local users can read the browser's command line, so this URL
    contains a single-use secret, the *ticket*, instead of the token. The page exchanges the ticket for the token."""


class _Server(uvicorn.Server):
    @contextlib.contextmanager
    def capture_signals(self) -> Iterator[None]:
        # Install no signal handlers. The CLI command handles signals itself, because it may have to stop nodes.
        yield

    async def shutdown(self, sockets: list[socket.socket] | None = None) -> None:
        for listener in self.servers:
            listener.close()
        # Abort the connections, because the page's streams never end by themselves.
        for connection in list(self.server_state.connections):
            connection.transport.abort()
        await super().shutdown(sockets)


@contextlib.asynccontextmanager
async def serve(
    routes: Sequence[Route], page_settings: Mapping[str, Any], listener: socket.socket
) -> AsyncIterator[Page]:
    """Serve the dashboard's page and its API for the duration of the `async with` block, and yield the page's URLs.

    Args:
        routes: the API.
        page_settings: the settings that the page fetches from /api/hello when it starts.
        listener: a listening socket, which is closed when the block exits.
    """
    host, port = listener.getsockname()[:2]
    # `PageAccess` creates the secrets for the page's URLs, and decides which requests are allowed.
    access = PageAccess(host)

    async def serve_hello(request: Request) -> Response:
        # Only a browser on this machine may change the cluster.
        is_local = request.client is not None and is_loopback(request.client.host)
        may_write = is_local and page_settings.get("mayWrite", False)
        return JSONResponse({**page_settings, "token": access.token, "mayChange": is_local, "mayWrite": may_write})

    files = Mount("/", StaticFiles(directory=STATIC_DIRECTORY, html=True))
    app = Starlette(
        routes=[Route("/api/hello", serve_hello), *routes, files], exception_handlers={HTTPException: _error_response}
    )
    config = uvicorn.Config(
        _with_access_check(app, access),
        lifespan="off",
        ws="none",
        log_config=None,
        access_log=False,
        proxy_headers=False,
        headers=_HEADERS,
        timeout_graceful_shutdown=2,
    )
    server = _Server(config)
    server_task = asyncio.create_task(server.serve([listener]))
    address = join_host_port({"0.0.0.0": "127.0.0.1", "::": "::1"}.get(host, host), port)
    try:
        yield Page(*(f"http://{address}/#token={secret}" for secret in (access.token, access.ticket)))
    finally:
        server.should_exit = True
        await server_task


def _with_access_check(app: ASGIApp, access: PageAccess) -> ASGIApp:
    async def checked_app(scope: Scope, receive: Receive, send: Send) -> None:
        client_ip, _ = scope["client"] or ("", 0)
        refusal_reason = access.refusal(scope["method"], scope["path"], Headers(scope=scope), client_ip)
        await (JSONResponse({"error": refusal_reason}, 403) if refusal_reason else app)(scope, receive, send)

    return checked_app


async def _error_response(_: Request, error: Exception) -> Response:
    assert isinstance(error, HTTPException)
    return JSONResponse({"error": error.detail}, error.status_code)
