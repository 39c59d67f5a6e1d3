"""`Attempt` records the outcome of one request or stream to one node. Its caller decides whether to retry."""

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
    """One request or stream to one node. Use it in a `with` block.

    It reports the outcome to the client's view of the cluster, the endpoint's circuit breaker, the login, the event
    hooks and the statistics.
    """

    __slots__ = ("_channel", "_epoch", "_holds_trial", "_pool", "endpoint", "metadata")

    def __init__(
        self, pool: Pool, endpoint: Endpoint, metadata: TokenMetadata | None = None, carrier: Endpoint | None = None
    ) -> None:
        """
        Args:
            metadata: the auth token to send, if it is not the client's current one.
            carrier: for a watch or a wait for a lock, the connection that `Overflow.pick` has chosen.
        """
        self.endpoint: Final = endpoint
        self.metadata: Final = pool.login.metadata if metadata is None else metadata
        self._pool: Final = pool
        self._channel: Final = (carrier or endpoint).channel
        self._epoch: Final = endpoint.breaker.connection_epoch
        self._holds_trial = self._channel is endpoint.channel and endpoint.breaker.admit()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        # If the attempt has ended without a result, let a half-open circuit breaker admit another trial call.
        if self._holds_trial:
            self.endpoint.breaker.release_trial(self._epoch)

    def answered(self, header: ResponseHeader | None = None) -> None:
        """Record that the node has responded, even with an error. A stream may call this for each response."""
        self._holds_trial = False
        view = self._pool.view
        endpoint = self.endpoint
        # A response on a replaced connection or an overflow connection may come from a different node than the
        # endpoint's current one, so record only its revision.
        if self._channel is not endpoint.channel:
            view.on_revision(0 if header is None else header.revision)
            return
        # If the open streams now fall silent, probe the node after half of the usual interval. Silence is more
        # suspicious on a stream that has just been busy.
        endpoint.probe_at = endpoint.clock() + ADAPTIVE_TIMEOUT_MAX_S / 2
        view.on_response(endpoint, self._epoch)
        if header is not None:
            view.on_header(endpoint, header)

    def failed(self, fault: Fault) -> bool:
        """Record a failure. Return True if the node has rejected the auth token and the client can log in again."""
        view = self._pool.view
        endpoint = self.endpoint
        kind = fault.kind
        if fault is STREAM_ENDED or (self._channel is not endpoint.channel and not kind.is_final):
            # A stream that has merely ended, or a failure on any other connection, says nothing about the health of the
            # endpoint's current connection.
            return False
        if kind.blames_endpoint:
            self._holds_trial = False
            view.on_no_response(endpoint, self._epoch, timed_out=kind is FaultKind.NO_RESPONSE)
            return False
        self.answered()
        if kind is FaultKind.LEARNER:
            view.on_learner(endpoint)
        # OUT_OF_SERVICE does not mark the node as shutting down. The node reports that state through its health
        # service, and may already have reported that it is serving again.
        elif kind is FaultKind.STOPPING and fault.code != "OUT_OF_SERVICE":
            view.on_draining(endpoint)
        elif kind is FaultKind.NO_LEADER:
            view.on_no_leader(endpoint)
        elif kind is FaultKind.LEADER_CHANGED:
            self._pool.monitor.find_leader()
            # Only the leader can serve this call, and the client may not be connected to the leader yet.
            if fault.code == "NOT_LEADER":
                self._pool.monitor.dial_all()
        return kind is FaultKind.TOKEN_REJECTED and self._pool.login.request_relogin(self.metadata)

    def report(self, method: str, fault: Fault, number: int, delay_s: float | None) -> None:
        """Count a retry, and fire the `attempt_failed` hook for the attempt `number` of a call.

        `delay_s` is the pause before the retry, or None if the call is not retried.
        """
        if delay_s is not None:
            self._pool.counters.retries += 1
        # A retry after a rejected auth token is routine, so it does not fire the hook.
        if delay_s is None or fault.kind is not FaultKind.TOKEN_REJECTED:
            endpoint = self.endpoint
            event = AttemptFailed(method, endpoint.address, fault.code, fault.text, number, delay_s, endpoint.name)
            self._pool.hooks.fire("attempt_failed", event)


def blame_outage(pool: Pool, fault: Fault, *, outcome_known: bool) -> Fault:
    """Return the fault to report for a call that has finally failed with `fault`.

    If no endpoint is connected or the cluster has no quorum, the result describes that outage rather than only its
    symptom.
    """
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
    """Count a failed call in the client's statistics, and add details to its `error`.

    The details are the member's name and, if the call has timed out, its timeout `limit_s`.
    """
    pool.counters.failures += 1
    pool.counters.outcomes_unknown += isinstance(error, OutcomeUnknown)
    if isinstance(error, Unavailable | OutcomeUnknown):
        error.member_name = pool.members.name_at(error.endpoint)
    if isinstance(error, DeadlineExceeded) or error.code == "DEADLINE_EXCEEDED":
        error.limit_s = limit_s
