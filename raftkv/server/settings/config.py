"""`NodeConfig`, the settings of one node, and the functions that parse and validate them at startup.

The fields of `NodeConfig` define the flags, environment variables, configuration file keys and reference page of
`raftkv node`. A field's metadata may have:

    help            the text that users read
    least, most     the smallest and the largest number allowed
    choices         the allowed words
    unit            the unit of the number. A time field's name also ends in the unit, as in `tick_ms`
    duration        the default as text, such as "10m". Present only if the flag accepts durations. The field itself
                    holds seconds
    etcd            etcd's name for the flag, which is accepted as an alias

An address setting is normalized to comma-separated `host:port` items. An item keeps its scheme only if the scheme is an
exception for its port: `http://` for a plaintext client address of a node with TLS, and `https://` for a metrics
address.

A parameter named `token` is the setting `initial_cluster_token`. A parameter named `field_name` is the setting that an
error should name.
"""

from __future__ import annotations

import difflib
import hashlib
import ipaddress
import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, fields
from pathlib import Path
from typing import Any, Final, Literal, TypeVar

from raftkv.common.cluster_size import MEMBERS_MAX
from raftkv.common.host_port import join_host_port, split_host_port
from raftkv.common.user_text import split_list, unquoted
from raftkv.raft.quorum import quorum_size
from raftkv.raft.types import ConfState
from raftkv.server.errors import ConfigError
from raftkv.server.settings.cipher_suites import openssl_ciphers
from raftkv.server.settings.jwt_settings import TOKEN_TTL_S_MAX, load_jwt_settings
from raftkv.server.settings.retention import parse_retention

T = TypeVar("T")

MIB: Final = 1024 * 1024
TICK_MS: Final = 10
# The maximum number of addresses that a node may advertise for each of its ports.
ADVERTISED_MAX: Final = 16
NAME_PATTERN = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}")
_HOST = re.compile(r"[A-Za-z0-9_](?:[A-Za-z0-9_-]*[A-Za-z0-9_])?(?:\.[A-Za-z0-9_](?:[A-Za-z0-9_-]*[A-Za-z0-9_])?)*\.?")
_PORT = re.compile(r"[0-9]{1,5}")
_UNEXPANDED_SHELL_SYNTAX = re.compile(r"^~|\$\{|\$[A-Z_]+(/|$)")  # ~, ${NAME} or $NAME
_LOOPBACK = re.compile(r"(https?://)?(127\.|localhost:|\[::1\])")

# Pairs of (setting, another setting that it requires).
_TLS_DEPENDENCIES: Final = (
    ("cert_file", "key_file"),
    ("key_file", "cert_file"),
    ("trusted_ca_file", "cert_file"),
    ("client_cert_auth", "trusted_ca_file"),
    ("peer_cert_file", "peer_key_file"),
    ("peer_cert_file", "peer_trusted_ca_file"),
    ("peer_key_file", "peer_cert_file"),
    ("peer_trusted_ca_file", "peer_cert_file"),
    ("peer_client_cert_auth", "peer_cert_file"),
    ("peer_cert_allowed_cn", "peer_cert_file"),
    ("peer_cert_exact_cn", "peer_cert_allowed_cn"),
    ("peer_cert_allowed_hostname", "peer_cert_file"),
    ("peer_crl_file", "peer_cert_file"),
    ("client_cert_allowed_cn", "trusted_ca_file"),
    ("client_cert_allowed_hostname", "trusted_ca_file"),
    ("client_crl_file", "trusted_ca_file"),
)
# Maps each address setting to the certificate setting that enables TLS for those addresses.
_CERTIFICATE_SETTINGS: Final = {
    **dict.fromkeys(("listen_client", "listen_client_http_urls", "advertise_client", "join"), "cert_file"),
    **dict.fromkeys(("listen_peer", "advertise_peer"), "peer_cert_file"),
}


