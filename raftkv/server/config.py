"""The settings of one node, checked once at start.

The flags of `raftkv node`, its environment variables, the keys of its configuration file and the reference page are all
generated from the fields of `NodeConfig`. A field's metadata may have:

    help            the text that users read
    least, most     the smallest and the largest number allowed
    choices         the allowed words
    unit            the unit of the number; the name of a field for a time ends in it: `tick_ms`
    duration        the default as a user would write it, such as 10m. Users write this time with its unit, as in
                    etcd; the field itself is in seconds
    etcd            etcd's name for the flag, which is accepted too
    hidden          True if only programs that start a node use the flag: no help text or page mentions it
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

from raftkv.cluster_size import MEMBERS_MAX
from raftkv.raft.quorum import quorum_size
from raftkv.raft.types import ConfState
from raftkv.server.errors import ConfigError
from raftkv.server.jwt_settings import TOKEN_TTL_S_MAX, load_jwt_settings
from raftkv.server.retention import parse_retention
from raftkv.user_text import split_list, unquoted

T = TypeVar("T")

MIB: Final = 1024 * 1024
NAME_PATTERN = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}")
_HOST = re.compile(r"[A-Za-z0-9_](?:[A-Za-z0-9_-]*[A-Za-z0-9_])?(?:\.[A-Za-z0-9_](?:[A-Za-z0-9_-]*[A-Za-z0-9_])?)*\.?")
_PORT = re.compile(r"[0-9]{1,5}")
_UNEXPANDED = re.compile(r"^~|\$\{|\$[A-Z_]+(/|$)")  # what a shell would have replaced
_LOOPBACK = re.compile(r"127\.|localhost:|\[::1\]")

# Pairs of settings: the first is useless without the second.
_TLS_NEEDS: Final = (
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
)
# For each setting with addresses, the setting that gives them TLS.
_CERTIFICATE_OF: Final = {
    **dict.fromkeys(("listen_client", "advertise_client", "join"), "cert_file"),
    **dict.fromkeys(("listen_peer", "advertise_peer"), "peer_cert_file"),
}


def _option(default: T, help_text: str, **metadata: Any) -> T:
    """A field with a default and metadata. For mypy, the field has the default's type."""
    result: T = field(default=default, metadata={"help": help_text, **metadata})
    return result


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeConfig:
    """The settings of one node. Every field is checked; an invalid one raises `ConfigError`."""

    name: str = field(metadata={"help": "This node's name, one of --initial-cluster. Letters, digits and . _ -"})
    data_dir: Path = field(metadata={"help": "Directory of this node's log and state; made when missing."})
    listen_client: str = _option("127.0.0.1:2379", "host:port for clients, or several.", etcd="listen-client-urls")
    listen_peer: str = _option("127.0.0.1:2380", "host:port for the other nodes, or several.", etcd="listen-peer-urls")
    advertise_client: str = _option(
        "",
        "host:port under which clients reach this node; the default is --listen-client, with the host of "
        "--advertise-peer if it listens on 0.0.0.0.",
        etcd="advertise-client-urls",
    )
    advertise_peer: str = _option(
        "",
        "host:port under which the other nodes reach this one; the default is its address in --initial-cluster, "
        "else --listen-peer.",
        etcd="initial-advertise-peer-urls",
    )
    initial_cluster: Mapping[str, str] = field(
        default_factory=dict,
        metadata={
            "help": "All members when the cluster begins: n1=host:port,n2=host:port (peer addresses). "
            "The default is this node alone."
        },
    )
    initial_cluster_state: Literal["new", "existing"] = _option(
        "new",
        "new: this node begins the cluster with the others; existing: it joins a cluster that runs, to which it was "
        "added by `raftkv member add`.",
        choices=("new", "existing"),
    )
    initial_cluster_token: str = _option(
        "raftkv-cluster", "Tells clusters apart that were begun with the same names and addresses."
    )
    join: str = _option(
        "",
        "host:port for clients of a member, or several: ask that cluster to take this node in. Without effect once "
        "the data directory has been made.",
    )
    rejoin: bool = _option(
        False,
        "When the disk was replaced, ask to be taken in again without waiting for `raftkv member replace`.",
    )
    listen_metrics: str = _option(
        "", "host:port, or several, for /metrics, /health, /livez and /readyz instead of --listen-client; without TLS."
    )
    cors: str = _option(
        "", "Origins whose web pages may call this node over HTTP, such as https://app.example.com; * allows all."
    )
    cert_file: str = _option("", "This node's certificate for clients (PEM); with it, their port speaks TLS.")
    key_file: str = _option("", "The private key of --cert-file, not encrypted.")
    trusted_ca_file: str = _option("", "Clients must present a certificate of one of these authorities.")
    client_cert_auth: bool = _option(
        False, "The common name in a client's certificate is its user. Needs --trusted-ca-file."
    )
    peer_cert_file: str = _option("", "This node's certificate for other nodes (PEM); with it, they speak mutual TLS.")
    peer_key_file: str = _option("", "The private key of --peer-cert-file, not encrypted.")
    peer_trusted_ca_file: str = _option("", "Other nodes must present a certificate of one of these authorities.")
    peer_client_cert_auth: bool = _option(False, "As in etcd. With --peer-cert-file it is always on.")
    peer_cert_allowed_cn: str = _option("", "Common names, of which the certificate of a calling node must have one.")
    allow_plaintext: bool = _option(
        False, "While a cluster moves to TLS: serve clients and nodes without TLS too, and call such nodes."
    )
    tick_ms: int = _option(10, "How long one tick of consensus is.", unit="ms", least=1, most=1000)
    heartbeat_ms: int = _option(
        50, "How often a leader shows that it lives.", unit="ms", least=1, most=60_000, etcd="heartbeat-interval"
    )
    election_ms: int = _option(
        400,
        "A node that has just started waits for a silent leader for one to two times this. Later it knows how long its "
        "leader is usually silent, and waits for three heartbeats to four times this. A leader that no majority "
        "answers steps down after this time. At least five heartbeats.",
        unit="ms",
        least=10,
        most=600_000,
        etcd="election-timeout",
    )
    request_timeout_s: float = _option(
        7.0,
        "How long a request without a deadline may wait; etcd has 5 s + 2 election timeouts.",
        unit="s",
        least=0.1,
        most=3600.0,
    )
    max_request_bytes: int = _option(1_572_864, "The largest write.", unit="bytes", least=1024, most=64 * MIB)
    max_txn_ops: int = _option(128, "The most compares, or operations, in a transaction.", least=1, most=100_000)
    max_key_bytes: int = _option(
        0, "The longest key; 0: as long as a request may be.", unit="bytes", least=0, most=64 * MIB
    )
    watch_progress_notify_interval: float = _option(
        600.0,
        "How long a watch with progress_notify may hear nothing before it is told the revision: a time with a unit, "
        "such as 10m or 1m30s; a number is seconds.",
        duration="10m",
        least=0.1,
        most=31_536_000.0,
    )
    inflight_requests_max: int = _option(
        10_000, "Requests under way on this node; more are refused with RESOURCE_EXHAUSTED.", least=1, most=10_000_000
    )
    inflight_bytes_max: int = _option(
        64 * MIB,
        "Bytes of requests under way on this node; more are refused with RESOURCE_EXHAUSTED.",
        unit="bytes",
        least=MIB,
        most=1 << 40,
    )
    client_requests_per_s: int = _option(
        0, "Requests a second that this node takes from each user, or address; 0: no limit.", least=0, most=1 << 30
    )
    client_bytes_per_s: int = _option(
        0, "Bytes of requests and answers a second for each user, or address; 0: no limit.", least=0, most=1 << 40
    )
    auth_token: str = _option(
        "simple", "The kind of tokens: simple, or jwt,priv-key=FILE,sign-method=RS256. The same on all nodes."
    )
    auth_token_ttl: int = _option(
        300, "How long an unused simple token is valid, or a JWT without ttl=.", unit="s", least=1, most=TOKEN_TTL_S_MAX
    )
    bcrypt_cost: int = _option(10, "The cost of new password hashes; each step doubles the time.", least=4, most=16)
    apply_lag_max: int = _option(
        5_000,
        "Committed entries this node may still have to apply; further behind, it counts as restoring.",
        least=1,
        most=1 << 40,
    )
    snapshot_entries: int = _option(
        10_000, "Cut the log when it has grown by this many entries.", least=1, most=1 << 40, etcd="snapshot-count"
    )
    snapshot_log_bytes: int = _option(
        64 * MIB, "Cut the log when it has grown by this many bytes.", unit="bytes", least=1024, most=1 << 40
    )
    snapshot_catchup_entries: int = _option(
        5_000, "Entries kept behind a cut, for followers that are a little late.", least=0, most=1 << 40
    )
    quota_backend_bytes: int = _option(
        2048 * MIB,
        "The largest state; beyond it the alarm NOSPACE refuses writes that need space.",
        unit="bytes",
        least=MIB,
        most=1 << 50,
    )
    auto_compaction_mode: Literal["periodic", "revision"] = _option(
        "periodic",
        "What --auto-compaction-retention counts: periodic: time; revision: revisions.",
        choices=("periodic", "revision"),
    )
    auto_compaction_retention: str = _option(
        "",
        "How much history is kept: 30m, 1h30m, a bare number is hours; in mode revision, how many revisions. 0 keeps "
        "all. Without this, old history goes when the state comes near its quota.",
    )
    log_level: Literal["debug", "info", "warning", "error"] = _option(
        "info", "The least severe log lines that are written.", choices=("debug", "info", "warning", "error")
    )
    log_format: Literal["auto", "console", "json"] = _option(
        "auto", "auto: for people on a terminal, JSON otherwise.", choices=("auto", "console", "json")
    )
    lifeline_fd: int | None = _option(
        None, "End when this file descriptor reaches its end: the starter is gone.", hidden=True, least=0, most=1 << 20
    )

    def __post_init__(self) -> None:
        if not NAME_PATTERN.fullmatch(self.name):
            raise ConfigError("name", f"{self.name!r} must be 1 to 63 letters, digits, '.', '_' or '-'")
        _check_bounds(self)
        set_field = object.__setattr__  # the dataclass is frozen
        set_field(self, "data_dir", Path(self.data_dir))
        if _UNEXPANDED.search(str(self.data_dir)) and not self.data_dir.exists():
            raise ConfigError("data_dir", f"{self.data_dir}: only a shell replaces ~ and $NAME; write the path in full")
        if self.data_dir.exists() and not self.data_dir.is_dir():
            raise ConfigError("data_dir", f"{self.data_dir} is not a directory")
        _check_tls(self)
        if self.listen_metrics:
            set_field(self, "listen_metrics", parse_addresses("listen_metrics", self.listen_metrics))
        set_field(self, "cors", ",".join(map(_parse_origin, split_list(self.cors))))
        set_field(self, "listen_client", parse_addresses("listen_client", self.listen_client))
        set_field(self, "listen_peer", parse_addresses("listen_peer", self.listen_peer))
        if self.advertise_client:
            set_field(self, "advertise_client", _parse_advertised("advertise_client", self.advertise_client))
        if self.advertise_peer:
            set_field(self, "advertise_peer", _parse_advertised("advertise_peer", self.advertise_peer))
        if self.join:
            set_field(self, "join", _check_join(self))
        load_jwt_settings(self.auth_token)
        parse_retention(self.auto_compaction_mode, self.auto_compaction_retention)
        for shared in set(self.listen_client.split(",")) & set(self.listen_peer.split(",")):
            raise ConfigError("listen_peer", f"{shared} is listen_client too; they must be two ports")
        for shared in set(self.listen_metrics.split(",")) & set(f"{self.listen_client},{self.listen_peer}".split(",")):
            raise ConfigError("listen_metrics", f"{shared} is for clients or peers already; it must be another port")
        if not self.initial_cluster_token or len(self.initial_cluster_token) > 256:
            raise ConfigError("initial_cluster_token", "must have 1 to 256 characters")
        set_field(self, "initial_cluster", _check_cluster(self))
        set_field(self, "advertise_peer", self.advertise_peer or self.initial_cluster[self.name])
        set_field(self, "advertise_client", self.advertise_client or _advertised_client(self))
        if self.heartbeat_ms % self.tick_ms or self.election_ms % self.tick_ms:
            raise ConfigError("tick_ms", f"heartbeat_ms and election_ms must be multiples of it, {self.tick_ms}")
        if self.election_ms < 5 * self.heartbeat_ms:
            raise ConfigError(
                "election_ms", f"{self.election_ms} must be at least 5 x heartbeat_ms, that is {5 * self.heartbeat_ms}"
            )
        set_field(self, "max_key_bytes", self.max_key_bytes or self.max_request_bytes)
        if self.max_key_bytes > self.max_request_bytes:
            raise ConfigError("max_key_bytes", f"{self.max_key_bytes} exceeds max_request_bytes")
        if self.inflight_bytes_max < self.max_request_bytes:
            raise ConfigError(
                "inflight_bytes_max", f"must hold one request of max_request_bytes, {self.max_request_bytes}"
            )

    @property
    def peers(self) -> dict[str, str]:
        """The other members: name to peer address, in the order given."""
        return {name: address for name, address in self.initial_cluster.items() if name != self.name}

    @property
    def client_url(self) -> str:
        """Where clients reach this node, for the list of members."""
        return self._url(self.advertise_client, self.cert_file)

    def peer_url(self, address: str = "") -> str:
        """The URL for the peer address of a node of this cluster; by default for this node's."""
        return self._url(address or self.advertise_peer, self.peer_cert_file)

    def _url(self, address: str, cert_file: str) -> str:
        # Clients dial what the list says. While a cluster moves to TLS, some of them have no certificates yet.
        return f"{'https' if cert_file and not self.allow_plaintext else 'http'}://{address}"

    def exposure(self, auth_enabled: bool) -> str:
        """What other machines can reach without TLS or authentication; empty if nothing."""
        found = []
        if not _LOOPBACK.match(address := _most_public(self.listen_client)):
            lacks = [] if self.cert_file and not self.allow_plaintext else ["TLS"]
            if not auth_enabled and (lacks or not self.trusted_ca_file):
                lacks.append("authentication")
            if lacks:
                found.append(f"clients reach {address} without {' and '.join(lacks)}")
        address = _most_public(self.listen_peer)
        if not _LOOPBACK.match(address) and (self.allow_plaintext or not self.peer_cert_file):
            found.append(f"peers reach {address} without TLS")
        return "; ".join(found)

    @property
    def member_id(self) -> int:
        """This node's member id if it forms a new cluster. One that joins a running cluster gets its id from there."""
        return member_id(self.name, self.initial_cluster[self.name], self.initial_cluster_token)

    @property
    def cluster_id(self) -> int:
        """The id of the cluster if this node forms a new one with the others."""
        return cluster_id(self.initial_cluster, self.initial_cluster_token)


