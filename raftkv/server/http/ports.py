"""Puts the pages and the gateway on the ports of a node."""

from __future__ import annotations

from typing import Final

from raftkv.rpc.server import Server
from raftkv.server import listeners
from raftkv.server.http import probes
from raftkv.server.http.connection import Handler
from raftkv.server.http.gateway import Gateway
from raftkv.server.http.metrics import Metrics
from raftkv.server.http.router import Router
from raftkv.server.runtime import Runtime
from raftkv.server.services import Services
from raftkv.server.tls import NodeTls
from raftkv.user_text import split_list

METRICS_CONNECTIONS_MAX: Final = 16
"""Connections that may stay open at `--listen-metrics`. Further ones get one answer each."""


class HttpPorts:
    """HTTP on the port for clients, and the port of `--listen-metrics` if there is one."""

    def __init__(self, runtime: Runtime, services: Services, client_server: Server, tls: NodeTls) -> None:
        config = self._config = runtime.config
        limits, origins = listeners.client_limits(config), split_list(config.cors)
        self._gateway = Gateway(
            client_server.serve, limits.message_bytes_max, config.inflight_bytes_max, config.max_txn_ops
        )
        version: dict[str, Handler] = {"/version": probes.version}  # clients of the gateway ask for it first
        metrics = Metrics(runtime, services, client_server, tls)
        pages: dict[str, Handler] = {**version, **probes.Probes(runtime).pages(), "/metrics": metrics.answer}
        client_server.http1 = Router(version if config.listen_metrics else pages, self._gateway, origins).connection
        self._metrics_server = Server({}, limits)
        self._metrics_server.unknown_path_hint = f": this port is for metrics, clients use {config.advertise_client}"
        self._metrics_server.connections_max = METRICS_CONNECTIONS_MAX
        self._metrics_server.http1 = Router(pages, None, origins).connection

    async def start(self) -> None:
        """Listen at `--listen-metrics`. Raises `BindError`."""
        if self._config.listen_metrics:
            await listeners.bind(self._metrics_server, self._config.listen_metrics, "listen_metrics")
            await self._metrics_server.start()

    async def stop(self) -> None:
        """Call this after the server for clients has stopped."""
        await self._metrics_server.stop(0)
        self._gateway.close()