def _option(default: T, help_text: str, **metadata: Any) -> T:
    """Return a dataclass field with a default and metadata. The return type is declared as `T` to satisfy mypy."""
    result: T = field(default=default, metadata={"help": help_text, **metadata})
    return result


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeConfig:
    """The settings of one node. Every field is checked; an invalid one raises `ConfigError`."""

    name: str = field(
        metadata={"help": "This node's name, as in --initial-cluster. Use letters, digits, '.', '_' and '-'."}
    )
    data_dir: Path = field(metadata={"help": "Directory for this node's log and state; created if missing."})
    listen_client: str = _option(
        "127.0.0.1:2379",
        "Comma-separated host:port addresses on which to listen for clients.",
        etcd="listen-client-urls",
    )
    listen_client_http_urls: str = _option(
        "",
        "Serve HTTP (the JSON gateway, /version, /metrics and the health checks) on these comma-separated addresses, "
        "and only gRPC on --listen-client. An address uses the client port's TLS settings unless it begins with "
        "http://.",
    )
    listen_peer: str = _option(
        "127.0.0.1:2380",
        "Comma-separated host:port addresses on which to listen for other nodes.",
        etcd="listen-peer-urls",
    )
    advertise_client: str = _option(
        "",
        "Comma-separated host:port addresses at which clients reach this node. Defaults to --listen-client, where "
        "0.0.0.0 is replaced by the host of --advertise-peer.",
        etcd="advertise-client-urls",
    )
    advertise_peer: str = _option(
        "",
        "Comma-separated host:port addresses at which other nodes reach this node. Defaults to this node's address in "
        "--initial-cluster, or to --listen-peer if --initial-cluster is not set.",
        etcd="initial-advertise-peer-urls",
    )
    initial_cluster: Mapping[str, str] = field(
        default_factory=dict,
        metadata={
            "help": "The initial members and their peer addresses: n1=host:port,n2=host:port. "
            "The default is this node alone."
        },
    )
    initial_cluster_state: Literal["new", "existing"] = _option(
        "new",
        "With `new`, a node without data may form a new cluster. With `existing`, it waits for the running cluster "
        "instead. Use `existing` after the cluster's first start, and after `raftkv member add`.",
        choices=("new", "existing"),
    )
    initial_cluster_token: str = _option(
        "raftkv-cluster", "Distinguishes clusters that were created with the same names and addresses."
    )
    join: str = _option(
        "",
        "Join a running cluster by contacting its members at these comma-separated client or peer addresses "
        "(host:port). Ignored once the node has joined.",
    )
    rejoin: bool = _option(
        False,
        "Rejoin the cluster automatically after a disk replacement, without `raftkv member replace`. A node with "
        "damaged files also rejoins, if a majority is running without it. A node that has no data and is not a member "
        "asks to be added.",
    )
    listen_metrics: str = _option(
        "",
        "Serve /metrics, /health, /livez and /readyz on these comma-separated host:port addresses instead of on "
        "--listen-client. An address with https:// uses the client port's TLS settings.",
    )
    listen_metrics_urls: str = _option(
        "", "Like --listen-metrics, but the metrics and health checks also remain available on --listen-client."
    )
    cors: str = _option(
        "", "Origins whose web pages may call this node over HTTP, such as https://app.example.com; * allows all."
    )
    cert_file: str = _option(
        "", "The certificate (PEM) that this node presents to clients. Enables TLS on the client port."
    )
    key_file: str = _option("", "The unencrypted private key for --cert-file.")
    trusted_ca_file: str = _option("", "Require clients to present a certificate signed by a CA in this file.")
    client_cert_auth: bool = _option(
        False, "Use the common name in a client's certificate as its user name. Requires --trusted-ca-file."
    )
    client_cert_allowed_cn: str = _option("", "Accept a client only if its certificate has one of these common names.")
    client_cert_allowed_hostname: str = _option(
        "", "Accept a client only if its certificate is valid for one of these host names or IP addresses."
    )
    client_crl_file: str = _option("", "Reject client certificates that are in this revocation list (PEM or DER).")
    peer_cert_file: str = _option(
        "", "The certificate (PEM) that this node presents to other nodes. Enables mutual TLS between nodes."
    )
    peer_key_file: str = _option("", "The unencrypted private key for --peer-cert-file.")
    peer_trusted_ca_file: str = _option("", "Require other nodes to present a certificate signed by a CA in this file.")
    peer_client_cert_auth: bool = _option(
        False, "Accepted for compatibility with etcd. With --peer-cert-file, peer certificates are always verified."
    )
    peer_cert_allowed_cn: str = _option(
        "", "Accept a connection from another node only if its certificate has one of these common names."
    )
    peer_cert_exact_cn: bool = _option(
        False, "Has no effect. Only commas separate the names in --peer-cert-allowed-cn."
    )
    peer_cert_allowed_hostname: str = _option("", "Like --client-cert-allowed-hostname, for other nodes.")
    peer_crl_file: str = _option("", "Like --client-crl-file, for other nodes.")
    tls_min_version: Literal["TLS1.2", "TLS1.3"] = _option(
        "TLS1.2", "The oldest TLS version that this node allows.", choices=("TLS1.2", "TLS1.3")
    )
    tls_max_version: Literal["TLS1.2", "TLS1.3"] = _option(
        "TLS1.3", "The newest TLS version that this node allows.", choices=("TLS1.2", "TLS1.3")
    )
    cipher_suites: str = _option(
        "",
        "The allowed TLS 1.2 cipher suites, named as in Go, such as TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256. As in "
        "etcd, the TLS 1.3 suites cannot be restricted.",
    )
    allow_plaintext: bool = _option(
        False,
        "Also accept plaintext connections, and connect in plaintext to nodes that have no TLS yet. Use this while "
        "migrating a cluster to TLS.",
    )
    tick_ms: int = _option(
        TICK_MS, "The resolution of the clock that times heartbeats and elections.", unit="ms", least=1, most=1000
    )
    heartbeat_ms: int = _option(
        50, "The interval between the leader's heartbeats.", unit="ms", least=1, most=60_000, etcd="heartbeat-interval"
    )
    election_ms: int = _option(
        400,
        "The base election timeout: how long a follower waits for a silent leader before it starts an election. Must "
        "be at least five heartbeat intervals. Each node adapts its actual timeout to the network.",
        unit="ms",
        least=5,
        most=600_000,
        etcd="election-timeout",
    )
    request_timeout_s: float = _option(
        7.0,
        "The longest time that a request waits for the cluster. For comparison, etcd uses 5 s plus two election "
        "timeouts.",
        unit="s",
        least=0.1,
        most=3600.0,
    )
    max_request_bytes: int = _option(
        1_572_864, "The maximum size of a write request.", unit="bytes", least=1024, most=64 * MIB
    )
    max_txn_ops: int = _option(
        128,
        "The maximum number of operations in a transaction. The same limit applies to its comparisons.",
        least=1,
        most=100_000,
    )
    max_key_bytes: int = _option(
        0,
        "The maximum key length. With 0, only --max-request-bytes limits the length.",
        unit="bytes",
        least=0,
        most=64 * MIB,
    )
    watch_progress_notify_interval: float = _option(
        600.0,
        "How often an idle watch with progress_notify is sent the current revision. Give a duration such as 10m or "
        "1m30s, or a number of seconds.",
        duration="10m",
        least=0.1,
        most=31_536_000.0,
    )
    # The default exceeds the default of `inflight_requests_max`, so that an overloaded node rejects requests before
    # clients start to queue them.
    max_concurrent_streams: int = _option(
        65_536,
        "The maximum number of concurrent calls on one client connection. Clients queue any further calls, or open "
        "another connection.",
        least=1,
        most=(1 << 32) - 1,
    )
    grpc_keepalive_min_time: float = _option(
        5.0,
        "The shortest allowed interval between a client's pings. A client that keeps pinging faster is disconnected.",
        duration="5s",
        least=0.001,
        most=86_400.0,
    )
    inflight_requests_max: int = _option(
        10_000,
        "The maximum number of in-flight requests on this node. Further requests fail with RESOURCE_EXHAUSTED.",
        least=1,
        most=10_000_000,
    )
    inflight_bytes_max: int = _option(
        64 * MIB,
        "The maximum total size of in-flight requests on this node. Further requests fail with RESOURCE_EXHAUSTED.",
        unit="bytes",
        least=MIB,
        most=1 << 40,
    )
    max_response_bytes: int = _option(
        512 * MIB,
        "The maximum size of a response. Read larger ranges in pages. All responses that clients have not read yet "
        "may together use this much memory plus 64 MiB.",
        unit="bytes",
        least=16 * MIB,
        most=2000 * MIB,
    )
    index_bytes_max: int = _option(
        64 * MIB,
        "The memory limit for the index of current keys and their cached values. Each key takes 160 bytes plus its "
        "length. Keys that do not fit are read from disk.",
        unit="bytes",
        least=MIB,
        most=1 << 40,
    )
    client_requests_per_s: int = _option(
        0,
        "This node's limit on requests per second from each user or, without authentication, from each IP address. 0 "
        "means no limit.",
        least=0,
        most=1 << 30,
    )
    client_bytes_per_s: int = _option(
        0,
        "Like --client-requests-per-s, but limits request and response bytes per second. 0 means no limit.",
        unit="bytes",
        least=0,
        most=1 << 40,
    )
    auth_token: str = _option(
        "simple",
        "The type of auth token: `simple` or `jwt,priv-key=FILE,sign-method=RS256`. Must be the same on all nodes.",
    )
    auth_token_ttl: int = _option(
        300,
        "A simple token expires after being unused for this long. This is also the default lifetime of a JWT.",
        unit="s",
        least=1,
        most=TOKEN_TTL_S_MAX,
    )
    strict_auth: bool = _option(
        False,
        "While authentication is enabled, require a login to read the member list or a node's status, and the root "
        "role to read the auth status or list leases.",
    )
    bcrypt_cost: int = _option(
        10, "The bcrypt cost of new password hashes. Adding 1 doubles the hashing time.", least=4, most=16
    )
    apply_lag_max: int = _option(
        5_000,
        "The node reports itself as unhealthy (`restoring`) while more than this many committed entries are waiting "
        "to be applied.",
        least=1,
        most=1 << 40,
    )
    ready_timeout: float = _option(
        0.0,
        "Under systemd, report readiness after this long even without a quorum, so that the machine finishes booting. "
        "With 0, the node waits for a quorum.",
        duration="0",
        least=0.0,
        most=86_400.0,
    )
    backup_max_age: float = _option(
        0.0,
        "Report the condition `backup_overdue` if no backup has been taken from this node for this long. 0 disables "
        "the check.",
        duration="0",
        least=0.0,
        most=31_536_000.0,
    )
    snapshot_entries: int = _option(
        10_000,
        "Compact the Raft log when it has grown by this many entries.",
        least=1,
        most=1 << 40,
        etcd="snapshot-count",
    )
    snapshot_log_bytes: int = _option(
        64 * MIB, "Compact the Raft log when it has grown by this size.", unit="bytes", least=1024, most=1 << 40
    )
    snapshot_catchup_entries: int = _option(
        5_000,
        "The number of recent entries that log compaction keeps, so that lagging followers need no snapshot.",
        least=0,
        most=1 << 40,
    )
    quota_backend_bytes: int = _option(
        2048 * MIB,
        "The maximum size of the stored data. Reaching it raises the NOSPACE alarm, which blocks writes that need "
        "space.",
        unit="bytes",
        least=MIB,
        most=1 << 50,
    )
    auto_compaction_mode: Literal["periodic", "revision"] = _option(
        "periodic",
        "Whether --auto-compaction-retention is a duration (`periodic`) or a number of revisions (`revision`).",
        choices=("periodic", "revision"),
    )
    auto_compaction_retention: str = _option(
        "",
        "How much key history to keep. In periodic mode, give a duration such as 30m or 1h30m, or a number of hours. "
        "In revision mode, give a number of revisions. 0 keeps all history. By default, old history is compacted when "
        "the stored data approaches its quota.",
    )
    log_level: Literal["debug", "info", "warning", "error"] = _option(
        "info", "The minimum severity of logged messages.", choices=("debug", "info", "warning", "error")
    )
    log_format: Literal["auto", "console", "json"] = _option(
        "auto",
        "The log format. `auto` selects `console` on a terminal and `json` otherwise.",
        choices=("auto", "console", "json"),
    )

    def __post_init__(self) -> None:
        if not NAME_PATTERN.fullmatch(self.name):
            raise ConfigError("name", f"{self.name!r} must be 1 to 63 letters, digits, '.', '_' or '-'")
        _check_bounds(self)
        set_field = object.__setattr__  # the dataclass is frozen
        set_field(self, "data_dir", Path(self.data_dir))
        if _UNEXPANDED_SHELL_SYNTAX.search(str(self.data_dir)) and not self.data_dir.exists():
            raise ConfigError("data_dir", f"{self.data_dir}: only a shell expands ~ and $NAME; give the full path")
        if self.data_dir.exists() and not self.data_dir.is_dir():
            raise ConfigError("data_dir", f"{self.data_dir} is not a directory")
        _check_tls(self)
        set_field(self, "cors", ",".join(map(_parse_origin, split_list(self.cors))))
        # An http:// prefix marks a plaintext client address on a node with TLS. With `allow_plaintext`, the prefix is
        # dropped, because every client address then accepts both TLS and plaintext.
        plaintext = "http" if self.cert_file and not self.allow_plaintext else ""
        set_field(self, "listen_client", parse_addresses("listen_client", self.listen_client, plaintext))
        set_field(self, "listen_peer", parse_addresses("listen_peer", self.listen_peer))
        for name, kept_scheme in (
            ("listen_client_http_urls", plaintext),
            ("listen_metrics", "https"),
            ("listen_metrics_urls", "https"),
            ("advertise_client", plaintext),
            ("advertise_peer", ""),
        ):
            if text := getattr(self, name):
                parse = _parse_advertised if name.startswith("advertise") else parse_addresses
                set_field(self, name, parse(name, text, kept_scheme))
        if self.join:
            set_field(self, "join", _parse_join(self))
        # These two calls only validate their settings.
        load_jwt_settings(self.auth_token)
        parse_retention(self.auto_compaction_mode, self.auto_compaction_retention)
        _check_ports_differ(self)
        if not self.initial_cluster_token or len(self.initial_cluster_token) > 256:
            raise ConfigError("initial_cluster_token", "must have 1 to 256 characters")
        set_field(self, "initial_cluster", _parse_initial_members(self))
        set_field(self, "advertise_peer", self.advertise_peer or self.initial_cluster[self.name])
        set_field(self, "advertise_client", self.advertise_client or _default_advertise_client(self))
        if self.tick_ms in (TICK_MS, self.heartbeat_ms):
            # If `tick_ms` is the default or equals the heartbeat interval, `heartbeat_ms` and `election_ms` need not be
            # multiples of it. They are later rounded down to whole ticks.
            set_field(self, "tick_ms", min(self.tick_ms, self.heartbeat_ms))
        elif self.heartbeat_ms % self.tick_ms or self.election_ms % self.tick_ms:
            raise ConfigError(
                "tick_ms", f"heartbeat_ms and election_ms must be multiples of this value ({self.tick_ms})"
            )
        if self.election_ms < 5 * self.heartbeat_ms:
            raise ConfigError(
                "election_ms", f"{self.election_ms} must be at least 5 x heartbeat_ms ({5 * self.heartbeat_ms})"
            )
        set_field(self, "max_key_bytes", self.max_key_bytes or self.max_request_bytes)
        if self.max_key_bytes > self.max_request_bytes:
            raise ConfigError("max_key_bytes", f"{self.max_key_bytes} exceeds max_request_bytes")
        if self.inflight_bytes_max < self.max_request_bytes:
            raise ConfigError("inflight_bytes_max", f"must be at least max_request_bytes ({self.max_request_bytes})")

    @property
    def peers(self) -> dict[str, str]:
        """The peer address of every other member of `initial_cluster`, by name."""
        return {name: address for name, address in self.initial_cluster.items() if name != self.name}

    @property
    def peer_address(self) -> str:
        """The single peer address that other nodes use until this node has published all of its addresses."""
        addresses = self.advertise_peer.split(",")
        return self.initial_cluster[self.name] if self.initial_cluster[self.name] in addresses else addresses[0]

    @property
    def client_urls(self) -> list[str]:
        """The client URLs that this node publishes in the member list."""
        return [each if "://" in each else self._url(each, self.cert_file) for each in self.advertise_client.split(",")]

    @property
    def peer_urls(self) -> list[str]:
        """The peer URLs that this node publishes in the member list."""
        return [self.peer_url(address) for address in self.advertise_peer.split(",")]

    def peer_url(self, address: str) -> str:
        """Return the URL for a peer address."""
        return self._url(address, self.peer_cert_file)

    def _url(self, address: str, cert_file: str) -> str:
        # Clients connect to the URLs in the member list. During a migration to TLS (`allow_plaintext`), some clients
        # have no certificates yet, so the scheme stays http.
        return f"{'https' if cert_file and not self.allow_plaintext else 'http'}://{address}"

    def exposure(self, auth_enabled: bool) -> str:
        """Describe the ports that other machines can reach without TLS or authentication. Return "" if none."""
        exposures = []
        client_addresses = split_list(f"{self.listen_client},{self.listen_client_http_urls}")
        plaintext_first = sorted(client_addresses, key=lambda address: "://" not in address)
        if not _LOOPBACK.match(address := _most_public_address(",".join(plaintext_first))):
            missing_protections = (
                [] if self.cert_file and not self.allow_plaintext and "://" not in address else ["TLS"]
            )
            # Client certificates count as authentication if TLS is mandatory and `trusted_ca_file` is set.
            if not auth_enabled and (missing_protections or not self.trusted_ca_file):
                missing_protections.append("authentication")
            if missing_protections:
                exposures.append(f"clients reach {address} without {' and '.join(missing_protections)}")
        address = _most_public_address(self.listen_peer)
        if not _LOOPBACK.match(address) and (self.allow_plaintext or not self.peer_cert_file):
            exposures.append(f"peers reach {address} without TLS")
        return "; ".join(exposures)

    @property
    def member_id(self) -> int:
        """This node's member id in a new cluster. A node that joins a running cluster is assigned an id instead."""
        return member_id(self.name, self.initial_cluster[self.name], self.initial_cluster_token)

    @property
    def cluster_id(self) -> int:
        """The id of the new cluster that the members of `initial_cluster` form."""
        return cluster_id(self.initial_cluster, self.initial_cluster_token)