def member_id(name: str, peer_address: str, token: str) -> int:
    """The id of a member of an initial cluster: the same on each node, above 0, below 2**64."""
    return _hash("member", token, name, peer_address)


def cluster_id(initial_cluster: Mapping[str, str], token: str) -> int:
    """The id of a cluster, computed from its first members in any order. Above 0, below 2**64."""
    return _hash("cluster", token, *(f"{name}={address}" for name, address in sorted(initial_cluster.items())))


def parse_addresses(field_name: str, text: str) -> str:
    """As `parse_address`, for one address or several with commas between them.

    Raises:
        ConfigError: naming `field_name`.
    """
    return ",".join(dict.fromkeys([parse_address(field_name, part) for part in split_list(text) or [text]]))


def parse_address(field_name: str, text: str) -> str:
    """`host:port` from `host:port` or a URL; IPv6 hosts are in brackets.

    Raises:
        ConfigError: naming `field_name`.
    """
    if len(found := split_list(text)) > 1:
        raise ConfigError(field_name, f"{text!r} has {len(found)} addresses; this takes one host:port")
    address = unquoted(text)
    scheme, separator, rest = address.partition("://")
    if separator:
        if scheme.lower() not in ("http", "https"):
            raise ConfigError(field_name, f"{text!r}: only host:port or http://host:port is understood, or https://")
        address = rest
    address = address.removesuffix("/")
    host, _, port = address.rpartition(":")
    if not host or not has_port(address):
        raise ConfigError(field_name, f"{text!r} must be host:port with a port from 1 to 65535")
    return f"{_parse_host(field_name, text, host)}:{int(port)}"


