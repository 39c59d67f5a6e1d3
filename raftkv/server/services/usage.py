"""The service `raftkv.v1.Usage`, which reports how much of the storage quota is used by keys and folders."""

from __future__ import annotations

from typing import Final

from raftkv._pb import usage_pb2 as pb
from raftkv._pb.kv_pb2 import RangeRequest
from raftkv.server.auth.access import Access, RequiredLogin
from raftkv.server.errors import InvalidField
from raftkv.server.load.limits import request_limits
from raftkv.server.node_api import NodeApi, encode_response
from raftkv.server.services.background_reads import BackgroundReads
from raftkv.server.services.methods import Context, Service, ServiceMethod, deadline_of
from raftkv.server.services.quota import StorageQuota
from raftkv.state.layout.keys import CHANGE_ID_BYTES, key_interval
from raftkv.state.layout.usage import Position, scan_part
from raftkv.state.reading.mvcc import Reader
from raftkv.state.validate import check_range

PART_COST: Final = 2000
"""The maximum work for one Sizes request, which takes about 20 ms in a read thread.

One unit is charged for each version of a key, and one for each KiB that it uses. A key uses at least twice the length
of its name, so a response holds at most about 1 MiB of names.
"""


class UsageService:
    """Serves raftkv.v1.Usage, which etcd does not have."""

    def __init__(self, node: NodeApi, access: Access, reads: BackgroundReads, quota: StorageQuota) -> None:
        self._node = node
        self._access = access
        self._reads = reads
        self._quota = quota

    def service(self) -> Service:
        """Return the service, ready to be registered."""
        sizes = ServiceMethod("Sizes", self.sizes, login=RequiredLogin.ANY_USER)
        return Service(("raftkv.v1.Usage",), (sizes, ServiceMethod("Largest", self.largest, inflight_limited=False)))

    async def sizes(self, raw: bytes, context: Context) -> bytes:
        """Return the storage that the keys in a range use, measured in a thread.

        One call measures only a part of a long range. The response then says where the next call should continue.
        """
        request = pb.SizesRequest.FromString(raw)
        check_range(RangeRequest(key=request.key, range_end=request.range_end), request_limits(self._node.config))
        if len(request.change) not in (0, CHANGE_ID_BYTES):
            raise InvalidField("change", f"must be empty or {CHANGE_ID_BYTES} bytes long, got {len(request.change)}")
        self._quota.check_not_corrupt()
        caller = self._access.caller(context)
        await self._node.read_barrier(deadline_of(context))
        caller.check_read(request.key, request.range_end)
        return encode_response(self._node, await self._reads.in_thread(lambda reader: _measure(reader, request)))

    async def largest(self, raw: bytes, context: Context) -> bytes:
        """Return the folders (key prefixes) that use the most storage, as of the node's last measurement."""
        pb.LargestRequest.FromString(raw)
        response = pb.LargestResponse()
        meter = self._node.growth
        if meter.keys is not None:
            response.total.CopyFrom(
                pb.KeyUsage(keys=meter.keys.count, current_bytes=meter.keys.size, history_bytes=meter.protected_bytes)
            )
        for folder in meter.largest:
            hidden = next((name for name, size in folder.hidden.items() if 2 * size > folder.size), b"")
            response.folders.add(name=folder.prefix, keys=folder.keys, current_bytes=folder.size, hidden_folder=hidden)
        return encode_response(self._node, response)


def _measure(reader: Reader, request: pb.SizesRequest) -> pb.SizesResponse:
    rows: dict[bytes, list[int]] = {}
    offset = request.folders_from if request.HasField("folders_from") else None

    def add(key: bytes, size: int, is_current: bool) -> None:
        name = key if offset is None else key[: key.find(b"/", offset) + 1] or key
        row = rows.setdefault(name, [0, 0, 0])
        row[0] += is_current
        row[1 if is_current else 2] += size

    start, stop = key_interval(request.key, request.range_end)
    response = pb.SizesResponse()
    if end := scan_part(reader, Position(start, request.change), stop, PART_COST, add, with_history=True):
        response.next_key, response.next_change = end
    for name, (keys, current_bytes, history_bytes) in rows.items():
        response.sizes.add(name=name, keys=keys, current_bytes=current_bytes, history_bytes=history_bytes)
    return response
