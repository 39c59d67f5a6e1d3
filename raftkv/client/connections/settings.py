"""`PoolSettings`: the options of a client that decide how it connects, and that its clones cannot change."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, Final

from raftkv.client.connections.breaker import BreakerConfig
from raftkv.client.connections.tls import TLS
from raftkv.client.errors import ConfigError
from raftkv.client.options import (
    DISCOVERIES,
    ROUTINGS,
    TRANSPORTS,
    Discovery,
    Routing,
    Transport,
    check_choice,
    check_seconds,
)
from raftkv.rpc.grpc_library import grpc

# By default, raftkv and etcd disconnect a client that pings at shorter intervals than this.
KEEPALIVE_MIN_S: Final = 5.0
# The keepalive interval needs an upper limit, because gRPC stores it as milliseconds in a 32-bit integer.
KEEPALIVE_MAX_S: Final = 86_400.0


@dataclass(frozen=True, slots=True, kw_only=True)
class PoolSettings:
    """A client's connection settings. An invalid value raises ConfigError.

    Each field is an argument of `AsyncClient`, whose docstring describes it.
    """

    routing: Routing = "auto"
    discover: Discovery = "replacements"
    breaker: BreakerConfig = field(default_factory=BreakerConfig)
    lost_after_s: float = 10.0
    keepalive_s: float = 10.0
    tls: TLS | None = None
    transport: Transport = "auto"
    channel_options: tuple[tuple[str, Any], ...] = ()
    interceptors: tuple[grpc.aio.ClientInterceptor, ...] = ()

    def __post_init__(self) -> None:
        check_choice("routing", self.routing, ROUTINGS)
        check_choice("discover", self.discover, DISCOVERIES)
        check_choice("transport", self.transport, TRANSPORTS)
        for name in ("lost_after_s", "keepalive_s"):
            object.__setattr__(self, name, check_seconds(name, getattr(self, name)))
        if not KEEPALIVE_MIN_S <= self.keepalive_s <= KEEPALIVE_MAX_S:
            limits = f"from {KEEPALIVE_MIN_S:g} s, the shortest interval that nodes accept, to {KEEPALIVE_MAX_S:g} s"
            raise ConfigError("keepalive_s", f"{self.keepalive_s} must be {limits}")
        if self.tls is not None and not isinstance(self.tls, TLS):
            kind = type(self.tls).__name__  # type: ignore[unreachable]
            raise ConfigError("tls", f"must be None or a `raftkv.TLS`, such as TLS(ca=PATH), not {kind}")

    @property
    def uses_grpcio(self) -> bool:
        """Whether the client uses grpc.aio instead of `raftkv.rpc`, the project's own transport.

        Channel options and interceptors imply grpc.aio, because `raftkv.rpc` supports neither.
        """
        return self.transport == "grpcio" or bool(self.channel_options or self.interceptors)