def address_of(url: str) -> str:
    """`host:port` from the URL of a member."""
    return url.rpartition("://")[2]


def check_https(config: NodeConfig, field_name: str, text: str, certificate: str) -> None:
    """Refuse an https:// address unless the setting `certificate` is given, so that no user takes plain text for TLS.

    Raises:
        ConfigError: naming `field_name`.
    """
    if "https://" in text.lower() and not getattr(config, certificate):
        raise ConfigError(field_name, f"{text!r}: TLS needs {_flag(certificate)}")


def has_port(address: str) -> bool:
    """Whether `address` ends with a port, so that it can be dialled. One from another node may be malformed."""
    port = _PORT.fullmatch(address.rpartition(":")[2])
    return port is not None and 1 <= int(port[0]) <= 65535


def is_wildcard(address: str) -> bool:
    """Whether `address` stands for all addresses of a machine."""
    return address.rpartition(":")[0] in ("0.0.0.0", "[::]")


def founding_conf(initial_cluster: Mapping[str, str], token: str) -> ConfState:
    """The first membership of a new cluster. All members are voters.

    The *founders* must all be up until the cluster is formed. They are a bare majority: the first members by name.
    """
    ids = {name: member_id(name, address, token) for name, address in initial_cluster.items()}
    founders = [ids[name] for name in sorted(ids)][: quorum_size(len(ids))]
    return ConfState(tuple(sorted(ids.values())), founders=tuple(founders))


