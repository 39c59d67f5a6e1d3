"""The table of all flags of etcd 3.4 to 3.7, and what `raftkv node` does with each.

The table applies alike to the command line, to ETCD_* variables and to the YAML file of `--config-file`. A flag that
enables a protection must never be `NO_EFFECT`. A test keeps docs/operate/etcd-flags.md equal to the table.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Final

from raftkv.common.durations import parse_seconds


class Treatment(enum.Enum):
    """How a raftkv node treats one of etcd's flags."""

    SETTING = "supported"
    ALWAYS_ON = "always on"
    NO_EFFECT = "no effect"
    REFUSED = "refused"


@dataclass(frozen=True, slots=True)
class Rule:
    """One row of the table `RULES`, which says how a node treats a set of etcd's flags.

    Attributes:
        names: flags without their dashes, or feature gates, separated by spaces.
        text: the explanation for the log, the error message and the docs.
        harmless: the values that are accepted silently, besides the empty one. Booleans are "true" and "false".
    """

    treatment: Treatment
    names: str
    text: str
    harmless: tuple[str, ...] = ("false", "0", "0s")


CORRUPTION_CHECK_S: Final = 20.0
"""The interval at which the leader compares the nodes' hashes. An etcd flag that asks for a shorter one is refused."""

RULES: Final = (
    Rule(
        Treatment.SETTING,
        "name data-dir listen-client-urls listen-client-http-urls listen-peer-urls listen-metrics-urls "
        "advertise-client-urls "
        "initial-advertise-peer-urls initial-cluster initial-cluster-state initial-cluster-token heartbeat-interval "
        "election-timeout snapshot-count snapshot-catchup-entries quota-backend-bytes max-request-bytes max-txn-ops "
        "max-concurrent-streams grpc-keepalive-min-time auto-compaction-mode auto-compaction-retention "
        "watch-progress-notify-interval auth-token auth-token-ttl bcrypt-cost cors cert-file key-file trusted-ca-file "
        "client-cert-auth client-cert-allowed-hostname client-crl-file peer-cert-file peer-key-file "
        "peer-trusted-ca-file peer-client-cert-auth peer-cert-allowed-cn peer-cert-allowed-hostname peer-crl-file "
        "tls-min-version tls-max-version cipher-suites log-level log-format debug config-file feature-gates",
        "these flags work like raftkv's own settings",
    ),
    Rule(
        Treatment.ALWAYS_ON,
        "initial-corrupt-check corrupt-check-time compact-hash-check-enabled compact-hash-check-time "
        "InitialCorruptCheck CompactHashCheck",
        f"the leader compares hashes of the nodes' data every {CORRUPTION_CHECK_S:g} s, which is a fixed interval, "
        "and one second after a node connects; unlike etcd, a starting node does not wait for this check",
    ),
    Rule(
        Treatment.ALWAYS_ON,
        "enable-lease-checkpoint enable-lease-checkpoint-persist LeaseCheckpoint LeaseCheckpointPersist",
        "the leader records the remaining time of an abandoned lease, so it expires even if leaders keep changing",
    ),
    Rule(
        Treatment.ALWAYS_ON,
        "pre-vote strict-reconfig-check",
        "elections have a pre-vote, and a membership change that would lose the quorum is refused",
        harmless=("true",),
    ),
    Rule(
        Treatment.NO_EFFECT,
        "wal-dir max-wals max-snapshots backend-batch-interval backend-batch-limit backend-bbolt-freelist-type "
        "bootstrap-defrag-threshold-megabytes compaction-batch-limit compaction-sleep-interval memory-mlock "
        "unsafe-no-fsync txn-mode-write-with-shared-buffer stop-grpc-service-on-defrag TxnModeWriteWithSharedBuffer "
        "StopGRPCServiceOnDefrag",
        "raftkv has its own storage, which is all in --data-dir and is always synced",
    ),
    Rule(
        Treatment.NO_EFFECT,
        "grpc-keepalive-interval grpc-keepalive-timeout",
        "a node pings a silent client after 60 s, and waits 20 s for the answer",
    ),
    Rule(
        Treatment.NO_EFFECT,
        "initial-election-tick-advance raft-read-timeout raft-write-timeout socket-reuse-address socket-reuse-port "
        "FastLeaseKeepAlive PriorityRequest SetMemberLocalAddr",
        "raftkv has no such mechanism to tune",
    ),
    Rule(
        Treatment.NO_EFFECT,
        "max-learners",
        "a cluster allows one learner, plus new members that are catching up",
        harmless=("1",),
    ),
    Rule(
        Treatment.NO_EFFECT,
        "logger log-output log-outputs log-package-levels enable-log-rotation log-rotation-config-json "
        "warning-apply-duration warning-unary-request-duration",
        "a node logs to stderr; configure the log with --log-level and --log-format",
        harmless=("false", "zap", "default", "stderr"),
    ),
    Rule(
        Treatment.NO_EFFECT,
        "metrics enable-pprof enable-distributed-tracing distributed-tracing-address distributed-tracing-instance-id "
        "distributed-tracing-sampling-rate distributed-tracing-service-name",
        "a node has one set of metrics and no profiler, and exports no traces",
        harmless=("false", "0", "basic"),
    ),
    Rule(
        Treatment.NO_EFFECT,
        "enable-v2 enable-v2v3 v2-deprecation downgrade-check-time next-cluster-version-compatible",
        "raftkv has neither the v2 API nor etcd's downgrades",
    ),
    Rule(
        Treatment.NO_EFFECT,
        "client-cert-file client-key-file",
        "the JSON gateway needs no certificate of its own",
    ),
    Rule(
        Treatment.NO_EFFECT,
        "peer-skip-client-san-verification",
        "a node never compares the source address of a peer with its certificate; see --peer-cert-allowed-hostname",
        harmless=("true",),
    ),
    Rule(
        Treatment.NO_EFFECT,
        "self-signed-cert-validity discovery-cacert discovery-cert discovery-dial-timeout discovery-fallback "
        "discovery-insecure-skip-tls-verify discovery-insecure-transport discovery-keepalive-time "
        "discovery-keepalive-timeout discovery-key discovery-password discovery-proxy discovery-request-timeout "
        "discovery-srv-name discovery-user proxy-dial-timeout proxy-failure-wait proxy-read-timeout "
        "proxy-refresh-interval proxy-write-timeout",
        "raftkv has no automatic TLS, discovery or proxy mode",
    ),
    Rule(
        Treatment.REFUSED,
        "auto-tls peer-auto-tls",
        "a node does not make its own certificates; give --cert-file or --peer-cert-file",
    ),
    Rule(
        Treatment.REFUSED,
        "peer-client-cert-file peer-client-key-file",
        "a node presents one certificate to its peers; make --peer-cert-file valid for both servers and clients",
    ),
    Rule(
        Treatment.REFUSED,
        "host-whitelist",
        "a node does not check the Host header; use TLS, and --cors to choose the web pages that may call it",
        harmless=("*",),
    ),
    Rule(
        Treatment.REFUSED,
        "enable-grpc-gateway",
        "the JSON gateway cannot be turned off, and checks the same permissions as gRPC; remove the setting",
        harmless=("true",),
    ),
    Rule(
        Treatment.REFUSED,
        "discovery discovery-endpoints discovery-srv discovery-token",
        "there is no discovery; list the members in --initial-cluster, or use --join",
    ),
    Rule(Treatment.REFUSED, "proxy", "a node cannot be a proxy; give clients the nodes' addresses", harmless=("off",)),
    Rule(Treatment.REFUSED, "force-new-cluster", "make a new cluster from surviving data with `raftkv recover`"),
    Rule(Treatment.REFUSED, "version", "run `raftkv version`"),
)