def member_id(name: str, peer_address: str, token: str) -> int:
    """Return the nonzero 64-bit id of an initial member. Every node computes the same id."""
    return _hash("member", token, name, peer_address)


def cluster_id(initial_cluster: Mapping[str, str], token: str) -> int:
    """Return the nonzero 64-bit id of a cluster. The order of the initial members does not affect it."""
    return _hash("cluster", token, *(f"{name}={address}" for name, address in sorted(initial_cluster.items())))


def parse_addresses(field_name: str, text: str, kept_scheme: str = "") -> str:
    """Apply `parse_address` to each address in a comma-separated list, and drop duplicates.

    The scheme of a URL is removed, unless it is `kept_scheme`.

    Raises:
        ConfigError: an address is invalid.
    """
    prefix = f"{kept_scheme}://"
    parts = split_list(text) or [text]
    return ",".join(
        dict.fromkeys(
            (prefix if part.lower().startswith(prefix) else "") + parse_address(field_name, part) for part in parts
        )
    )


def parse_address(field_name: str, text: str) -> str:
    """Normalize an address or a URL to `host:port`. IPv6 hosts are written in brackets.

    Raises:
        ConfigError: the address is invalid. The error refers to the setting `field_name`.
    """
    if len(addresses := split_list(text)) > 1:
        raise ConfigError(field_name, f"{text!r} has {len(addresses)} addresses; expected a single host:port")
    address = unquoted(text)
    scheme, separator, after_scheme = address.partition("://")
    if separator:
        if scheme.lower() not in ("http", "https"):
            raise ConfigError(field_name, f"{text!r} must be host:port, http://host:port or https://host:port")
        address = after_scheme
    address = address.removesuffix("/")
    host, port = split_host_port(address, keep_brackets=True)
    if not host or not has_port(address):
        raise ConfigError(field_name, f"{text!r} must be host:port with a port from 1 to 65535")
    return f"{_parse_host(field_name, text, host)}:{int(port)}"


