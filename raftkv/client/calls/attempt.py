"""`Attempt`: the bookkeeping of one request or stream to one node. Whether to retry is up to the caller."""

from __future__ import annotations

from dataclasses import replace
from typing import Final, Self

from raftkv._pb.common_pb2 import ResponseHeader
from raftkv.client.calls.faults import STREAM_ENDED, Fault, FaultKind
from raftkv.client.connections.endpoint import Endpoint
from raftkv.client.connections.events import AttemptFailed
from raftkv.client.connections.login import TokenMetadata
from raftkv.client.connections.pool import Pool
from raftkv.client.connections.timing import ADAPTIVE_TIMEOUT_MAX_S
from raftkv.client.errors import DeadlineExceeded, OutcomeUnknown, RaftkvError, Unavailable


class Attempt:
    """Tells the view, the breaker, the login, the hooks and the counters how it went. Use it in a `with` block."""

    __slots__ = ("_channel", "_epoch", "_holds_trial", "_pool", "endpoint", "metadata")

    def __init__(self, pool: Pool, endpoint: Endpoint, metadata: TokenMetadata | None = None) -> None:
        """
        Args:
            metadata: the auth token to send, if it is not the client's current one.
        """
        self.endpoint: Final = endpoint
        self.metadata: Final = pool.login.metadata if metadata is None else metadata
        self._pool: Final = pool
        self._channel: Final = endpoint.channel
        self._epoch: Final = endpoint.breaker.connection_epoch
        self._holds_trial = endpoint.breaker.admit()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        if self._holds_trial:  # there was no result, so a half-open breaker may admit another trial
            self.endpoint.breaker.release_trial(self._epoch)

    def answered(self, header: ResponseHeader | None = None) -> None:
        """Record a response, which may be an error. A stream may have many."""
        self._holds_trial = False
        view = self._pool.view
        endpoint = self.endpoint
        if self._channel is not endpoint.channel:  # the connection was replaced, and may have led to another node
            view.on_revision(0 if header is None else header.revision)
            return
        # A busy stream that stops is suspicious sooner.
        endpoint.probe_at = endpoint.clock() + ADAPTIVE_TIMEOUT_MAX_S / 2
        view.on_response(endpoint, self._epoch)
        if header is not None:
            view.on_header(endpoint, header)

    def failed(self, fault: Fault) -> bool:
        """Record a fault. Return whether the node has rejected the token, and the client will log in again."""
        view = self._pool.view
        endpoint = self.endpoint
        kind = fault.kind
        if fault is STREAM_ENDED or (self._channel is not endpoint.channel and not kind.is_final):
            return False  # it says nothing about the current connection
        if kind.blames_endpoint:
            self._holds_trial = False
            view.on_no_response(endpoint, self._epoch, timed_out=kind is FaultKind.NO_RESPONSE)
            return False
        self.answered()
        if kind is FaultKind.LEARNER:
            view.on_learner(endpoint)
        # A node that is out of service says so through its health, which may have reported its return already.
        elif kind is FaultKind.STOPPING and fault.code != "OUT_OF_SERVICE":
            view.on_draining(endpoint)
        elif kind is FaultKind.NO_LEADER:
            view.on_no_leader(endpoint)
        elif kind is FaultKind.LEADER_CHANGED:
            self._pool.monitor.find_leader()
            if fault.code == "NOT_LEADER":  # only the leader can serve this call, and it may not be connected
                self._pool.monitor.dial_all()
        return kind is FaultKind.TOKEN_REJECTED and self._pool.login.request_relogin(self.metadata)

    def report(self, method: str, fault: Fault, number: int, delay_s: float | None) -> None:
        """Announce the failed attempt `number` of a call, which is retried after `delay_s` unless that is None."""
        if delay_s is not None:
            self._pool.counters.retries += 1
        if delay_s is None or fault.kind is not FaultKind.TOKEN_REJECTED:  # renewing a token is routine
            endpoint = self.endpoint
            event = AttemptFailed(method, endpoint.address, fault.code, fault.text, number, delay_s, endpoint.name)
            self._pool.hooks.fire("attempt_failed", event)


def blame_outage(pool: Pool, fault: Fault, *, outcome_known: bool) -> Fault:
    """Return the fault that ends a call. If an outage is behind it, name that instead of its symptom."""
    if fault.kind.is_final:
        return fault
    if not pool.view.any_ready():
        return replace(fault, text=f"{fault.text}; {pool.outages.unreachable()}")
    is_timeout = fault.kind in (FaultKind.NO_RESPONSE, FaultKind.TIMEOUT, FaultKind.NO_LEADER)
    if not (pool.view.lacks_quorum or (is_timeout and pool.view.none_serves())):
        return fault
    if outcome_known:
        return Fault(FaultKind.NO_LEADER, "NO_LEADER", pool.outages.no_quorum(), not_executed=True)
    return replace(fault, text=pool.outages.no_quorum())


def count_failure(pool: Pool, error: RaftkvError, limit_s: float | None) -> None:
    """Count a call that raises `error`. If it has timed out, make the error show the call's timeout `limit_s`."""
    pool.counters.failures += 1
    pool.counters.outcomes_unknown += isinstance(error, OutcomeUnknown)
    if isinstance(error, Unavailable | OutcomeUnknown):
        error.member_name = pool.members.name_at(error.endpoint)
    if isinstance(error, DeadlineExceeded) or error.code == "DEADLINE_EXCEEDED":
        error.limit_s = limit_s