RULE_BY_NAME: Final = {name: rule for rule in RULES for name in rule.names.split()}
FEATURE_GATES: Final = frozenset(name for name in RULE_BY_NAME if name[0].isupper())
FLAGS: Final = frozenset(RULE_BY_NAME) - FEATURE_GATES


def _names(text: str) -> frozenset[str]:
    return frozenset(text.split())


BOOLEANS: Final = FEATURE_GATES | _names(
    "auto-tls client-cert-auth compact-hash-check-enabled debug discovery-insecure-skip-tls-verify "
    "discovery-insecure-transport enable-distributed-tracing enable-grpc-gateway enable-lease-checkpoint "
    "enable-lease-checkpoint-persist enable-log-rotation enable-pprof enable-v2 force-new-cluster "
    "initial-corrupt-check initial-election-tick-advance memory-mlock next-cluster-version-compatible peer-auto-tls "
    "peer-client-cert-auth peer-skip-client-san-verification pre-vote socket-reuse-address socket-reuse-port "
    "stop-grpc-service-on-defrag strict-reconfig-check txn-mode-write-with-shared-buffer unsafe-no-fsync version"
)
"""etcd's boolean flags and feature gates. They take a value only after `=`, and never from the next argument."""
CHECK_INTERVALS: Final = _names("corrupt-check-time compact-hash-check-time")
DURATIONS: Final = CHECK_INTERVALS | _names("grpc-keepalive-min-time watch-progress-notify-interval")
"""The flags with a duration that raftkv reads. In the YAML file, a plain number for them means nanoseconds."""
NUMBERS: Final = DURATIONS | _names(
    "heartbeat-interval election-timeout snapshot-count snapshot-catchup-entries quota-backend-bytes max-request-bytes "
    "max-txn-ops max-concurrent-streams auth-token-ttl bcrypt-cost"
)
"""The flags with a number or duration that raftkv reads.

In the YAML file, the values of all other flags stay text even if they look like numbers.
"""


def _unless_zero(value: str) -> str | None:
    return None if parse_seconds(value) == 0 else value


CONVERSIONS: Final[Mapping[str, Callable[[str], str | None]]] = {
    **dict.fromkeys(("snapshot-count", "max-concurrent-streams", "auth-token-ttl", *DURATIONS), _unless_zero),
    **dict.fromkeys(("auto-compaction-mode", "tls-min-version", "tls-max-version"), lambda value: value or None),
    # In etcd, a negative quota means no quota, so it is converted to a huge one.
    "quota-backend-bytes": lambda value: (
        str(1 << 50) if value[:1] == "-" and value[1:].isdigit() else _unless_zero(value)
    ),
    "log-level": lambda value: {"warn": "warning", "dpanic": "error", "panic": "error", "fatal": "error"}.get(
        value.lower(), value.lower() or None
    ),
}
"""For each flag whose values differ in raftkv, a function that converts etcd's value. None means the default."""


def flag_named(name: str) -> str | None:
    """Return the name under which `RULES` lists a flag, or None if etcd has no such flag.

    `experimental-X` is the same flag as `X`.
    """
    name = name.removeprefix("experimental-").replace("catch-up", "catchup")
    return name if name in FLAGS else None