def address_of(url: str) -> str:
    """Return the `host:port` part of a member's URL."""
    return url.rpartition("://")[2]


def check_https(config: NodeConfig, field_name: str, text: str, certificate: str) -> None:
    """Reject an https:// address if no certificate is configured. Otherwise the user would assume that TLS is on.

    Args:
        field_name, text: the name and value of an address setting.
        certificate: the name of the corresponding certificate setting, such as "cert_file".
    Raises:
        ConfigError: `text` contains an https:// address, and no certificate is configured.
    """
    if "https://" in text.lower() and not getattr(config, certificate):
        raise ConfigError(field_name, f"{text!r}: TLS needs {_flag(certificate)}")


def has_port(address: str) -> bool:
    """Return whether `address` ends with a valid port. Addresses from other nodes can lack a port."""
    port = _PORT.fullmatch(split_host_port(address)[1])
    return port is not None and 1 <= int(port[0]) <= 65535


def is_wildcard(address: str) -> bool:
    """Return whether `address` stands for all addresses of a machine."""
    return split_host_port(address_of(address))[0] in ("0.0.0.0", "::")


def founding_conf(initial_cluster: Mapping[str, str], token: str) -> ConfState:
    """Return the initial membership of a new cluster, in which all members are voters.

    The cluster forms only when all its *founders* are running. The founders are the first members in name order, just
    enough for a majority. In a cluster of n1, n2 and n3, they are n1 and n2. Requiring the same members every time
    keeps members that have lost their disks from forming the cluster a second time.
    """
    ids = {name: member_id(name, address, token) for name, address in initial_cluster.items()}
    founders = [ids[name] for name in sorted(ids)][: quorum_size(len(ids))]
    return ConfState(tuple(sorted(ids.values())), founders=tuple(founders))


