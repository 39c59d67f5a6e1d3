"""TLS between a client and its cluster: which servers the client trusts, and the certificate it presents.

    AsyncClient("https://10.0.0.1:2379", tls=TLS(ca="ca.pem", cert="client.pem", key="client-key.pem"))

The files are read when `TLS` is created, so a bad file is reported then, by name.
"""

from __future__ import annotations

import os
import ssl
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

import grpc

from raftkv.client.connections.addresses import ENDPOINT_VARIABLES
from raftkv.client.connections.credentials import VARIABLE_PREFIXES
from raftkv.client.errors import ConfigError
from raftkv.rpc.dialing import Secured
from raftkv.rpc.tls import CERTIFICATE, PRIVATE_KEY, load_certificate, read_pem
from raftkv.user_text import variable

Pem = str | os.PathLike[str] | bytes
"""The path of a PEM file, or its contents as bytes."""

GRPC_AUTHORITIES: Final = Path(grpc.__file__).with_name("_cython") / "_credentials" / "roots.pem"


@dataclass(frozen=True, slots=True, kw_only=True)
class TLS:
    """How a client secures its connections. `ca`, `cert` and `key` are each a file's path, or the PEM text as bytes.

    Raises:
        ConfigError: a file cannot be read or holds something else, or `cert` is given without `key` or the reverse. The
            error names the field.
    """

    ca: Pem | None = None
    """Certificates of the authorities that may sign the servers' certificates. None: those that this machine or gRPC
    trusts."""
    cert: Pem | None = None
    """The client's certificate (and the chain above it), if the servers ask for one."""
    key: Pem | None = field(default=None, repr=False)
    """The private key of `cert`, not encrypted."""
    server_name: str | None = None
    """The name that the servers' certificates must contain, instead of the host of each endpoint."""

    def __post_init__(self) -> None:
        if (self.cert is None) != (self.key is None):
            missing = "cert" if self.cert is None else "key"
            raise ConfigError(f"tls.{missing}", "missing: a certificate and its private key go together")
        # Read once, now: later, a relative path may mean another file.
        for name, wanted in (("ca", CERTIFICATE), ("cert", CERTIFICATE), ("key", PRIVATE_KEY)):
            object.__setattr__(self, name, _pem(f"tls.{name}", getattr(self, name), wanted))

    def secured(self) -> Secured:
        """The settings for a connection of `raftkv.rpc`.

        Raises:
            ConfigError: OpenSSL cannot use one of the files.
        """
        step = "tls.ca"
        try:
            if self.ca is None:
                context = ssl.create_default_context()
                if GRPC_AUTHORITIES.exists():
                    context.load_verify_locations(GRPC_AUTHORITIES)
            else:
                assert isinstance(self.ca, bytes)
                context = ssl.create_default_context(cadata=self.ca.decode("ascii", "replace"))
            step = "tls.cert"
            if self.cert is not None:
                assert isinstance(self.cert, bytes)
                assert isinstance(self.key, bytes)
                load_certificate(context, self.cert, self.key)
        except (ssl.SSLError, ValueError) as error:
            raise ConfigError(step, f"OpenSSL cannot use it: {error}") from None
        # As in gRPC: certificates may lack the extensions that only the newest rules demand.
        context.verify_flags &= ~ssl.VERIFY_X509_STRICT
        context.set_alpn_protocols(["h2"])
        return Secured(context, self.server_name)

    def credentials(self) -> grpc.ChannelCredentials:
        """The credentials for a gRPC channel."""
        assert not isinstance(self.ca, str | os.PathLike)
        assert not isinstance(self.cert, str | os.PathLike)
        assert not isinstance(self.key, str | os.PathLike)
        return grpc.ssl_channel_credentials(self.ca, self.key, self.cert)

    def channel_options(self) -> dict[str, str]:
        """The options that the channel needs in addition."""
        return {} if self.server_name is None else {"grpc.ssl_target_name_override": self.server_name}


def tls_from_environment() -> TLS | None:
    """The files that RAFTKV_CACERT, RAFTKV_CERT and RAFTKV_KEY name, or etcdctl's variables.

    Returns None unless the endpoints in the environment begin with https://.
    """
    if "https://" not in next(filter(None, map(variable, ENDPOINT_VARIABLES)), "").lower():
        return None

    def path(name: str) -> str | None:
        return next(filter(None, (variable(prefix + name) for prefix in VARIABLE_PREFIXES)), None)

    return TLS(ca=path("CACERT"), cert=path("CERT"), key=path("KEY"))


def _pem(name: str, source: Pem | None, wanted: bytes) -> bytes | None:
    try:
        return None if source is None else read_pem(source, wanted)
    except ValueError as error:
        raise ConfigError(name, str(error)) from None
