"""`Etcd3Client`, which implements the methods of python-etcd3's client with raftkv's blocking client."""

from __future__ import annotations

import asyncio
import contextlib
import math
import re
import weakref
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from os import PathLike
from typing import IO, Any, Final, Self, TypeAlias

import raftkv
from raftkv import Comparison, Op, Text
from raftkv.integrations.etcd3 import etcdrpc, locks
from raftkv.integrations.etcd3._callbacks import Callbacks
from raftkv.integrations.etcd3.etcdrpc import DeleteRangeResponse, KVMetadata, PutResponse, RangeResponse, ResponseOp
from raftkv.integrations.etcd3.exceptions import ConnectionFailedError, _MembersUnreachable, translated
from raftkv.integrations.etcd3.leases import Lease
from raftkv.integrations.etcd3.locks import Lock
from raftkv.integrations.etcd3.members import Alarm, Member, Status
from raftkv.integrations.etcd3.transactions import Transactions
from raftkv.integrations.etcd3.utils import lease_to_id
from raftkv.integrations.etcd3.watch import WatchCalls

__all__ = ["Alarm", "Etcd3Client", "KVMetadata", "Status", "Transactions", "client"]

Pairs: TypeAlias = Iterator[tuple[bytes, KVMetadata]]

# The default timeout. Without a timeout, the SDK would wait forever for a node that is down, whereas python-etcd3 fails
# at once.
TIMEOUT_S: Final = 30.0
CONNECT_TIMEOUT_S: Final = 5.0
# A call that acts on a single node, such as `status`, prefers the configured hosts in their order. It waits this long
# for a host to respond before it accepts the response of a later host.
HOST_WAIT_S: Final = 1.0
SORT_SIGNS: Final = {None: "", "ascend": "", "descend": "-"}
SORT_TARGETS: Final = ("key", "version", "create", "mod", "value")
ALARM_TYPES: Final = {"none": etcdrpc.NONE, "no space": etcdrpc.NOSPACE}


