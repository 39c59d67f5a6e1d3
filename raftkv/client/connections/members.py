"""Keeps a client's endpoints in step with the cluster's members.

The addresses that members advertise may be unreachable from the client, and a program may have chosen its endpoints on
purpose. So by default the client only remembers those addresses. It uses them once the member behind one of its own
endpoints has been removed, and only after the node at an address has proved to be the member that advertises it.

Member and cluster IDs are no such proof, because clusters with the same configuration have the same IDs. A raftkv node
proves it by reporting the cluster's lineage ID (`history`), which is random. An etcd node must know a lease that was
just granted through one of the client's endpoints, unless the cluster advertises the very addresses that the client was
given.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import secrets
from collections.abc import Callable, Mapping, Sequence
from typing import Final, Protocol

from raftkv._pb.cluster_pb2 import MemberListRequest, MemberListResponse
from raftkv._pb.lease_pb2 import LeaseGrantRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest
from raftkv.client.connections import timing
from raftkv.client.connections.addresses import is_loopback, parse_endpoint, plain_address
from raftkv.client.connections.endpoint import Endpoint
from raftkv.client.connections.health import Health
from raftkv.client.connections.local_cluster import find_local_nodes
from raftkv.client.connections.login import BAD_TOKEN_CODES, Login, TokenMetadata
from raftkv.client.connections.pacing import TokenBucket
from raftkv.client.connections.settings import PoolSettings
from raftkv.client.connections.view import ClusterView
from raftkv.client.errors import ConfigError
from raftkv.client.methods import (
    LEASE_GRANT,
    LEASE_REVOKE,
    LEASE_TIME_TO_LIVE,
    MEMBER_LIST,
    Method,
    RequestT,
    ResponseT,
)
from raftkv.common.randomness import RANDOM
from raftkv.rpc.grpc_library import rpc_errors

LOG: Final = logging.getLogger("raftkv")
# The timeout of each RPC in this module. `_call` adds time for the round trips that connecting takes.
TIMEOUT_S: Final = 2.0
PROOF_TTL_S: Final = 10


class MembersPool(Protocol):
    """The parts of `Pool` that `MemberTracker` uses."""

    addresses: tuple[str, ...]
    is_default: bool
    settings: PoolSettings
    view: ClusterView[Endpoint]
    token_bucket: TokenBucket
    login: Login

    def new_endpoint(self, address: str) -> Endpoint: ...
    def set_endpoints(self, endpoints: Sequence[Endpoint]) -> None: ...
    async def wait_until(self, condition: Callable[[], object], timeout_s: float) -> None: ...


class MemberTracker:
    """Reads the cluster's member list periodically, and adds and removes the endpoints of a `Pool` to match it."""

    def __init__(self, pool: MembersPool) -> None:
        self._pool = pool
        self._discover = pool.settings.discover
        # The addresses that the client was given. Discovery never removes them from the endpoints.
        self._given = pool.addresses
        # The member ID for each address that the members advertise. Discovery adds endpoints from this mapping.
        self._advertised: Mapping[str, int] = {}
        # The cluster's lineage ID, as the client's own endpoints report it. It is 0 for etcd.
        self._history = 0
        self._requested = asyncio.Event()
        self.names: dict[int, str] = {}  # by member id
        # The member ID for each address in the latest member list. Unlike `_advertised`, it is never a source of new
        # endpoints.
        self._last_listed: Mapping[str, int] = {}
        # The addresses that exactly one member advertises, and that therefore do not belong to a proxy.
        self._own_addresses: set[str] = set()

    def name_at(self, address: str | None) -> str:
        """Return the name of the member at `address`, or "" if it is not known."""
        name = next((each.name for each in self._pool.view.nodes if each.address == address), "")
        return name or self.names.get(self._last_listed.get(address or "", 0), "")

    def unused_addresses(self) -> list[str]:
        """Return the advertised addresses of the members that none of the client's endpoints leads to."""
        pool = self._pool
        used = {each.member_id for each in pool.view.nodes}
        return [each for each, id in self._last_listed.items() if id not in used and each not in pool.addresses]

    def is_own_address(self, endpoint: Endpoint) -> bool:
        """Return whether exactly one member is known to advertise the endpoint's address, which rules out a proxy."""
        return plain_address(endpoint.address) in self._own_addresses

    def may_be_balanced(self, endpoint: Endpoint) -> bool:
        """Return whether the endpoint may be a load balancer in front of a member that the client has not reached."""
        unreached = self.names.keys() - {each.member_id for each in self._pool.view.nodes}
        return not self.is_own_address(endpoint) and bool(unreached or not self.names)

    def remember(self, response: MemberListResponse) -> None:
        """Store the members' names and addresses from a member list, unless it comes from another cluster."""
        if self._pool.view.cluster_id in (0, response.header.cluster_id):
            self.names |= {member.ID: member.name for member in response.members}
            self._last_listed = self._addresses_in(response)
            urls = [url for member in response.members for url in set(map(plain_address, member.clientURLs))]
            self._own_addresses = {url for url in urls if urls.count(url) == 1}
            self.name_endpoints()

    def name_endpoints(self) -> None:
        """Give each endpoint the name of the member behind it."""
        for each in self._pool.view.nodes:
            each.name = self.names.get(each.member_id or self._last_listed.get(each.address, 0), "")

    def check_soon(self) -> None:
        """Request an early check of the member list, after an event that a membership change may have caused."""
        self._requested.set()

    async def run(self) -> None:
        """Check the member list periodically and after `check_soon`, until the task is cancelled."""
        quiet_checks = 0
        while self._discover != "none":
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(timing.MEMBERS_BACKOFF.pause_s(quiet_checks)):
                    await self._requested.wait()
                await asyncio.sleep(timing.FAILOVER_PAUSE_S * RANDOM.uniform(0.6, 1.2))
            await self._pool.wait_until(self._is_urgent, timing.MEMBERS_SPREAD_S * RANDOM.random())
            quiet_checks = max(0 if self._requested.is_set() else quiet_checks + 1, 0 if self._is_urgent() else 3)
            self._requested.clear()
            self._add_local_nodes()
            if not (self._pool.view.cluster_id and await self._check()):
                quiet_checks = min(quiet_checks, 1)

    def _is_urgent(self) -> bool:
        # Reading the member list is urgent if fewer than two nodes are healthy. But during an election, no node is
        # healthy, and MemberList requests from all clients would prolong the election. A new list can only help by
        # adding an address that the client does not use yet. So if no such address is known, count every connected
        # node, healthy or not.
        is_enough = Endpoint.is_healthy if self.unused_addresses() else Endpoint.is_usable
        return self._discover == "all" or sum(map(is_enough, self._pool.view.nodes)) < 2

    def _add_local_nodes(self) -> None:
        """If the client has the default endpoint, add the nodes of a local cluster that was started later."""
        pool = self._pool
        if pool.is_default and len(self._given) == 1:
            self._given = find_local_nodes().default_endpoints
            if added := [pool.new_endpoint(address) for address in self._given if address not in pool.addresses]:
                pool.set_endpoints([*pool.view.nodes, *added])

    async def _check(self) -> bool:
        """Read the member list from an endpoint, or failing that from another advertised address.

        Return True only if one of the client's endpoints has responded and does not report NOT_SERVING.
        """
        pool = self._pool
        usable = [endpoint for endpoint in pool.view.nodes if endpoint.is_usable()]
        # Shuffle the nodes, so that not all clients ask the same node.
        RANDOM.shuffle(usable)
        for endpoint in sorted(usable, key=lambda each: (each.health is Health.NOT_SERVING, each.suspect)):
            if await self._learn_from(endpoint):
                if endpoint.health is not Health.NOT_SERVING:
                    return True
                break
        for address in sorted(self._advertised.keys() - set(pool.addresses)):
            stranger = pool.new_endpoint(address)
            try:
                if await self._learn_from(stranger):
                    break
            finally:
                await stranger.channel.close()
        return False

    async def _learn_from(self, endpoint: Endpoint) -> bool:
        response = await self._read(endpoint, linearizable=False)
        if response is None:
            return False
        self.remember(response)
        # A node's list may be stale if the node is not serving, or is not one of the client's endpoints. Such a list
        # can add addresses, but does not remove any.
        is_current = endpoint in self._pool.view.nodes and endpoint.health is not Health.NOT_SERVING
        addresses = self._addresses_in(response)
        self._advertised = addresses if is_current and addresses else {**self._advertised, **addresses}
        if self._discover == "replacements" and self._has_lost_a_member(response):
            # A member may be missing merely because this node's list is stale, so confirm the member's removal with a
            # linearizable read.
            response = await self._read(endpoint, linearizable=True)
            if response is not None and self._has_lost_a_member(response):
                self._discover = "all"
        if self._discover == "all":
            await self._follow()
        return True

    def _has_lost_a_member(self, response: MemberListResponse) -> bool:
        ids = {0, *(member.ID for member in response.members)}
        addresses = self._addresses_in(response)
        return any(each.member_id not in ids and each.address not in addresses for each in self._pool.view.nodes)

    async def _follow(self) -> None:
        pool = self._pool
        for endpoint in pool.view.nodes:
            # A lagging node's list may lack a member, so keep an unlisted endpoint while it is connected and serving.
            is_gone = not endpoint.is_ready() or endpoint.health is Health.NOT_SERVING
            if is_gone and endpoint.address not in (*self._given, *self._advertised):
                pool.set_endpoints([other for other in pool.view.nodes if other is not endpoint])
                await endpoint.channel.close()
        for address, member_id in self._advertised.items():
            if all(address != each.address and (member_id != each.member_id or each.suspect or not each.is_ready())
                   for each in pool.view.nodes):  # fmt: skip
                await self._add(address, member_id)

    async def _add(self, address: str, member_id: int) -> None:
        pool = self._pool
        endpoint = pool.new_endpoint(address)
        try:
            response = await self._read(endpoint, linearizable=False)
            if response is not None and response.header.member_id == member_id:
                LOG.info("raftkv client: also using the member at %s (%s)", address, self.name_at(address))
                pool.set_endpoints([*pool.view.nodes, endpoint])
        finally:
            if endpoint not in pool.view.nodes:
                await endpoint.channel.close()

    async def _read(self, endpoint: Endpoint, *, linearizable: bool) -> MemberListResponse | None:
        """Return the member list from `endpoint`, or None if the request fails or the node is in another cluster.

        A node that is not yet one of the client's endpoints gets the auth token only if it rejects a request without
        one, and only if TLS has verified the node.
        """
        request = MemberListRequest(linearizable=linearizable)
        pool = self._pool
        is_ours = endpoint in self._pool.view.nodes
        token = pool.login.metadata
        for metadata in (token,) if is_ours else dict.fromkeys(((), token if pool.settings.tls else ())):
            try:
                response = await self._call(endpoint, MEMBER_LIST, request, metadata)
            except rpc_errors() as error:
                # Without a token, a node authenticates the client as the user named in its TLS certificate, who may not
                # exist. So PERMISSION_DENIED can also mean that a token is needed.
                if error.code().name not in (*BAD_TOKEN_CODES, "PERMISSION_DENIED"):
                    break
                if is_ours:
                    pool.login.renew_if_rejected(error, token)
            else:
                if response.header.cluster_id != pool.view.cluster_id or not response.members:
                    return None
                if is_ours:
                    self._history = response.history or self._history
                    pool.view.on_header(endpoint, response.header)
                elif response.history != self._history or not (
                    self._history or await self._is_ours(endpoint, metadata)
                ):
                    return None
                return response
        return None

    async def _is_ours(self, stranger: Endpoint, metadata: TokenMetadata) -> bool:
        """Return whether the etcd node `stranger`, whose cluster ID matches, really is in the client's cluster."""
        pool = self._pool
        given = [each for each in pool.view.nodes if each.address in self._given and each.member_id]
        if given and all(self._advertised.get(each.address) == each.member_id for each in given):
            return True
        ours = next(filter(Endpoint.is_healthy, pool.view.nodes), None)
        lease_id = secrets.randbits(62) + 1
        if ours is None:
            return False
        try:
            await self._call(ours, LEASE_GRANT, LeaseGrantRequest(ID=lease_id, TTL=PROOF_TTL_S), pool.login.metadata)
            seen = await self._call(stranger, LEASE_TIME_TO_LIVE, LeaseTimeToLiveRequest(ID=lease_id), metadata)
            await self._call(ours, LEASE_REVOKE, LeaseRevokeRequest(ID=lease_id), pool.login.metadata)
        except rpc_errors():
            return False
        return seen.grantedTTL > 0

    async def _call(
        self, endpoint: Endpoint, method: Method[RequestT, ResponseT], request: RequestT, metadata: TokenMetadata
    ) -> ResponseT:
        await self._pool.token_bucket.spend(is_vital=not self._pool.view.any_ready())
        timeout_s = TIMEOUT_S + 5 * max(each.round_trip_s for each in self._pool.view.nodes)
        return await endpoint.unary(method)(request, timeout=timeout_s, metadata=metadata)

    def _addresses_in(self, response: MemberListResponse) -> dict[str, int]:
        # If the client was given no loopback address, the cluster runs on another machine, and the loopback addresses
        # that it advertises are useless here.
        is_local = any(map(is_loopback, self._given))
        addresses = {}
        for member in response.members:
            for url in member.clientURLs:
                with contextlib.suppress(ConfigError):
                    # Drop the URL's scheme, because the client's own settings decide whether it uses TLS.
                    address = parse_endpoint(url.rpartition("://")[2])
                    if is_local or not is_loopback(address):
                        addresses[address] = member.ID
        return addresses
