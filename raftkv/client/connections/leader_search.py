"""`LeaderSearch`: learns which member is behind each connection, and who leads.

raftkv names its leader in every response, so a search is needed only while the leader does not respond. The client does
not poll then. It sends one linearizable read to another node, which answers as soon as a leader works.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Final, Protocol

from raftkv._pb.cluster_pb2 import MemberListRequest, MemberListResponse
from raftkv._pb.kv_pb2 import RangeRequest
from raftkv._pb.maintenance_pb2 import StatusRequest, StatusResponse
from raftkv.client.connections import timing
from raftkv.client.connections.addresses import plain_address
from raftkv.client.connections.agreement import Choice, NoReport, Report
from raftkv.client.connections.endpoint import Endpoint
from raftkv.client.connections.login import BAD_TOKEN_CODES, Login, TokenMetadata
from raftkv.client.connections.members import MemberTracker
from raftkv.client.connections.pacing import TokenBucket
from raftkv.client.connections.view import ClusterView
from raftkv.client.methods import MEMBER_LIST, RANGE, STATUS, Method, RequestT, ResponseT
from raftkv.common.randomness import RANDOM
from raftkv.rpc.grpc_library import grpc, rpc_errors
from raftkv.rpc.probes import PROBE_HEADERS


class SearchPool(Protocol):
    """The parts of `Pool` that `LeaderSearch` uses."""

    view: ClusterView[Endpoint]
    token_bucket: TokenBucket
    login: Login
    members: MemberTracker


class LeaderSearch:
    """Asks the nodes of one `Pool` for their status, to learn their member IDs and the current leader."""

    def __init__(self, pool: SearchPool, dial_all: Callable[[], None]) -> None:
        self._pool: Final = pool
        self._dial_all: Final = dial_all
        # `ask_all` sets this event to request a new status from every node, and then replaces it with a fresh event.
        self._requested = asyncio.Event()
        # The nodes to which `await_successor` has sent a linearizable read. They respond once there is a leader.
        self._asked: set[Endpoint] = set()
        # True once a node has denied this user the Status RPC. etcd 3.5.30 allows that RPC only for root.
        self._is_status_denied = False
        self.writes_held: Final = asyncio.Event()

    def ask_all(self) -> None:
        """Ask every connected node for its status."""
        self._requested.set()
        self._requested = asyncio.Event()

    async def follow(self, endpoint: Endpoint) -> None:
        """Ask a newly connected node for its status, and keep that status up to date.

        Ask again after each call of `ask_all`, and with a backoff while the request fails or the status is
        inconclusive.
        """
        view = self._pool.view
        retries = 0
        await self._pool.token_bucket.spend(is_vital=True)
        while not endpoint.is_in_other_cluster or view.agreement.needs_reports:
            requested = self._requested
            retries = (
                retries + 1 if not await self._fetch_status(endpoint) or view.is_status_inconclusive(endpoint) else 0
            )
            are_calls_waiting = view.agreement.phase is Choice.WAITING
            if are_calls_waiting:
                retries = min(retries, timing.AGREEMENT_RETRIES_MAX)
            pause_s = timing.status_pause_s(retries, is_raftkv=view.is_raftkv and not are_calls_waiting)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(pause_s if retries else None):
                    # Pause briefly, so that a burst of `ask_all` calls causes only one status request.
                    if not (are_calls_waiting and view.agreement.is_stranger(endpoint)):
                        await asyncio.sleep(timing.STATUS_BACKOFF.pause_s(0))
                    await requested.wait()
            await self._pool.token_bucket.spend()

    async def _fetch_status(self, endpoint: Endpoint) -> bool:
        """Ask the node for its status, and update the `ClusterView` with it. Return False if the request fails."""
        view = self._pool.view
        login = self._pool.login
        members = self._pool.members
        metadata = login.metadata
        was_logged_in = not login.is_required
        generation = view.generation
        is_hidden = False
        # Before the login, a node may deny this request. `PROBE_HEADERS` keeps the node from logging that denial as a
        # security event.
        headers = metadata if was_logged_in else metadata + PROBE_HEADERS
        status = StatusResponse()
        listed = None
        started_at = endpoint.clock()
        try:
            # If the Status RPC is denied, derive the status from the member list. The list also supplies the members'
            # names, which the client needs when it reports a new leader to the user's hooks.
            if self._is_status_denied or not members.names or self._needs_member_list(endpoint):
                # On etcd, the success of a linearizable MemberList request proves that there is a leader.
                request = MemberListRequest(linearizable=self._is_status_denied and not view.is_raftkv)
                with contextlib.suppress(*() if self._is_status_denied else rpc_errors()):
                    listed = await _ask(endpoint, MEMBER_LIST, request, timing.QUESTION_TIMEOUT_S, headers)
                    members.remember(listed)
                    status = status_from_members(listed)
                    is_hidden = request.linearizable and not status.leader and not listed.history
            if not (status.leader or self._is_status_denied):
                status = await _ask(endpoint, STATUS, StatusRequest(), timing.QUESTION_TIMEOUT_S, headers)
        except rpc_errors() as error:
            self._on_status_failed(endpoint, error, metadata, was_logged_in=was_logged_in)
            return False
        endpoint.round_trip_s = min(endpoint.round_trip_s, endpoint.clock() - started_at)
        # etcd's gRPC proxy may answer with a list of its own, whose header is empty and so never names a leader.
        was_leaderless = listed is not None and listed.header.member_id and not listed.header.leader
        if was_leaderless and status.header.leader and view.agreement.needs_reports:
            # The election has ended between the two requests, so the member list may lack the lineage.
            return False
        report = replace(view.agreement.reports.get(endpoint, Report(status)), status=status)
        if listed is not None:
            report = Report(status, is_hidden, listed.history, _peers_in(listed, endpoint, view.nodes))
        view.on_status(endpoint, report, generation)
        members.name_endpoints()
        return True

    def _needs_member_list(self, endpoint: Endpoint) -> bool:
        """Return whether the node's lineage or its peers, which only the member list has, can still matter."""
        view = self._pool.view
        agreement = view.agreement
        report = agreement.reports.get(endpoint)
        if report is None:
            return agreement.needs_reports or (agreement.is_stranger(endpoint) and not view.is_etcd)
        # A new cluster gets its lineage and publishes its addresses only after its first election.
        return agreement.needs_reports and not (report.knows_leader or report.lineage_id)

    def _on_status_failed(
        self, endpoint: Endpoint, error: grpc.aio.AioRpcError, token: TokenMetadata, *, was_logged_in: bool
    ) -> None:
        view = self._pool.view
        login = self._pool.login
        code = error.code().name
        # Different clusters reject each other's tokens, so logging in for each of them would never end.
        if not (endpoint.is_in_other_cluster or (endpoint in view.agreement.reports and not view.agreement.is_open)):
            login.renew_if_rejected(error, token)
        if code == "PERMISSION_DENIED" and was_logged_in and not self._is_status_denied:
            self._is_status_denied = True
            self.ask_all()
        elif code == "UNAVAILABLE":
            if view.agreement.is_stranger(endpoint):
                endpoint.connect_error = error.details() or ""
            # Without a quorum, etcd fails a linearizable read of the member list, but still serves stale reads.
            view.on_no_report(endpoint, NoReport.MUTE if self._is_status_denied else NoReport.DOWN)
        elif was_logged_in and token is login.metadata:
            wants_login = code in BAD_TOKEN_CODES and login.is_required
            view.on_no_report(endpoint, NoReport.WANTS_LOGIN if wants_login else NoReport.MUTE)

    async def await_answers(self, wait_number: int) -> None:
        """Give the other endpoints a short time to report their cluster, and then let the client choose one."""
        view = self._pool.view
        agreement = view.agreement
        waited_s = 0.0
        if agreement.reports and not agreement.is_open:
            self.ask_all()
        while agreement.cluster is None and agreement.wait_number == wait_number:
            if waited_s >= timing.agreement_wait_s(view.round_trip_s(), is_long=agreement.needs_long_wait):
                agreement.on_wait_over(wait_number)
                view.review_agreement()
                return
            if agreement.reports and not agreement.is_open:
                self._dial_all()
            await asyncio.sleep(timing.AGREEMENT_STEP_S)
            waited_s += timing.AGREEMENT_STEP_S

    async def await_successor(self) -> None:
        """Send a linearizable read to one more follower, whose response shows who leads once a leader is working."""
        pool = self._pool
        leader = self._pool.view.leader()
        others = [each for each in pool.view.nodes if each is not leader and each not in self._asked]
        if others := [each for each in others if each.is_usable() and not (each.suspect or each.is_learner)]:
            self._asked.add(endpoint := RANDOM.choice(others))
            try:
                await pool.token_bucket.spend()
                await self._has_leader(endpoint)
            finally:
                self._asked.discard(endpoint)

    async def end_holds(self) -> None:
        """Run forever, and release the held writes if etcd's leader turns out to work, or after `HOLD_WRITES_S`.

        The client holds back writes while it cannot use etcd's leader. But that leader may only be shutting down
        gracefully, or be unreachable for this client alone.
        """
        pool = self._pool
        view = self._pool.view
        while True:
            await self.writes_held.wait()
            self.ask_all()
            self._dial_all()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(timing.HOLD_WRITES_S):
                    while view.must_hold_writes():
                        await asyncio.sleep(timing.HANDOVER_S)
                        if view.must_hold_writes() and (healthy := list(filter(Endpoint.is_healthy, view.nodes))):
                            await pool.token_bucket.spend(is_vital=True)
                            generation = view.generation
                            if await self._has_leader(RANDOM.choice(healthy)) and generation == view.generation:
                                break
            view.release_writes()
            self.writes_held.clear()

    async def _has_leader(self, endpoint: Endpoint) -> bool:
        """Return whether a linearizable read at `endpoint` shows that the cluster has a working leader.

        On etcd, PERMISSION_DENIED shows that too, because etcd contacts the leader before it checks the permission.
        """
        view = self._pool.view
        login = self._pool.login
        token = login.metadata
        if not endpoint.is_ready():
            return False
        try:
            if view.is_raftkv:
                members = MemberListRequest(linearizable=True)
                header = (await _ask(endpoint, MEMBER_LIST, members, timing.HOLD_WRITES_S, token)).header
            else:
                count = RangeRequest(key=b"\0", count_only=True)
                header = (await _ask(endpoint, RANGE, count, timing.HOLD_WRITES_S, token)).header
        except rpc_errors() as error:
            if login.renew_if_rejected(error, token) or view.is_raftkv or not endpoint.is_ready():
                return False
            # etcd fails a pending read when the leader changes, so the status may now name a new leader.
            await self._fetch_status(endpoint)
            return error.code().name == "PERMISSION_DENIED"
        view.on_header(endpoint, header)
        return True