def parse_initial_cluster(text: str) -> dict[str, str]:
    """The members from `n1=host:port,n2=host:port`, in order.

    Raises:
        ConfigError: a part is malformed, or a name or an address appears twice.
    """
    members: dict[str, str] = {}
    for part in split_list(re.sub(r"\s*=\s*", "=", text)):
        name, separator, address = part.partition("=")
        if not separator:
            raise ConfigError("initial_cluster", f"{part!r} must be NAME=host:port")
        if name in members:
            raise ConfigError("initial_cluster", f"{name} is named twice; a member has one peer address here")
        members[name] = address
    return _check_members(members, "initial_cluster")


def closest(word: str, known: Iterable[str]) -> str:
    """`; did you mean 'x'?` for the nearest of `known`, or nothing when none is near."""
    near = difflib.get_close_matches(word, list(known), n=1, cutoff=0.5)
    return f"; did you mean {near[0]!r}?" if near else ""


def _check_bounds(config: NodeConfig) -> None:
    for each in fields(config):
        value = getattr(config, each.name)
        rule = each.metadata
        if "choices" in rule and value not in rule["choices"]:
            raise ConfigError(each.name, f"{value!r} must be one of {', '.join(rule['choices'])}")
        if "least" not in rule or value is None:
            continue
        if isinstance(value, bool) or not isinstance(value, int | float if isinstance(rule["least"], float) else int):
            raise ConfigError(each.name, f"{value!r} must be a number")
        if not rule["least"] <= value <= rule["most"]:
            raise ConfigError(each.name, f"{value} must be from {rule['least']} to {rule['most']}")


