"""The internal names of the SDK that `raftkv.cli` may import. This module is not public.

Each name is imported on first use, because a command such as `raftkv get` must start quickly. For the same reason, some
public names are here too: importing them from `raftkv.client` would load the whole SDK.

Add a name both to the imports for type checkers and to `_NAMES_BY_MODULE`. A test compares the two.
"""

# The imports exist to be imported from here.
# ruff: noqa: F401
# mypy: implicit-reexport

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from raftkv.client import methods
    from raftkv.client.auth import PERMISSION_TYPES, Access
    from raftkv.client.blocking.client import confirm_backup, snapshot_for_backup
    from raftkv.client.calls.attempt import Attempt
    from raftkv.client.calls.faults import NO_ANSWER, STREAM_ENDED, Fault, error_from_fault, fault_from_rpc_error
    from raftkv.client.calls.guards import refuse_deleting_guards, unwrap_guarded, wrap_in_guards
    from raftkv.client.calls.one_node import call_endpoint, prepare_stream
    from raftkv.client.calls.retry import Retries
    from raftkv.client.calls.single_call import call_once
    from raftkv.client.calls.tracing import estimate_request_delay_us, traceparent
    from raftkv.client.client import context_of
    from raftkv.client.cluster import version_text
    from raftkv.client.connections.addresses import (
        ParsedUrl,
        is_loopback,
        is_url,
        parse_endpoint,
        parse_url,
        refuse_credentials,
        resolve_endpoints,
    )
    from raftkv.client.connections.credentials import (
        Credentials,
        check_nonempty_text,
        split_user,
        user_and_password_from_environment,
    )
    from raftkv.client.connections.endpoint import REQUIRE_LEADER
    from raftkv.client.connections.outages import UP_HINT
    from raftkv.client.connections.pool import Pool
    from raftkv.client.connections.routing import RoutingPurpose
    from raftkv.client.connections.tls import TLS
    from raftkv.client.coordination.keepalive import RENEW_INTERVAL_FRACTION, RENEW_TIMEOUT_FRACTION
    from raftkv.client.coordination.queue_keys import observe_holder
    from raftkv.client.coordination.shared_lease_check import refuse_if_shared
    from raftkv.client.coordination.watch import WATCH_ID, Watch, WatchStream
    from raftkv.client.errors import (
        AuthError,
        Compacted,
        ConfigError,
        DeadlineExceeded,
        InvalidRequest,
        OutcomeUnknown,
        RaftkvError,
        RequestTooLarge,
        Unavailable,
    )
    from raftkv.client.keys import FROM_KEY, prefix_end
    from raftkv.client.methods import Method, RequestT, ResponseT
    from raftkv.client.new_file import O_BINARY, NewFile, write_all
    from raftkv.client.snapshot_check import SnapshotCheck
    from raftkv.client.snapshot_stream import SnapshotPart
    from raftkv.client.status_errors import alarms_in, conditions_in, other_errors
    from raftkv.client.txn import TXN_OPS_MAX

_NAMES_BY_MODULE: Final = {
    "auth": ("Access", "PERMISSION_TYPES"),
    "blocking.client": ("confirm_backup", "snapshot_for_backup"),
    "calls.attempt": ("Attempt",),
    "calls.faults": ("Fault", "NO_ANSWER", "STREAM_ENDED", "error_from_fault", "fault_from_rpc_error"),
    "calls.guards": ("refuse_deleting_guards", "unwrap_guarded", "wrap_in_guards"),
    "calls.one_node": ("call_endpoint", "prepare_stream"),
    "calls.retry": ("Retries",),
    "calls.single_call": ("call_once",),
    "calls.tracing": ("estimate_request_delay_us", "traceparent"),
    "client": ("context_of",),
    "cluster": ("version_text",),
    "connections.addresses": (
        "ParsedUrl",
        "is_loopback",
        "is_url",
        "parse_endpoint",
        "parse_url",
        "refuse_credentials",
        "resolve_endpoints",
    ),
    "connections.credentials": (
        "Credentials",
        "check_nonempty_text",
        "split_user",
        "user_and_password_from_environment",
    ),
    "connections.endpoint": ("REQUIRE_LEADER",),
    "connections.outages": ("UP_HINT",),
    "connections.pool": ("Pool",),
    "connections.routing": ("RoutingPurpose",),
    "connections.tls": ("TLS",),
    "coordination.keepalive": ("RENEW_INTERVAL_FRACTION", "RENEW_TIMEOUT_FRACTION"),
    "coordination.queue_keys": ("observe_holder",),
    "coordination.shared_lease_check": ("refuse_if_shared",),
    "coordination.watch": ("WATCH_ID", "Watch", "WatchStream"),
    "errors": (
        "AuthError",
        "Compacted",
        "ConfigError",
        "DeadlineExceeded",
        "InvalidRequest",
        "OutcomeUnknown",
        "RaftkvError",
        "RequestTooLarge",
        "Unavailable",
    ),
    "keys": ("FROM_KEY", "prefix_end"),
    "txn": ("TXN_OPS_MAX",),
    "methods": ("Method", "RequestT", "ResponseT"),
    "new_file": ("NewFile", "O_BINARY", "write_all"),
    "snapshot_check": ("SnapshotCheck",),
    "snapshot_stream": ("SnapshotPart",),
    "status_errors": ("alarms_in", "conditions_in", "other_errors"),
}

# Hide `__getattr__` from type checkers, which would otherwise accept every misspelt name.
if not TYPE_CHECKING:

    def __getattr__(name: str) -> object:
        if name == "methods":
            return globals().setdefault(name, import_module("raftkv.client.methods"))
        for module, names in _NAMES_BY_MODULE.items():
            if name in names:
                return globals().setdefault(name, getattr(import_module(f"raftkv.client.{module}"), name))
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
