"""Maintenance of nodes: hashes, defragmentation, alarms, snapshots."""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import AsyncGenerator, AsyncIterator, Iterable, Sequence
from pathlib import Path

from raftkv._pb import maintenance_pb2
from raftkv.client.calls.context import ClientContext
from raftkv.client.calls.one_node import call_endpoint
from raftkv.client.connections.grace import as_one_call
from raftkv.client.connections.routing import RoutingPurpose
from raftkv.client.errors import RaftkvError
from raftkv.client.keys import encoding_error
from raftkv.client.methods import ALARM, CONFIRM_SNAPSHOT, DEFRAGMENT, HASH_KV
from raftkv.client.new_file import NewFile
from raftkv.client.options import DEFAULT, TimeoutArg
from raftkv.client.results import Alarm, HashKV, LostWrites, SavedSnapshot
from raftkv.client.snapshot_check import DIGEST_BYTES as DIGEST_BYTES
from raftkv.client.snapshot_check import SnapshotCheck
from raftkv.client.snapshot_stream import SnapshotPart, stream_snapshot

# `save_snapshot` collects this much for each write, because handing a write to a thread costs more than a small write.
_WRITE_BYTES = 1 << 20


class SnapshotDamaged(RaftkvError):
    """A snapshot arrived incomplete, damaged or empty. Nothing was saved; fetch it again."""