def _flag(field_name: str) -> str:
    return "--" + field_name.replace("_", "-")


def _check_tls(config: NodeConfig) -> None:
    for given, needed in _TLS_NEEDS:
        if getattr(config, given) and not getattr(config, needed):
            raise ConfigError(needed, f"missing: {_flag(given)} needs it")
    for name, certificate in _CERTIFICATE_OF.items():
        text = getattr(config, name)
        check_https(config, name, text, certificate)
        if "http://" in text.lower() and getattr(config, certificate) and not config.allow_plaintext:
            raise ConfigError(name, f"{text!r}: with {_flag(certificate)} this port speaks TLS; write https://")
    if "https://" in config.listen_metrics.lower():
        raise ConfigError("listen_metrics", "this port has no TLS; without it, metrics are on the port for clients")


def _parse_origin(text: str) -> str:
    origin = text.lower().removesuffix("/")
    if not re.fullmatch(r"\*|https?://[a-z0-9_.:\[\]-]+", origin):
        raise ConfigError("cors", f"{text!r} must be * or an origin such as https://app.example.com, without a path")
    return origin


def _check_members(members: Mapping[str, str], field_name: str) -> dict[str, str]:
    checked: dict[str, str] = {}
    owner: dict[str, str] = {}
    if len(members) > MEMBERS_MAX:
        raise ConfigError(field_name, f"{len(members)} members; at most {MEMBERS_MAX}")
    for name, text in members.items():
        if not NAME_PATTERN.fullmatch(name):
            raise ConfigError(field_name, f"the name {name!r} must be 1 to 63 letters, digits, '.', '_' or '-'")
        address = parse_address(field_name, text)
        if address in owner:
            raise ConfigError(field_name, f"{owner[address]} and {name} have the same peer address {address}")
        owner[address] = name
        checked[name] = address
    return checked