def parse_initial_cluster(text: str) -> dict[str, str]:
    """Parse `n1=host:port,n2=host:port` into a dict from name to peer address, preserving the order.

    A name may be repeated with further addresses. One of those addresses is chosen, and is used until the member has
    published its full list. Member ids depend on the chosen address, so the choice must not depend on the order in
    which the addresses are listed.

    Raises:
        ConfigError: a part is malformed, or two members have the same address.
    """
    addresses: dict[str, list[str]] = {}
    for part in split_list(re.sub(r"\s*=\s*", "=", text)):
        name, separator, address = part.partition("=")
        if not separator:
            raise ConfigError("initial_cluster", f"{part!r} must be NAME=host:port")
        addresses.setdefault(name, []).append(parse_address("initial_cluster", address))
    members = {name: _most_public_address(",".join(sorted(each))) for name, each in addresses.items()}
    return _parse_members(members, "initial_cluster")


def did_you_mean_hint(word: str, known: Iterable[str], aliases: Mapping[str, str] | None = None) -> str:
    """Return the hint `; did you mean 'x'?` for the closest match in `known`, or "" if nothing is similar.

    `aliases` maps alternative names to known names. If an alias is the closest match, the hint shows its known name.
    """
    names = {name: name for name in known} | dict(aliases or {})
    matches = difflib.get_close_matches(word, names, n=1, cutoff=0.5)
    return f"; did you mean {names[matches[0]]!r}?" if matches else ""


