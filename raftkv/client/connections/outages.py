"""Builds the error messages of a client that cannot reach a working cluster.

A message names the cause, the affected nodes, and a remedy.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Iterable
from typing import Final, Protocol

from raftkv.client.connections.addresses import is_loopback, proxy_variable
from raftkv.client.connections.endpoint import Endpoint
from raftkv.client.connections.local_cluster import LocalNodes, find_local_nodes
from raftkv.client.connections.members import MemberTracker
from raftkv.client.connections.settings import PoolSettings
from raftkv.client.connections.view import ClusterView
from raftkv.client.errors import DeadlineExceeded, NoLeaderInTime

NO_QUORUM_TEXT: Final = "no node can serve requests: the cluster has no leader or no quorum"
START_HINT: Final = "`raftkv cluster start` starts the local nodes that are down"
DIRECTORY_HINT: Final = "for a cluster that was started with --dir, set RAFTKV_CLUSTER_DIR"
UP_HINT: Final = f"start a local cluster with `raftkv cluster up`, or set RAFTKV_ENDPOINTS; {DIRECTORY_HINT}"
# The list of local nodes is cached for this long. Thousands of calls may fail at once, and they must not all read the
# local cluster's state file.
LOCAL_NODES_KEPT_S: Final = 0.25


class OutagesPool(Protocol):
    """The parts of `Pool` that `Outages` uses."""

    addresses: tuple[str, ...]
    is_default: bool
    settings: PoolSettings
    loop: asyncio.AbstractEventLoop | None
    view: ClusterView[Endpoint]
    members: MemberTracker


class Outages:
    """Builds the error messages that explain why a `Pool` cannot reach a working cluster."""

    def __init__(self, pool: OutagesPool) -> None:
        self._pool: Final = pool
        self._local_nodes = LocalNodes({}, {})
        self._local_nodes_at = -math.inf

    def cause(self) -> str:
        """Return why no call can succeed, or "" if a node seems to serve."""
        view = self._pool.view
        if not (view.any_ready() and view.agreement.is_open):
            return self.unreachable()
        return self.no_quorum() if view.none_serves() else ""

    def has_every_dial_failed(self) -> bool:
        """Return whether every endpoint has failed its last dial. A silent node does not count."""
        return all(each.connect_error and not each.is_ready() for each in self._pool.view.nodes)

    def no_quorum(self) -> str:
        """Return the error message for a cluster whose nodes respond, but cannot serve requests."""
        pool = self._pool
        parts = [NO_QUORUM_TEXT]
        if missing := [each.address for each in pool.view.nodes if each.suspect or not each.is_ready()]:
            parts.append(f"no answer from {self._list(missing)}")
        elif len(pool.view.nodes) <= len(pool.members.names) // 2:
            parts.append(f"or the majority works, but is cut off from {self._list(pool.addresses)}")
        return "; ".join([*parts, *self._local_remedies()])

    def unreachable(self) -> str:
        """Return the error message for a client that cannot connect to any endpoint.

        The message omits a proxy's address, because that may contain a password.
        """
        pool = self._pool
        if pool.view.any_ready() and not pool.view.agreement.is_open:
            return self._undecided()
        text = f"no endpoint could be reached: {', '.join(pool.addresses)}"
        reasons = dict.fromkeys(endpoint.connect_error for endpoint in pool.view.nodes if endpoint.connect_error)
        parts = [f"{text} ({'; '.join(reasons)})" if reasons else text]
        if any(endpoint.proxy for endpoint in pool.view.nodes):
            variable = proxy_variable()
            parts.append(f"the variable {variable} sends these connections through a proxy (use no_proxy to bypass it)")
        return "; ".join([*parts, *self._remedies()])

    def login_timeout(self, retry_after_s: float) -> DeadlineExceeded:
        """Return the error for a login that has timed out. `retry_after_s` is nonzero if a node has rate-limited it."""
        pool = self._pool
        if not pool.view.any_ready():  # no endpoint is connected
            return DeadlineExceeded(self.unreachable(), code="UNREACHABLE")
        if pool.view.none_serves():
            return NoLeaderInTime(self.no_quorum(), code="NO_LEADER")
        if retry_after_s:
            text = "the login was rate-limited: too many logins, or too many wrong passwords from this address"
            error = DeadlineExceeded(text, code="TOO_MANY_REQUESTS")
            error.retry_after_s = retry_after_s
            return error
        return DeadlineExceeded(f"the login timed out: {', '.join(pool.addresses)}", code="DEADLINE_EXCEEDED")

    def _undecided(self) -> str:
        """Return the error message for a client that is connected, but has no cluster that it may use."""
        pool = self._pool
        agreement = pool.view.agreement
        if problem := agreement.problem():
            return f"endpoints: {problem}"
        parts = ["the endpoints have not shown which cluster to use"]
        if agreement.reports:
            parts.append(f"they report {agreement.describe()}")
        if missing := [each for each in pool.view.nodes if each not in agreement.reports]:
            parts.append(f"no status from {self._list(each.address for each in missing)}")
            parts.extend(dict.fromkeys(each.connect_error for each in missing if each.connect_error))
        return "; ".join(parts)

    def _remedies(self) -> Iterable[str]:
        pool = self._pool
        local = self._local()
        local_names = set(map(local.name_at, pool.addresses)) - {""}
        if local_names and pool.settings.tls is None and "RAFTKV_CACERT" in local.variables:
            yield f"the local cluster needs TLS: pass `tls`, or use `{local.export_command}` and no endpoints"
            return
        others = [address for address, name in local.names.items() if name not in local_names] if local_names else []
        if others := others or pool.members.unused_addresses():
            yield f"the cluster also has {self._list(others)}: add them to the endpoints, so that the client fails over"
        if local_names:
            yield from self._local_remedies()
        elif pool.is_default and others:
            yield DIRECTORY_HINT
        elif pool.is_default and local.names:
            yield f"a local cluster runs at other addresses: to use it, `{local.export_command}`"
        elif pool.is_default:
            yield UP_HINT

    def _local_remedies(self) -> Iterable[str]:
        """Yield hints that name the `raftkv cluster` commands that may repair the local cluster.

        The symptoms show the fault: a dead node refuses connections, a paused node does not respond, and a partitioned
        node still responds to the client.
        """
        local = self._local()
        nodes = {name: each for each in self._pool.view.nodes if (name := local.name_at(each.address))}
        missing = [name for name, each in nodes.items() if each.suspect or not each.is_ready()]
        silent = [name for name in missing if nodes[name].is_ready() or nodes[name].is_silent()]
        if silent != missing:
            yield START_HINT
        if silent:
            yield f"`raftkv cluster resume {' '.join(silent)}` resumes the local nodes that are paused"
        if nodes and not missing:
            knows_all = len(nodes) == len(local.names)
            yield "`raftkv cluster heal` removes injected faults" if knows_all else "see `raftkv cluster status`"

    def _list(self, addresses: Iterable[str]) -> str:
        pool = self._pool
        local = self._local()
        names = {address: pool.members.name_at(address) or local.name_at(address) for address in addresses}
        return ", ".join(f"{name} ({address})" if name else address for address, name in names.items())

    def _local(self) -> LocalNodes:
        pool = self._pool
        assert pool.loop is not None
        if pool.loop.time() - self._local_nodes_at > LOCAL_NODES_KEPT_S and any(map(is_loopback, pool.addresses)):
            self._local_nodes, self._local_nodes_at = find_local_nodes(), pool.loop.time()
        return self._local_nodes
