"""Serves the page's files and an API over HTTP, on the event loop of the command."""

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

from raftkv.dashboard.access import Access, is_loopback

STATIC = Path(__file__).with_name("static")
_HEADERS = [
    # The browser itself refuses every request to the outside, every script in a key, and every foreign frame.
    ("content-security-policy", "default-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"),
    ("x-content-type-options", "nosniff"),
    ("referrer-policy", "same-origin"),
    ("cache-control", "no-store"),
]


@dataclass(frozen=True, slots=True)
class Page:
    """Where a served page is."""

    url: str
    """With the token, for the user."""
    ticket_url: str
    """Works once, for the browser that the command starts."""


class _Server(uvicorn.Server):
    @contextlib.contextmanager
    def capture_signals(self) -> Iterator[None]:
        yield  # signals belong to the command, which may have nodes to stop

    async def shutdown(self, sockets: list[socket.socket] | None = None) -> None:
        for listener in self.servers:
            listener.close()
        for connection in list(self.server_state.connections):  # the page's streams never end by themselves
            connection.transport.abort()
        await super().shutdown(sockets)


@contextlib.asynccontextmanager
async def serve(routes: Sequence[Route], hello: Mapping[str, Any], listener: socket.socket) -> AsyncIterator[Page]:
    """Serve the page during the block.

    Args:
        routes: the API.
        hello: what the page is told first.
        listener: a socket that listens. It is closed at the end.
    """
    host, port = listener.getsockname()[:2]
    access = Access(host)

    async def greet(request: Request) -> Response:
        is_local = request.client is not None and is_loopback(request.client.host)
        return JSONResponse({**hello, "token": access.token, "mayChange": is_local})

    files = Mount("/", StaticFiles(directory=STATIC, html=True))
    app = Starlette(routes=[Route("/api/hello", greet), *routes, files], exception_handlers={HTTPException: _error})
    config = uvicorn.Config(
        _guarded(app, access),
        lifespan="off",
        ws="none",
        log_config=None,
        access_log=False,
        proxy_headers=False,
        headers=_HEADERS,
        timeout_graceful_shutdown=2,
    )
    server = _Server(config)
    serving = asyncio.create_task(server.serve([listener]))
    shown = {"0.0.0.0": "127.0.0.1", "::": "[::1]"}.get(host, f"[{host}]" if ":" in host else host)
    try:
        yield Page(*(f"http://{shown}:{port}/#token={secret}" for secret in (access.token, access.ticket)))
    finally:
        server.should_exit = True
        await serving


def _guarded(app: ASGIApp, access: Access) -> ASGIApp:
    async def guard(scope: Scope, receive: Receive, send: Send) -> None:
        client, _ = scope["client"] or ("", 0)
        refusal = access.refusal(scope["method"], scope["path"], Headers(scope=scope), client)
        await (JSONResponse({"error": refusal}, 403) if refusal else app)(scope, receive, send)

    return guard


async def _error(_: Request, error: Exception) -> Response:
    assert isinstance(error, HTTPException)
    return JSONResponse({"error": error.detail}, error.status_code)
