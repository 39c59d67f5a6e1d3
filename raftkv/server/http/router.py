"""Dispatches HTTP requests to their handlers, and enforces the CORS policy."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from functools import partial
from http import HTTPStatus
from typing import Final

from grpc import StatusCode

from raftkv.rpc.call import CallStatus
from raftkv.rpc.plain_call import PlainCall
from raftkv.rpc.server import Server
from raftkv.server.http.connection import Handler, Http1Connection, HttpConnection, HttpRequest
from raftkv.server.http.gateway import Gateway, respond_with_status
from raftkv.server.http.routes import PREFIXES, ROUTES
from raftkv.server.http.stream import Http2Stream

_CORS_HEADERS: Final = (
    ("Access-Control-Allow-Methods", "POST, GET, OPTIONS"),
    ("Access-Control-Allow-Headers", "accept, content-type, authorization"),
    ("Vary", "Origin"),
)


class HttpRouter:
    """Routes the HTTP requests of one port."""

    def __init__(self, pages: Mapping[str, Handler], gateway: Gateway | None, origins: Collection[str]) -> None:
        """
        Args:
            pages: the GET handlers, by path.
            gateway: the JSON API gateway, or None if this port does not serve it.
            origins: the origins allowed by `--cors`.
        """
        self._pages = pages
        self._gateway = gateway
        self._origins = origins

    def attach(self, server: Server) -> None:
        """Make `server` pass all its requests that are not gRPC to this router."""
        server.http1_factory = self.create_connection
        server.plain_handler = self._serve_stream

    async def _serve_stream(self, call: PlainCall, over_limit_error: str) -> None:
        await Http2Stream(call).serve(partial(self._route, over_limit_error=over_limit_error))

    def create_connection(self, on_lost: Callable[[Http1Connection], None], over_limit_error: str) -> Http1Connection:
        """Create the protocol object for a new HTTP/1 connection.

        Args:
            on_lost: called when the connection has closed.
            over_limit_error: an error message if the connection exceeds the server's connection limit, otherwise "".
                A connection over the limit serves only one request and cannot use the gateway.
        """
        return Http1Connection(
            partial(self._route, over_limit_error=over_limit_error) if over_limit_error else self._route, on_lost
        )

    async def _route(self, connection: HttpConnection, request: HttpRequest, over_limit_error: str = "") -> None:
        if over_limit_error:
            # Close the connection after this request.
            connection.go_away()
        if (origin := request.headers.get("origin")) is not None:
            # A browser sends a simple cross-origin POST without a preflight request. If the origin is not allowed, the
            # browser merely hides the response from the page, but the node would still execute the request. So reject
            # the request here, or any web page could write to a node on its visitor's machine.
            allowed_origin = next((entry for entry in self._origins if entry in ("*", origin.lower())), None)
            if allowed_origin is None:
                connection.respond(HTTPStatus.FORBIDDEN, b"Pages from this origin may not call this node; see --cors\n")
                return
            connection.extra_headers = (("Access-Control-Allow-Origin", allowed_origin), *_CORS_HEADERS)
        if request.method == "OPTIONS":
            connection.respond(HTTPStatus.OK, b"")
        elif (page_handler := self._pages.get(request.path)) is not None:
            if _require_method(connection, request, "GET"):
                await page_handler(connection, request)
        elif self._gateway is None or not request.path.startswith(PREFIXES):
            connection.respond(HTTPStatus.NOT_FOUND, b"404 page not found\n")
        # Remove the prefix ("/v3/" or "/v3beta/") from the path, because the keys of `ROUTES` do not include it.
        elif (route := ROUTES.get(request.path.split("/", 2)[2])) is None:
            connection.respond(HTTPStatus.NOT_FOUND, b"Not Found\n")
        elif over_limit_error:
            respond_with_status(connection, CallStatus(StatusCode.UNAVAILABLE, over_limit_error))
        elif _require_method(connection, request, "POST"):
            await self._gateway.handle_request(connection, request, route)


def _require_method(connection: HttpConnection, request: HttpRequest, method: str) -> bool:
    """Return True if the request uses `method`. Otherwise respond with 405 and return False."""
    if request.method != method:
        connection.respond(HTTPStatus.METHOD_NOT_ALLOWED, b"Method Not Allowed\n", headers=(("Allow", method),))
    return request.method == method