async def _ask(
    endpoint: Endpoint, method: Method[RequestT, ResponseT], request: RequestT, timeout_s: float, headers: TokenMetadata
) -> ResponseT:
    """Make one attempt of a call. Raise a gRPC error if it fails, or if the client drops the endpoint meanwhile."""
    with endpoint.failing_if_closed():
        return await endpoint.unary(method)(request, timeout=timeout_s, metadata=headers)


def _peers_in(response: MemberListResponse, sender: Endpoint, endpoints: Sequence[Endpoint]) -> frozenset[str]:
    """Return the addresses of the `endpoints` that other members advertise, if `sender` advertises its own.

    Behind a port mapping, an advertised address may lead this client to an entirely different server.
    """
    urls = {member.ID: set(map(plain_address, member.clientURLs)) for member in response.members}
    own = urls.pop(response.header.member_id, set())
    if plain_address(sender.address) not in own:
        return frozenset()
    others = set[str]().union(*urls.values()) - own
    return frozenset(each.address for each in endpoints if plain_address(each.address) in others)


def status_from_members(response: MemberListResponse) -> StatusResponse:
    """Build a node's `StatusResponse`, as far as possible, from the member list that the node has sent."""
    header = response.header
    is_learner = any(member.isLearner for member in response.members if header.member_id == member.ID)
    return StatusResponse(header=header, leader=header.leader, raftTerm=header.raft_term, isLearner=is_learner)