def _parse_advertised(field_name: str, text: str) -> str:
    address = parse_address(field_name, text)
    if is_wildcard(address):
        raise ConfigError(field_name, f"{text!r} stands for all addresses; say where others reach this node")
    return address


def _check_join(config: NodeConfig) -> str:
    if config.initial_cluster:
        raise ConfigError("join", "the cluster tells who its members are: leave --initial-cluster out")
    return parse_addresses("join", config.join)


def _advertised_client(config: NodeConfig) -> str:
    """Where clients reach this node: at `listen_client`, or if that is a wildcard, at the host of `advertise_peer`."""
    listens = _most_public(config.listen_client)
    if not is_wildcard(listens):
        return listens
    host = config.advertise_peer.rpartition(":")[0]
    return f"{host}:{listens.rpartition(':')[2]}"


def _most_public(addresses: str) -> str:
    """The address that others can most likely reach: the first that is not a loopback address."""
    found = addresses.split(",")
    return next((each for each in found if not _LOOPBACK.match(each)), found[0])


def _check_cluster(config: NodeConfig) -> dict[str, str]:
    members = _check_members(config.initial_cluster, "initial_cluster")
    if not members:
        own = config.advertise_peer or _most_public(config.listen_peer)
        if is_wildcard(own):
            raise ConfigError(
                "advertise_peer",
                f"listen_peer is {own}, that is all addresses of this machine; say with --advertise-peer host:port "
                "where the other nodes reach this one",
            )
        return {config.name: own}
    if config.name not in members:
        hint = closest(config.name, members)
        raise ConfigError("initial_cluster", f"this node, {config.name}, is not in it: {', '.join(members)}{hint}")
    own, listen = members[config.name], config.listen_peer
    # A node that listens on all addresses may be reached at any address of its machine. Its port may be mapped, too.
    listens = listen.split(",")
    if own not in listens and not any(map(is_wildcard, listens)) and not config.advertise_peer:
        raise ConfigError(
            "initial_cluster",
            f"it says {config.name}={own}, but listen_peer is {listen}; make them agree, or say with --advertise-peer "
            "that the others reach this node there",
        )
    return members


def _parse_host(field_name: str, text: str, host: str) -> str:
    if host.startswith("[") and host.endswith("]"):
        try:
            return f"[{ipaddress.IPv6Address(host[1:-1]).compressed}]"
        except ValueError:
            raise ConfigError(field_name, f"{text!r}: {host} is no IPv6 address") from None
    if ":" in host:
        raise ConfigError(field_name, f"{text!r}: write an IPv6 address in brackets, [{host}]")
    if re.fullmatch(r"[0-9.]+", host):
        try:
            return str(ipaddress.IPv4Address(host))
        except ValueError:
            raise ConfigError(field_name, f"{text!r}: {host} is no IPv4 address") from None
    if len(host) > 253 or not _HOST.fullmatch(host):
        raise ConfigError(field_name, f"{text!r}: {host!r} is no host name")
    return host.lower()


def _hash(*words: str) -> int:
    digest = hashlib.sha256()
    for word in words:
        raw = word.encode()
        digest.update(len(raw).to_bytes(4, "little") + raw)  # lengths, so that no two lists of words look the same
    return int.from_bytes(digest.digest()[:8], "little") or 1
