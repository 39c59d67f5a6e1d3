"""Attaches the HTTP endpoints (version, health, metrics and the JSON gateway) to a node's ports."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from raftkv.common.user_text import split_list
from raftkv.rpc.server import Server
from raftkv.server.http import probes
from raftkv.server.http.connection import Handler
from raftkv.server.http.gateway import Gateway
from raftkv.server.http.metrics import Metrics
from raftkv.server.http.router import HttpRouter
from raftkv.server.node_api import NodeApi
from raftkv.server.process import listeners
from raftkv.server.process.tls import NodeTls

METRICS_CONNECTIONS_MAX: Final = 16
"""The maximum number of persistent connections to the metrics port. Extra connections are closed after one response."""
METRICS_REQUESTS_MAX: Final = 16
"""The maximum number of concurrent requests on one HTTP/2 connection to the metrics port."""


class HttpPorts:
    """Serves HTTP on the client port and on the metrics addresses, if there are any.

    With `--listen-metrics`, the client port does not serve the health checks and /metrics. With
    `--listen-client-http-urls`, the HTTP endpoints of the client port are served at those addresses instead, and share
    the client port's limits.
    """

    def __init__(self, node: NodeApi, metrics: Metrics, client_server: Server, tls: NodeTls) -> None:
        config = self._config = node.config
        self._client_server = client_server
        limits = listeners.client_limits(config)
        cors_origins = split_list(config.cors)
        self._gateway = Gateway(
            client_server.serve,
            limits.message_bytes_max,
            config.inflight_bytes_max,
            config.max_txn_ops,
            node.environment.executor,
        )
        self._gateway.buffers = client_server.buffers
        # A *page* is a GET endpoint. The client port always serves the page /version, because clients of the JSON
        # gateway request that page before their first call.
        version_page: dict[str, Handler] = {"/version": probes.version}
        pages: dict[str, Handler] = {
            **version_page,
            **probes.Probes(node).pages(),
            "/metrics": metrics.handle_scrape,
        }
        client_pages = version_page if config.listen_metrics else pages
        HttpRouter(client_pages, self._gateway, cors_origins).attach(client_server)
        # The metrics server has no gRPC methods.
        self._metrics_server = Server({}, replace(limits, calls_max=METRICS_REQUESTS_MAX))
        self._metrics_server.tls = tls.client_port
        # This hint is appended to the error for a gRPC call that is sent to the metrics port by mistake.
        self._metrics_server.unknown_path_hint = f": this port is for metrics; clients use {config.advertise_client}"
        self._metrics_server.connections_max = METRICS_CONNECTIONS_MAX
        HttpRouter(pages, gateway=None, origins=cors_origins).attach(self._metrics_server)

    async def start(self) -> None:
        """Bind the HTTP and metrics addresses, or raise `BindError`. Call this before the client server starts."""
        if addresses := self._config.listen_client_http_urls:
            await listeners.bind(self._client_server, addresses, "listen_client_http_urls", is_http_only=True)
        settings = [name for name in ("listen_metrics", "listen_metrics_urls") if getattr(self._config, name)]
        for setting in settings:
            await listeners.bind(self._metrics_server, getattr(self._config, setting), setting, default_scheme="http")
        if settings:
            await self._metrics_server.start()

    async def stop(self) -> None:
        """Stop the metrics server and the gateway. Call this after the server on the client port has stopped."""
        await self._metrics_server.stop(0)  # no grace period
        self._gateway.close()