class Maintenance:
    """Saves snapshots, manages alarms, and hashes or defragments data. It is available as `client.maintenance`.

    This class is for asyncio. Its blocking twin is `raftkv.BlockingMaintenance`.

    ```python
    import time

    saved = await client.maintenance.save_snapshot(f"backup-{time.time_ns()}.snapshot")
    print(saved.size_bytes, saved.sha256)
    ```
    """

    __slots__ = ("_context",)

    def __init__(self, context: ClientContext) -> None:
        self._context = context

    async def hash_kv(
        self, revision: int = 0, *, endpoint: str | None = None, timeout: TimeoutArg = DEFAULT
    ) -> tuple[HashKV, ...]:
        """Return a hash of each node's key-value data as of `revision`, to check that the nodes agree.

        Args:
            revision: 0 uses each node's latest revision, which may differ between nodes.
            endpoint: the endpoint to query. None queries all endpoints in sequence.
            timeout: the timeout for each endpoint.

        Raises:
            Compacted, FutureRevision: an endpoint does not have `revision`.
            Unavailable: an endpoint did not respond.

        Same as etcd v3 `HashKV`.
        """
        try:
            request = maintenance_pb2.HashKVRequest(revision=revision)
        except ValueError as error:
            # `revision` does not fit into its protobuf field.
            raise encoding_error(error) from None
        results = []
        for target in self._context.pool.select(endpoint):
            response = await call_endpoint(self._context, target, HASH_KV, request, timeout)
            results.append(HashKV(target.address, response.hash, response.hash_revision, response.compact_revision))
        return tuple(results)

    async def defragment(self, *, endpoint: str | None = None, timeout: TimeoutArg = None) -> tuple[str, ...]:
        """Release unused disk space to the file system, one node at a time.

        Args:
            endpoint: the endpoint to defragment, or None for all endpoints.
            timeout: seconds for each node. The default is no limit, because defragmenting can be slow.

        Returns:
            The endpoints that were defragmented.

        Raises:
            Unavailable: an endpoint did not respond. The preceding endpoints have been defragmented.

        Same as etcd v3 `Defragment`. It is safe to retry.
        """
        finished_addresses = []
        for target in self._context.pool.select(endpoint):
            await call_endpoint(self._context, target, DEFRAGMENT, maintenance_pb2.DefragmentRequest(), timeout)
            finished_addresses.append(target.address)
        return tuple(finished_addresses)

    async def alarms(self, *, timeout: TimeoutArg = DEFAULT) -> tuple[Alarm, ...]:
        """Return the active alarms.

        Same as etcd v3 `Alarm` with GET.
        """
        request = maintenance_pb2.AlarmRequest(action=maintenance_pb2.AlarmRequest.GET, all_types=True)
        response = await self._context.call(ALARM, request, RoutingPurpose.READ, timeout)
        return tuple(map(_alarm_from_pb, response.alarms))

    async def arm(self, alarm: Alarm, *, timeout: TimeoutArg = DEFAULT) -> None:
        """Activate an alarm. With `Alarm(0, "NOSPACE")`, the cluster refuses puts until it is disarmed.

        Same as etcd v3 `Alarm` with ACTIVATE.
        """
        await self._change_alarm("ACTIVATE", alarm, timeout)

    @as_one_call
    async def disarm(
        self, alarms: Iterable[Alarm] | None = None, *, timeout: TimeoutArg = DEFAULT
    ) -> tuple[Alarm, ...]:
        """Deactivate the given `alarms`, or by default all active alarms.

        Returns:
            The alarms that were deactivated.

        Same as etcd v3 `Alarm` with DEACTIVATE, for each alarm.
        """
        alarms = await self.alarms(timeout=timeout) if alarms is None else tuple(alarms)
        for alarm in alarms:
            await self._change_alarm("DEACTIVATE", alarm, timeout)
        return alarms

    async def _change_alarm(self, action: str, alarm: Alarm, timeout: TimeoutArg) -> None:
        try:
            request = maintenance_pb2.AlarmRequest(
                action=maintenance_pb2.AlarmRequest.AlarmAction.Value(action),
                memberID=alarm.member_id,
                alarm=maintenance_pb2.AlarmType.Value(alarm.name),
            )
        except ValueError as error:
            raise encoding_error(error) from None
        await self._context.call(ALARM, request, RoutingPurpose.WRITE, timeout)

    async def snapshot(
        self,
        *,
        endpoint: str | None = None,
        timeout: TimeoutArg = None,
        compact: bool = False,
        allow_stale: bool = False,
    ) -> AsyncIterator[bytes]:
        """Stream a snapshot that has every write acknowledged so far. The chunks form a file that ends with a checksum.

        Args:
            endpoint: the only node to ask. With None, the nodes are tried in turn until one has sent a byte.
            timeout: seconds for the whole snapshot. The default, None, means no limit. Logging in, connecting and each
                node's wait for a quorum are always limited by the timeout that the client was created with.
            compact: leave out the earlier versions of keys, which a restore discards anyway. etcd ignores this
                option.
            allow_stale: need no quorum, and accept a snapshot that lacks the latest writes.

        Raises:
            SnapshotDamaged: the stream ended early, a checksum does not match, or the snapshot has no state. Discard
                what was yielded.
            Unavailable: the connection broke, or no node that was asked has data and a quorum.

        Like etcd v3 `Snapshot`. A raftkv node sends its own format, which `raftkv snapshot export` converts.
        """
        async with self._open_snapshot(endpoint, timeout, compact, allow_stale, SnapshotCheck()) as parts:
            async for part in parts:
                yield part.blob

    def _open_snapshot(
        self, endpoint: str | None, timeout: TimeoutArg, compact: bool, allow_stale: bool, check: SnapshotCheck
    ) -> contextlib.aclosing[AsyncGenerator[SnapshotPart]]:
        request = maintenance_pb2.SnapshotRequest(compact=compact, linearizable=not allow_stale)
        addresses = () if endpoint is None else (endpoint,)
        parts = stream_snapshot(self._context, addresses, request, timeout, "allow_stale=True")
        return contextlib.aclosing(_verified(parts, check))

    async def _snapshot_parts(
        self, addresses: Sequence[str], request: maintenance_pb2.SnapshotRequest, timeout: TimeoutArg, stale_option: str
    ) -> AsyncGenerator[SnapshotPart]:
        """Yield the parts from `stream_snapshot`, and then verify the snapshot."""
        parts = stream_snapshot(self._context, addresses, request, timeout, stale_option)
        async with contextlib.aclosing(_verified(parts, SnapshotCheck())) as verified_parts:
            async for part in verified_parts:
                yield part

    async def _confirm_snapshot(self, endpoint: str) -> None:
        """Tell the node that has sent a snapshot that the snapshot is safely stored."""
        (target,) = self._context.pool.select(endpoint)
        await call_endpoint(self._context, target, CONFIRM_SNAPSHOT, maintenance_pb2.ConfirmSnapshotRequest(), DEFAULT)

    @as_one_call
    async def save_snapshot(
        self,
        path: str | os.PathLike[str],
        *,
        endpoint: str | None = None,
        timeout: TimeoutArg = None,
        compact: bool = False,
        allow_stale: bool = False,
    ) -> SavedSnapshot:
        """Save a snapshot to a file that only its owner can read. The file appears once it is complete and on disk.

        On Windows, the file has the permissions of its directory instead. The options are those of `snapshot`.

        Raises:
            FileExistsError: `path` exists already; nothing is overwritten.
            SnapshotDamaged, Unavailable: as in `snapshot`; no file is left.
        """
        final_path = Path(path)
        # The file has a temporary name until `finish` is called.
        file = await asyncio.to_thread(NewFile, final_path)
        check = SnapshotCheck()
        unwritten = bytearray()
        try:
            async with self._open_snapshot(endpoint, timeout, compact, allow_stale, check) as parts:
                async for part in parts:
                    unwritten += part.blob
                    if len(unwritten) >= _WRITE_BYTES:
                        await asyncio.to_thread(file.write, bytes(unwritten))
                        unwritten.clear()
            await asyncio.to_thread(file.write, bytes(unwritten))
            await asyncio.to_thread(file.finish)
        except BaseException:
            file.discard()
            raise
        return SavedSnapshot(str(final_path), check.size_bytes, check.file_digest())


async def _verified(parts: AsyncGenerator[SnapshotPart], check: SnapshotCheck) -> AsyncGenerator[SnapshotPart]:
    """Yield the parts and pass them to `check`. At their end, raise `SnapshotDamaged` if the check has failed."""
    sender = None
    async with contextlib.aclosing(parts):
        async for part in parts:
            sender = part.endpoint
            yield part
            check.add(part.blob)
    if fault := check.fault():
        raise SnapshotDamaged(f"the snapshot {fault}", endpoint=sender, attempts=1)


def _alarm_from_pb(alarm: maintenance_pb2.AlarmMember) -> Alarm:
    losses = tuple(
        LostWrites(loss.directory, loss.first_revision, loss.last_revision, loss.exact) for loss in alarm.lost_writes
    )
    return Alarm(alarm.memberID, maintenance_pb2.AlarmType.Name(alarm.alarm), losses)
