"""Attaches the HTTP endpoints (version, health, metrics and the JSON gateway) to a node's ports."""

from __future__ import annotations

from typing import Final

from raftkv.rpc.server import Server
from raftkv.server import listeners
from raftkv.server.http import probes  # serves /version, /health, /livez and /readyz
from raftkv.server.http.connection import Handler
from raftkv.server.http.gateway import Gateway
from raftkv.server.http.metrics import Metrics
from raftkv.server.http.router import HttpRouter
from raftkv.server.runtime import Runtime
from raftkv.server.services import Services
from raftkv.server.tls import NodeTls
from raftkv.user_text import split_list

METRICS_CONNECTIONS_MAX: Final = 16
"""The maximum number of persistent connections to the metrics port. Extra connections are closed after one response."""


class HttpPorts:
    """Serves HTTP on the client port and, if `--listen-metrics` is set, on a separate metrics port.

    If there is a metrics port, the health checks and /metrics are served only there.
    """

    def __init__(self, runtime: Runtime, services: Services, client_server: Server, tls: NodeTls) -> None:
        """
        Args:
            runtime: the running node.
            services: the node's gRPC services.
            client_server: the gRPC server on the client port.
        """
        config = self._config = runtime.config
        limits, cors_origins = listeners.client_limits(config), split_list(config.cors)
        self._gateway = Gateway(
            client_server.serve, limits.message_bytes_max, config.inflight_bytes_max, config.max_txn_ops
        )
        self._gateway.buffers = client_server.buffers
        # A *page* is a GET endpoint. The client port always serves the page /version, because clients of the JSON
        # gateway request that page before their first call.
        version_page: dict[str, Handler] = {"/version": probes.version}
        metrics = Metrics(runtime, services, client_server, tls)
        pages: dict[str, Handler] = {
            **version_page,
            **probes.Probes(runtime).pages(),
            "/metrics": metrics.handle_scrape,
        }
        client_pages = version_page if config.listen_metrics else pages
        # A gRPC server calls its `http1_factory` for each connection that speaks HTTP/1.1.
        client_server.http1_factory = HttpRouter(client_pages, self._gateway, cors_origins).create_connection
        self._metrics_server = Server({}, limits)  # a gRPC server without methods
        # This hint is appended to the error for a gRPC call that is sent to the metrics port by mistake.
        self._metrics_server.unknown_path_hint = f": this port is for metrics; clients use {config.advertise_client}"
        self._metrics_server.connections_max = METRICS_CONNECTIONS_MAX
        self._metrics_server.http1_factory = HttpRouter(pages, gateway=None, origins=cors_origins).create_connection

    async def start(self) -> None:
        """Start listening on the metrics port, if one is configured. Raise `BindError` on failure."""
        if self._config.listen_metrics:
            await listeners.bind(self._metrics_server, self._config.listen_metrics, field="listen_metrics")
            await self._metrics_server.start()

    async def stop(self) -> None:
        """Stop the metrics server and the gateway. Call this after the server on the client port has stopped."""
        await self._metrics_server.stop(0)  # no grace period
        self._gateway.close()