class Etcd3Client(WatchCalls):
    """A client with the interface of python-etcd3, for existing programs. It works with raftkv and with etcd.

    The client is thread-safe, and fails over between the members of the cluster.

    ```python
    with Etcd3Client() as etcd:
        etcd.put("color", "green")
        value, metadata = etcd.get("color")
        assert value == b"green"
    ```

    Args:
        host: one host, or several as a sequence or a comma-separated string. Each host may have its own `:port`.
            Without `host` and `port`, the endpoints, the TLS files and the login come from the `RAFTKV_` environment
            variables.
        ca_cert, cert_key, cert_cert: paths of PEM files. Any of them turns TLS on.
        timeout: the time limit in seconds for a call, including all its retries. The default is 30.
        grpc_options: (name, value) pairs for the gRPC channels.

    Attributes:
        sdk: the `raftkv.Client` that does the work.
    """

    @translated()
    def __init__(
        self,
        host: str | Sequence[str] | None = None,
        port: int | str | None = None,
        ca_cert: str | PathLike[str] | None = None,
        cert_key: str | PathLike[str] | None = None,
        cert_cert: str | PathLike[str] | None = None,
        timeout: float | None = None,
        user: str | None = None,
        password: str | None = None,
        grpc_options: Iterable[tuple[str, Any]] | None = None,
    ) -> None:
        self._sdk_timeout_s = timeout
        self.transactions = Transactions()
        self.sdk = self._sdk_root = raftkv.Client(
            _endpoints(host, port),
            timeout=_sdk_timeout(timeout),
            tls=raftkv.TLS(ca=ca_cert, cert=cert_cert, key=cert_key) if ca_cert or cert_cert or cert_key else None,
            user=user,
            password=password,
            channel_options=grpc_options or (),
            # Programs written for python-etcd3 name only one host, so discover the other members for failover.
            discover="all",
        )
        self._given_endpoints = self.sdk.endpoints
        # The locks that serialize the refreshes of each lease, by lease ID. Only the SDK's event loop thread uses them.
        self._refreshing = weakref.WeakValueDictionary[int, asyncio.Lock]()
        self._sdk_callbacks = Callbacks(self.sdk)
        # Close the connections once `sdk` has been garbage collected and its remaining work has ended. Do so even if
        # the program still holds `sdk.state`, the object that reports the connection state.
        weakref.finalize(self.sdk, self.sdk.loop_thread.close_when_idle).atexit = False

    @property
    def timeout(self) -> float | None:
        """The time limit in seconds for a call, including all its retries. A new value applies to later calls."""
        return self._sdk_timeout_s

    @timeout.setter
    @translated()
    def timeout(self, timeout: float | None) -> None:
        # A subclass may set `timeout` before it calls `__init__`, when the SDK client does not exist yet.
        if hasattr(self, "_sdk_root"):
            self.sdk = self.sdk.with_options(timeout=_sdk_timeout(timeout))
        self._sdk_timeout_s = timeout

    def close(self) -> None:
        """Stop the watches and close the connections. Leases and locks last until they expire."""
        self._sdk_callbacks.cancel_all()
        self._sdk_root.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    # --- keys -------------------------------------------------------------------------------------------------------

    @translated()
    def _range(
        self, key: Text, end: Text | None, sort_order: str | None = None, sort_target: str | None = None, **options: Any
    ) -> RangeResponse:
        if sort_order not in SORT_SIGNS:
            raise ValueError(f"sort_order: {sort_order!r} is not None, 'ascend' or 'descend'")
        if (target := sort_target or "key") not in SORT_TARGETS:
            raise ValueError(f"sort_target: {target!r} is not one of {', '.join(SORT_TARGETS)}")
        if sort_order == "descend" or target != "key":
            options["sort"] = SORT_SIGNS[sort_order] + target
        given = {name: value for name, value in options.items() if value is not None}
        return RangeResponse.of(self.sdk.range(key, end or None, **given))

    def get_response(self, key: Text, serializable: bool = False) -> RangeResponse:
        """Read one key. A serializable read needs no quorum, and may be stale."""
        return self._range(key, None, serializable=serializable)

    def get(self, key: Text, **options: Any) -> tuple[bytes, KVMetadata] | tuple[None, None]:
        """Return a key's value and metadata, or (None, None) if the key does not exist."""
        pairs = self.get_response(key, **options).pairs()
        return pairs[0] if pairs else (None, None)

    def get_range_response(
        self,
        range_start: Text,
        range_end: Text,
        sort_order: str | None = None,
        sort_target: str = "key",
        **options: Any,
    ) -> RangeResponse:
        """Read the keys from `range_start` up to, but excluding, `range_end`, and return the whole response.

        `options` are those of `raftkv.Client.range`, such as `keys_only`.
        """
        return self._range(range_start, range_end, sort_order, sort_target, **options)

    def get_prefix_response(self, key_prefix: Text, **options: Any) -> RangeResponse:
        """Like `get_range_response`, but read all keys that begin with `key_prefix`."""
        if "range_end" in options:
            raise TypeError("range_end: a prefix has none; use get_range")
        return self._range(key_prefix, None, prefix=True, **options)

    def get_all_response(
        self, sort_order: str | None = None, sort_target: str = "key", keys_only: bool = False
    ) -> RangeResponse:
        """Like `get_range_response`, but read all keys."""
        return self._range("", None, sort_order, sort_target, prefix=True, keys_only=keys_only)

    def get_range(self, range_start: Text, range_end: Text, **options: Any) -> Pairs:
        """Iterate over the (value, metadata) pairs of the keys from `range_start` up to, but excluding, `range_end`."""
        return (pair for pair in self.get_range_response(range_start, range_end, **options).pairs())

    def get_prefix(self, key_prefix: Text, **options: Any) -> Pairs:
        """Iterate over the (value, metadata) pairs of all keys that begin with `key_prefix`."""
        return (pair for pair in self.get_prefix_response(key_prefix, **options).pairs())

    def get_all(self, **options: Any) -> Pairs:
        """Iterate over (value, metadata) for all keys."""
        return (pair for pair in self.get_all_response(**options).pairs())

    @translated()
    def put(self, key: Text, value: Text, lease: Lease | int | None = None, prev_kv: bool = False) -> PutResponse:
        """Write a key."""
        return PutResponse.of(self.sdk.put(key, value, lease=lease_to_id(lease), prev=prev_kv, guards=()))

    def put_if_not_exists(self, key: Text, value: Text, lease: Lease | int | None = None) -> bool:
        """Create a key. Return False if it exists."""
        return self.transaction([Transactions.create(key) == 0], [Transactions.put(key, value, lease)])[0]

    def replace(self, key: Text, initial_value: Text, new_value: Text) -> bool:
        """Set the key to `new_value` if its value is `initial_value`, atomically. Return whether the value was set."""
        return self.transaction([Transactions.value(key) == initial_value], [Transactions.put(key, new_value)])[0]

    @translated()
    def delete(self, key: Text, prev_kv: bool = False, return_response: bool = False) -> bool | DeleteRangeResponse:
        """Delete a key, and return whether it existed. With `return_response`, return the whole response instead."""
        result = self.sdk.delete(key, prev=prev_kv, guards=())
        return DeleteRangeResponse.of(result) if return_response else result.deleted > 0

    @translated()
    def delete_prefix(self, prefix: Text) -> DeleteRangeResponse:
        """Delete all keys with a prefix."""
        # python-etcd3 also fails for an empty prefix. A program may rely on that failure to keep it from deleting all
        # its data.
        if not prefix:
            raise ValueError("prefix: must not be empty, because that would delete all keys")
        return DeleteRangeResponse.of(self.sdk.delete(prefix, prefix=True, guards=()))

    @translated()
    def transaction(
        self, compare: Iterable[Comparison], success: Iterable[Op] | None = None, failure: Iterable[Op] | None = None
    ) -> tuple[bool, list[Any]]:
        """Run the `success` operations if all conditions in `compare` hold, and otherwise the `failure` operations.

        Return whether the conditions held, and a list with one result for each operation that ran. The result of a get
        is a list of (value, metadata) pairs. Any other result is a `ResponseOp`.
        """
        result = self.sdk.commit(Transactions.txn(compare, success, failure), guards=())
        responses = map(ResponseOp.of, result.results)
        return result.succeeded, [
            op.response_range.pairs() if op.HasField("response_range") else op for op in responses
        ]

    @translated()
    def compact(self, revision: int, physical: bool = False) -> None:
        """Discard the history before `revision`."""
        self.sdk.compact(revision, physical=physical)

    # --- leases and locks -------------------------------------------------------------------------------------------

    @translated()
    def lease(self, ttl: int, lease_id: int | None = None) -> Lease:
        """Grant a lease. Nothing refreshes it in the background."""
        grant = self.sdk.grant_lease(max(ttl, 1), id=lease_id or 0)
        return Lease(grant.id, math.ceil(grant.ttl_s), self)

    @translated()
    def revoke_lease(self, lease_id: int, *, force: bool = False) -> None:
        """Revoke a lease and delete its keys. A lease that the SDK's `put(ttl=...)` shares among keys needs `force`."""
        self.sdk.revoke_lease(lease_id, force=force)

    @translated()
    def refresh_lease(self, lease_id: int, *, force: bool = False) -> Iterator[etcdrpc.LeaseKeepAliveResponse]:
        """Restart a lease's TTL. Return an iterator with one response, whose `TTL` is 0 if the lease does not exist.

        `force` is as in `revoke_lease`.
        """
        ttl = self.sdk.loop_thread.run(self._refresh(lease_id, force))
        return (response for response in [etcdrpc.LeaseKeepAliveResponse(lease_id, ttl)])

    async def _refresh(self, lease_id: int, force: bool) -> int:
        # Refreshes of one lease run one at a time, because the SDK client tracks only one `Lease` object per lease ID.
        # `keep_alive` renews the lease and takes it over, and `let_run_out` gives it up again. The second call must
        # follow at once, because closing the client in between would revoke the lease.
        async with self._refreshing.setdefault(lease_id, asyncio.Lock()):
            try:
                lease = await self.sdk.async_client.keep_alive(lease_id, force=force)
            except raftkv.LeaseNotFound:
                return 0
            lease.let_run_out()
            return math.ceil(lease.ttl_s)

    @translated()
    def get_lease_info(self, lease_id: int) -> etcdrpc.LeaseTimeToLiveResponse:
        """Return a lease's remaining TTL, granted TTL and keys. `TTL` is -1 if the lease does not exist."""
        with contextlib.suppress(raftkv.LeaseNotFound):
            info = self.sdk.lease_info(lease_id, keys=True)
            return etcdrpc.LeaseTimeToLiveResponse(lease_id, int(info.remaining_s), int(info.granted_s), [*info.keys])
        return etcdrpc.LeaseTimeToLiveResponse(lease_id, -1, 0, [])

    def lock(self, name: Text, ttl: int = 60) -> Lock:
        """Return a lock that is not acquired yet."""
        # Look `Lock` up in its module at each call, because some programs replace `etcd3.locks.Lock`.
        return locks.Lock(name, ttl=ttl, etcd_client=self)

    # --- the cluster ------------------------------------------------------------------------------------------------

    def _member(self, member: raftkv.Member) -> Member:
        return Member(member.id, member.name, list(member.peer_urls), list(member.client_urls), self)

    @property
    def members(self) -> Iterator[Member]:
        """The cluster's members."""
        try:
            with translated():
                return (self._member(each) for each in self.sdk.cluster.members())
        except ConnectionFailedError as error:
            raise _MembersUnreachable(*error.args) from error.__cause__

    @translated()
    def add_member(self, urls: Sequence[str]) -> Member:
        """Add a member with these peer URLs."""
        return self._member(self.sdk.cluster.add(urls))

    @translated()
    def remove_member(self, member_id: int) -> None:
        """Remove a member."""
        self.sdk.cluster.remove(member_id)

    @translated()
    def update_member(self, member_id: int, peer_urls: Sequence[str]) -> None:
        """Change a member's peer URLs."""
        self.sdk.cluster.update(member_id, peer_urls)

    def _own_node(self) -> tuple[str, raftkv.Status]:
        """Return the endpoint and status of the first responding host among those that the user named.

        A call that acts on a single node, such as `defragment`, must not go to a member that the client has discovered.
        """
        self.sdk.connect()
        return self.sdk.loop_thread.run(self._first_status())

    async def _first_status(self) -> tuple[str, raftkv.Status]:
        ask = partial(self.sdk.async_client.cluster.status, timeout=self.timeout or CONNECT_TIMEOUT_S)
        tasks = [asyncio.create_task(ask(endpoint=each)) for each in self._given_endpoints]
        try:
            # Prefer the hosts in the order in which they were given, but do not wait long for a frozen host.
            for task in tasks:
                if (await asyncio.wait([task], timeout=HOST_WAIT_S))[0] and (answer := task.result()[0]).status:
                    return answer.endpoint, answer.status
            for next_done in asyncio.as_completed(tasks):
                if (answer := (await next_done)[0]).status:
                    return answer.endpoint, answer.status
        finally:
            for task in tasks:
                task.cancel()
        raise ConnectionFailedError("; ".join(f"{each.endpoint}: {each.error}" for t in tasks for each in t.result()))

    @translated()
    def status(self) -> Status:
        """Return the status of one node: the first of the client's configured hosts that responds."""
        endpoint, status = self._own_node()
        members = self.sdk.cluster.members(linearizable=False, endpoint=endpoint)
        leader = next((self._member(each) for each in members if each.id == status.leader), None)
        return Status(status.version, status.db_size, leader, status.raft_index, status.raft_term)

    @translated()
    def defragment(self) -> None:
        """Release unused disk space on one node: the first of the client's configured hosts that responds."""
        self.sdk.maintenance.defragment(endpoint=self._own_node()[0], timeout=self.timeout)

    @translated()
    def hash(self) -> int:
        """Return the hash of the keys on one node: the first of the client's configured hosts that responds."""
        return self.sdk.maintenance.hash_kv(endpoint=self._own_node()[0])[0].hash

    @translated()
    def snapshot(self, file_obj: IO[bytes]) -> None:
        """Write a snapshot to a binary file. It comes from the first of the client's configured hosts that responds.

        The call fails if that node has no quorum, because its snapshot could lack acknowledged writes.
        """
        for chunk in self.sdk.maintenance.snapshot(endpoint=self._own_node()[0], timeout=self.timeout):
            file_obj.write(chunk)

    @translated()
    def create_alarm(self, member_id: int = 0) -> list[Alarm]:
        """Activate the NOSPACE alarm for a member, or for all members if `member_id` is 0."""
        self.sdk.maintenance.arm(raftkv.Alarm(member_id, "NOSPACE"))
        return [Alarm(etcdrpc.NOSPACE, member_id)]

    @translated()
    def list_alarms(self, member_id: int = 0, alarm_type: str = "none") -> Iterator[Alarm]:
        """Iterate over the alarms that concern a member, or over all alarms if `member_id` is 0.

        With `alarm_type="no space"`, only NOSPACE alarms are included.
        """
        if alarm_type not in ALARM_TYPES:
            raise ValueError(f"alarm_type: {alarm_type!r} is not 'none' or 'no space'")
        alarms = [Alarm(getattr(etcdrpc, each.name), each.member_id) for each in self.sdk.maintenance.alarms()]
        return (
            alarm
            for alarm in alarms
            if (not member_id or alarm.member_id in (0, member_id))
            and ALARM_TYPES[alarm_type] in (etcdrpc.NONE, alarm.alarm_type)
        )

    @translated()
    def disarm_alarm(self, member_id: int = 0) -> list[Alarm]:
        """Clear the NOSPACE alarm of a member, or of all members if `member_id` is 0. Return the cleared alarms."""
        alarms = [alarm for alarm in self.list_alarms(alarm_type="no space") if member_id in (0, alarm.member_id)]
        self.sdk.maintenance.disarm([raftkv.Alarm(alarm.member_id, "NOSPACE") for alarm in alarms])
        return alarms


client = Etcd3Client


def _sdk_timeout(timeout: float | None) -> raftkv.Timeout:
    return raftkv.Timeout(total=TIMEOUT_S if timeout is None else timeout, connect=CONNECT_TIMEOUT_S)


def _endpoints(host: str | Sequence[str] | None, port: int | str | None) -> list[str] | None:
    if host is None and port is None:
        return None
    hosts = ["localhost"] if host is None else host.split(",") if isinstance(host, str) else host
    return [each if port is None or re.search(r":\d+\W*$(?<!\])", each) else f"{each.strip()}:{port}" for each in hosts]