def _check_bounds(config: NodeConfig) -> None:
    for setting in fields(config):
        value = getattr(config, setting.name)
        metadata = setting.metadata
        if "choices" in metadata and value not in metadata["choices"]:
            raise ConfigError(setting.name, f"{value!r} must be one of {', '.join(metadata['choices'])}")
        if "least" not in metadata or value is None:
            continue
        # A setting accepts floats only if its lower bound is a float.
        if isinstance(value, bool) or not isinstance(
            value, int | float if isinstance(metadata["least"], float) else int
        ):
            raise ConfigError(setting.name, f"{value!r} must be a number")
        if not metadata["least"] <= value <= metadata["most"]:
            raise ConfigError(setting.name, f"{value} must be from {metadata['least']} to {metadata['most']}")


def _flag(field_name: str) -> str:
    return "--" + field_name.replace("_", "-")


def _check_tls(config: NodeConfig) -> None:
    for setting, required_setting in _TLS_DEPENDENCIES:
        if getattr(config, setting) and not getattr(config, required_setting):
            raise ConfigError(required_setting, f"missing: {_flag(setting)} needs it")
    for name, certificate in _CERTIFICATE_SETTINGS.items():
        text = getattr(config, name)
        check_https(config, name, text, certificate)
        is_plaintext = [part.lower().startswith("http://") for part in split_list(text)]
        if not any(is_plaintext) or not getattr(config, certificate) or config.allow_plaintext:
            continue
        if name == "listen_client_http_urls":
            # The addresses of `listen_client_http_urls` may all be plaintext, because they only supplement those of
            # `listen_client`.
            continue
        # The client port may have plaintext addresses, provided that it also has an address with TLS. Connections
        # between nodes must either all use TLS or all be plaintext.
        if all(is_plaintext) or name not in ("listen_client", "advertise_client"):
            raise ConfigError(name, f"{text!r}: with {_flag(certificate)} this port requires TLS; use https://")
    for name in ("listen_metrics", "listen_metrics_urls"):
        check_https(config, name, getattr(config, name), "cert_file")
    if config.tls_min_version > config.tls_max_version:
        raise ConfigError("tls_max_version", f"must be at least --tls-min-version ({config.tls_min_version})")
    if config.cipher_suites and not openssl_ciphers(config.cipher_suites) and config.tls_max_version == "TLS1.2":
        raise ConfigError("cipher_suites", "lists no suite of TLS 1.2, which --tls-max-version requires")


