"""TLS between a client and its cluster: which servers the client trusts, and the certificate it presents.

    AsyncClient("https://10.0.0.1:2379", tls=TLS(ca="ca.pem", cert="client.pem", key="client-key.pem"))

The files are read when `TLS` is created, so an invalid file is reported immediately. New connections use
files that were renewed since then.

A client connects either through `raftkv.rpc`, the project's own gRPC transport, or through the `grpc` library.
`TLS._secured` is for `raftkv.rpc`. `TLS._grpc_credentials` and `TLS._channel_options` are for the `grpc` library.
"""

from __future__ import annotations

import logging
import os
import ssl
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Final

from raftkv.client.connections.addresses import endpoint_variable
from raftkv.client.connections.credentials import VARIABLE_PREFIXES
from raftkv.client.errors import ConfigError
from raftkv.common.pickles import loads_older_pickles
from raftkv.common.user_text import read_env_variable
from raftkv.rpc import grpc_library
from raftkv.rpc.dialing import ClientTls
from raftkv.rpc.grpc_library import grpc
from raftkv.rpc.tls import CERTIFICATE, PRIVATE_KEY, load_certificate, read_pem

Pem = str | os.PathLike[str] | bytes
"""The path of a PEM file, or its contents as bytes."""

LOG: Final = logging.getLogger("raftkv")
_MARKERS: Final = {"ca": CERTIFICATE, "cert": CERTIFICATE, "key": PRIVATE_KEY}


@loads_older_pickles
@dataclass(frozen=True, slots=True, kw_only=True)
class TLS:
    """The certificates with which a client verifies the nodes and identifies itself.

    `ca`, `cert` and `key` are each a file's path, or the PEM text as bytes. `cert` and `key` are needed only if the
    nodes require a client certificate.

    ```python
    tls = raftkv.TLS(ca="ca.pem", cert="client.pem", key="client-key.pem")
    with raftkv.Client(tls=tls) as client:
        client.put("color", "green")
    ```

    `ca` may be an intermediate CA, and keys may be Ed25519.

    Raises:
        ConfigError: a file is unreadable or has the wrong content, or only one of `cert` and `key` is given. The error
            names the field.
    """

    ca: Pem | None = None
    """The CA certificates for verifying servers. None uses the root certificates of the `grpc` library, to which
    `raftkv.rpc` adds those of the system."""
    cert: Pem | None = None
    """The client's certificate chain, for servers that require a client certificate."""
    key: Pem | None = field(default=None, repr=False)
    """The private key of `cert`, not encrypted."""
    server_name: str | None = None
    """The name that the servers' certificates must contain. The default is each endpoint's host."""
    _paths: dict[str, Path] = field(default_factory=dict, init=False, repr=False, compare=False)  # by field name

    def __post_init__(self) -> None:
        if (self.cert is None) != (self.key is None):
            missing_field = "cert" if self.cert is None else "key"
            raise ConfigError(
                f"tls.{missing_field}", "missing: a certificate and its private key must be given together"
            )
        # Read the files now, because a relative path may resolve differently later.
        for name, marker in _MARKERS.items():
            source = getattr(self, name)
            object.__setattr__(self, name, _load_pem(f"tls.{name}", source, marker))
            # Remember only regular files for rereading, because a pipe can be read only once.
            if isinstance(source, str | os.PathLike) and Path(source).is_file():
                self._paths[name] = Path(source).absolute()

    def _secured(self) -> ClientTls:
        """Return these settings in the form used by `raftkv.rpc`.

        Raises:
            ConfigError: OpenSSL cannot use one of the files.
        """
        return ClientTls(self._context(), self.server_name, _Renewal(self).context)

    def _context(self) -> ssl.SSLContext:
        # The field that the error names if the next step fails.
        field_name = "tls.ca"
        try:
            if self.ca is None:
                context = ssl.create_default_context()
                roots = Path(grpc_library.load().__file__ or "").with_name("_cython") / "_credentials" / "roots.pem"
                if roots.exists():
                    context.load_verify_locations(roots)
            else:
                assert isinstance(self.ca, bytes)
                # Drop non-ASCII bytes, which may occur in the comments of a PEM file.
                context = ssl.create_default_context(cadata=self.ca.decode("ascii", "ignore"))
            field_name = "tls.cert"
            if self.cert is not None:
                assert isinstance(self.cert, bytes)
                assert isinstance(self.key, bytes)
                load_certificate(context, self.cert, self.key)
        except (ssl.SSLError, ValueError) as error:
            raise ConfigError(field_name, f"OpenSSL cannot use it: {error}") from None
        # Like gRPC, accept certificates without the extensions that strict X.509 checking requires.
        context.verify_flags &= ~ssl.VERIFY_X509_STRICT
        # As etcd does, trust an intermediate CA without its root.
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
        context.set_alpn_protocols(["h2"])
        return context

    def _grpc_credentials(self) -> grpc.ChannelCredentials:
        """Return the credentials for a gRPC channel."""
        assert not isinstance(self.ca, str | os.PathLike)
        assert not isinstance(self.cert, str | os.PathLike)
        assert not isinstance(self.key, str | os.PathLike)
        return grpc.ssl_channel_credentials(self.ca, self.key, self.cert)

    def _channel_options(self) -> dict[str, str]:
        """Return the additional gRPC channel options for these settings."""
        return {} if self.server_name is None else {"grpc.ssl_target_name_override": self.server_name}


class _Renewal:
    """Rereads the files of a `TLS` object, so that new connections use renewed certificates."""

    def __init__(self, tls: TLS) -> None:
        self._paths = tls._paths
        self._settings = tls
        self._context: ssl.SSLContext | None = None
        self._problem = ""

    def context(self) -> ssl.SSLContext | None:
        """Reread the files. Return an SSL context for their latest valid contents, or None if they never changed."""
        try:
            pems = {name: _load_pem(f"tls.{name}", path, _MARKERS[name]) for name, path in self._paths.items()}
            if any(pem != getattr(self._settings, name) for name, pem in pems.items()):
                settings = replace(self._settings, **pems)  # type: ignore[arg-type]
                self._context = settings._context()
                self._settings = settings
        except ConfigError as error:
            # The files may be in the middle of a renewal, for example with a new certificate but still the old key.
            if self._problem != str(error):
                self._problem = str(error)
                LOG.warning("raftkv client: keeping the previous TLS files: %s", error)
        return self._context


def tls_from_environment(endpoints_text: str = "") -> TLS | None:
    """Return TLS settings from RAFTKV_CACERT, RAFTKV_CERT and RAFTKV_KEY, or from their ETCDCTL_ equivalents.

    Return None unless an endpoint begins with https://. The endpoints come from `endpoints_text`, or else from
    RAFTKV_ENDPOINTS, or else from ETCDCTL_ENDPOINTS.
    """
    endpoints_text = endpoints_text or endpoint_variable()[1]
    if "https://" not in endpoints_text.lower():
        return None

    def path_from(name: str) -> str | None:
        return next(filter(None, (read_env_variable(prefix + name) for prefix in VARIABLE_PREFIXES)), None)

    return TLS(ca=path_from("CACERT"), cert=path_from("CERT"), key=path_from("KEY"))


def _load_pem(field_name: str, source: Pem | None, pem_label: bytes) -> bytes | None:
    """Return the PEM text of `source`. `pem_label` is the kind of content expected, as named in a BEGIN line."""
    try:
        return None if source is None else read_pem(source, pem_label)
    except ValueError as error:
        raise ConfigError(field_name, str(error)) from None
