"""Decides what answers an HTTP request, and which web pages may send one."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from functools import partial
from http import HTTPStatus
from typing import Final

from grpc import StatusCode

from raftkv.rpc.call import CallStatus
from raftkv.server.http.connection import Handler, HttpConnection, Request
from raftkv.server.http.gateway import Gateway, respond_with_status
from raftkv.server.http.routes import PREFIXES, ROUTES

_CORS: Final = (
    ("Access-Control-Allow-Methods", "POST, GET, OPTIONS"),
    ("Access-Control-Allow-Headers", "accept, content-type, authorization"),
    ("Vary", "Origin"),
)


class Router:
    """The HTTP side of one port."""

    def __init__(self, pages: Mapping[str, Handler], gateway: Gateway | None, origins: Collection[str]) -> None:
        """
        Args:
            pages: the handlers of GET, by path.
            gateway: None if the port has none.
            origins: those of `--cors`.
        """
        self._pages = pages
        self._gateway = gateway
        self._origins = origins

    def connection(self, on_lost: Callable[[HttpConnection], None], excess_reason: str) -> HttpConnection:
        """A new connection; see `Server.http1`. One beyond the limit gets pages, but not the gateway."""
        return HttpConnection(
            partial(self._route, excess_reason=excess_reason) if excess_reason else self._route, on_lost
        )

    async def _route(self, connection: HttpConnection, request: Request, excess_reason: str = "") -> None:
        if excess_reason:
            connection.go_away()
        if (origin := request.headers.get("origin")) is not None:
            # A browser sends a simple POST without asking first, and only hides the answer. Without this refusal, any
            # web page could write to a node on its visitor's machine.
            allowed = next((each for each in self._origins if each in ("*", origin.lower())), None)
            if allowed is None:
                connection.respond(HTTPStatus.FORBIDDEN, b"Pages of this origin may not call this node; see --cors\n")
                return
            connection.extra_headers = (("Access-Control-Allow-Origin", allowed), *_CORS)
        if request.method == "OPTIONS":
            connection.respond(HTTPStatus.OK, b"")
        elif (page := self._pages.get(request.path)) is not None:
            if _has_method(connection, request, "GET"):
                await page(connection, request)
        elif self._gateway is None or not request.path.startswith(PREFIXES):
            connection.respond(HTTPStatus.NOT_FOUND, b"404 page not found\n")
        elif (route := ROUTES.get(request.path.split("/", 2)[2])) is None:
            connection.respond(HTTPStatus.NOT_FOUND, b"Not Found\n")
        elif excess_reason:
            respond_with_status(connection, CallStatus(StatusCode.UNAVAILABLE, excess_reason))
        elif _has_method(connection, request, "POST"):
            await self._gateway.answer(connection, request, route)


def _has_method(connection: HttpConnection, request: Request, method: str) -> bool:
    """Whether the request has this method. If not, it is answered."""
    if request.method != method:
        connection.respond(HTTPStatus.METHOD_NOT_ALLOWED, b"Method Not Allowed\n", headers=(("Allow", method),))
    return request.method == method