def _check_ports_differ(config: NodeConfig) -> None:
    users: dict[str, str] = {}
    for name in ("listen_client", "listen_client_http_urls", "listen_peer", "listen_metrics", "listen_metrics_urls"):
        for address in map(address_of, split_list(getattr(config, name))):
            if address in users:
                advice = "use another port" if "metrics" in name else "the ports must differ"
                raise ConfigError(name, f"{address} is also used for {users[address]}; {advice}")
            users[address] = name


def _parse_origin(text: str) -> str:
    origin = text.lower().removesuffix("/")
    if not re.fullmatch(r"\*|https?://[a-z0-9_.:\[\]-]+", origin):
        raise ConfigError("cors", f"{text!r} must be * or an origin such as https://app.example.com, without a path")
    return origin


def _parse_members(members: Mapping[str, str], field_name: str) -> dict[str, str]:
    checked: dict[str, str] = {}
    name_by_address: dict[str, str] = {}
    if len(members) > MEMBERS_MAX:
        raise ConfigError(field_name, f"lists {len(members)} members; at most {MEMBERS_MAX} are allowed")
    for name, text in members.items():
        if not NAME_PATTERN.fullmatch(name):
            raise ConfigError(field_name, f"the name {name!r} must be 1 to 63 letters, digits, '.', '_' or '-'")
        address = parse_address(field_name, text)
        if address in name_by_address:
            raise ConfigError(field_name, f"{name_by_address[address]} and {name} have the same peer address {address}")
        name_by_address[address] = name
        checked[name] = address
    return checked


def _parse_advertised(field_name: str, text: str, kept_scheme: str = "") -> str:
    addresses = parse_addresses(field_name, text, kept_scheme).split(",")
    if len(addresses) > ADVERTISED_MAX:
        raise ConfigError(field_name, f"lists {len(addresses)} addresses; at most {ADVERTISED_MAX} are allowed")
    for address in filter(is_wildcard, addresses):
        raise ConfigError(
            field_name, f"{address!r} is a wildcard address; give an address at which this node is reachable"
        )
    return ",".join(addresses)


def _parse_join(config: NodeConfig) -> str:
    if config.initial_cluster:
        raise ConfigError("join", "a joining node gets the member list from the cluster; omit --initial-cluster")
    return parse_addresses("join", config.join)


def _default_advertise_client(config: NodeConfig) -> str:
    """Return the `listen_client` address, with a wildcard host replaced by the host of `advertise_peer`."""
    listen_address = _most_public_address(
        ",".join(each for each in config.listen_client.split(",") if "://" not in each)
    )
    if not is_wildcard(listen_address):
        return listen_address
    return join_host_port(split_host_port(config.peer_address)[0], split_host_port(listen_address)[1])


def _most_public_address(addresses: str) -> str:
    """Return the first non-loopback address in a comma-separated list, falling back to the first address."""
    candidates = addresses.split(",")
    return next((address for address in candidates if not _LOOPBACK.match(address)), candidates[0])


def _parse_initial_members(config: NodeConfig) -> dict[str, str]:
    """Validate and return `initial_cluster`, which defaults to this node alone."""
    members = _parse_members(config.initial_cluster, "initial_cluster")
    if not members:
        own_address = _most_public_address(config.advertise_peer or config.listen_peer)
        if is_wildcard(own_address):
            raise ConfigError(
                "advertise_peer",
                f"listen_peer is the wildcard address {own_address}; use --advertise-peer host:port to specify "
                "where other nodes can reach this node",
            )
        return {config.name: own_address}
    if config.name not in members:
        hint = did_you_mean_hint(config.name, members)
        raise ConfigError(
            "initial_cluster", f"this node, {config.name}, is not among the members: {', '.join(members)}{hint}"
        )
    own_address = members[config.name]
    listen_peer = config.listen_peer
    # The node must listen on its address in `initial_cluster`, unless `advertise_peer` is set. Listening on a wildcard
    # such as 0.0.0.0 is also accepted, on any port, because a container's ports may be mapped.
    listen_addresses = listen_peer.split(",")
    if (
        own_address not in listen_addresses
        and not any(map(is_wildcard, listen_addresses))
        and not config.advertise_peer
    ):
        raise ConfigError(
            "initial_cluster",
            f"lists {config.name}={own_address}, but listen_peer is {listen_peer}; make them agree, or use "
            "--advertise-peer to confirm that other nodes can reach this node at the listed address",
        )
    return members


def _parse_host(field_name: str, text: str, host: str) -> str:
    """Validate and normalize `host`. `text` is the whole address, which error messages quote."""
    if host.startswith("[") and host.endswith("]"):
        try:
            return f"[{ipaddress.IPv6Address(host[1:-1]).compressed}]"
        except ValueError:
            raise ConfigError(field_name, f"{text!r}: {host} is not a valid IPv6 address") from None
    if ":" in host:
        raise ConfigError(field_name, f"{text!r}: write an IPv6 address in brackets, [{host}]")
    if re.fullmatch(r"[0-9.]+", host):
        try:
            return str(ipaddress.IPv4Address(host))
        except ValueError:
            raise ConfigError(field_name, f"{text!r}: {host} is not a valid IPv4 address") from None
    if len(host) > 253 or not _HOST.fullmatch(host):
        raise ConfigError(field_name, f"{text!r}: {host!r} is not a valid host name")
    return host.lower()


def _hash(*words: str) -> int:
    digest = hashlib.sha256()
    for word in words:
        raw = word.encode()
        # The length prefix distinguishes "ab", "c" from "a", "bc".
        digest.update(len(raw).to_bytes(4, "little") + raw)
    return int.from_bytes(digest.digest()[:8], "little") or 1
