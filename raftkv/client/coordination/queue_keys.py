"""Distinguishes the contenders of a lock or an election from the other keys below the same name.

Only a key directly under the name can be a contender, so the lock `a` ignores the keys of the *nested* lock `a/b`.

A *detached* key ends in what looks like a lease id, but is not attached to that lease. If it was written only once, it
is data, such as `backups/20300131020000`. Otherwise it may be the key of a holder that has overwritten it, so it counts
as a contender until the leader confirms that the lease does not exist. If a waiter then skips a former holder's key, it
also deletes that key, because the former holder's guards would otherwise still be accepted.

Only the first version of a key shows whether it was a holder's key. Once that version is compacted, a key whose lease
id has the mark of the SDK's locks (`has_lock_mark`) is an *orphan*: it counts as a contender until somebody deletes it.
Any other detached key is treated as data.
"""

from __future__ import annotations

import asyncio
import contextlib
import shlex
from collections.abc import AsyncGenerator, Iterable
from typing import TYPE_CHECKING, Final, NamedTuple, TypeVar

from raftkv._pb import common_pb2, kv_pb2, lease_pb2
from raftkv.client.callbacks import LOG
from raftkv.client.connections.routing import RoutingPurpose
from raftkv.client.coordination.repeatable import TimeoutBudget, call_repeatable
from raftkv.client.coordination.silence import hedged
from raftkv.client.coordination.watch import WatchCalls
from raftkv.client.errors import Closed, Compacted, RaftkvError
from raftkv.client.keys import Text, prefix_end, to_bytes
from raftkv.client.methods import LEASE_TIME_TO_LIVE, RANGE, TXN
from raftkv.client.options import DEFAULT, TimeoutArg, timeout_from
from raftkv.client.results import KeyValue
from raftkv.client.txn import Guard
from raftkv.common.lock_keys import contender_ranges, has_lock_mark, is_contender, named_lease, oldest_key_request

if TYPE_CHECKING:
    from raftkv.client.calls.context import ClientContext
    from raftkv.client.connections.pool import Pool

ItemT = TypeVar("ItemT", KeyValue, common_pb2.KeyValue)
# The interval at which a waiter checks whether the lease of a detached key still exists. It has to poll, because no
# watch reports the end of a lease that has no keys.
RECHECK_S: Final = 1.0
QUERIES_AT_ONCE: Final = 32
REMEMBERED_MAX: Final = 100_000
# The most keys that one request reads from a range. A node serves that many without delaying its other work.
PAGE_KEYS: Final = 1000


class _Detached(NamedTuple):
    # The lease id at the end of the key's name. The key is not attached to this lease.
    lease: int
    key: bytes  # including the namespace prefix
    create_revision: int
    mod_revision: int


def _known_data(_: Pool) -> set[tuple[_Detached, bool]]:
    """Create a client's cache of the detached keys that have turned out to be ordinary data, and not contenders.

    Each key is paired with the `evict` argument that `_still_counts` was called with, because only a check with `evict`
    has tried to read the key's first version.
    """
    return set()


def _known_orphans(_: Pool) -> set[tuple[bytes, int]]:
    """Create a client's set of the orphaned lock keys that it has found, as pairs of key and create revision."""
    return set()


def orphan_advice(context: ClientContext, kv: common_pb2.KeyValue | _Detached) -> str:
    """Return advice for the user if `kv` is known to be a former holder's key that blocks its lock, or else ""."""
    if (kv.key, kv.create_revision) not in context.pool.shared(_known_orphans):
        return ""
    key = kv.key.decode("utf-8", "backslashreplace")
    return (
        f"the key {key!r} blocks its lock: a former holder has overwritten it without its lease, and that holder's "
        f"guards pass for as long as it exists; remove it with `raftkv del {shlex.quote(key)}`"
    )


async def _still_counts(context: ClientContext, key: _Detached, budget: TimeoutBudget, *, evict: bool) -> bool:
    """Ask the cluster whether a key that is not attached to the lease in its name still counts as a lock's contender.

    With `evict`, also delete the key if that lease is gone and a former contender has left the key behind. Unlike
    ordinary data, such a key was attached to the lease when it was created.
    """
    request = lease_pb2.LeaseTimeToLiveRequest(ID=key.lease)
    info = await context.call(LEASE_TIME_TO_LIVE, request, RoutingPurpose.READ, budget.remaining())
    # On etcd, the response may come from a deposed leader that has seen neither the lease nor the key. Trust a missing
    # lease only if the responding node has reached the key's revision.
    is_current = context.pool.view.is_raftkv or info.header.revision >= key.mod_revision
    if info.TTL >= 0 or info.grantedTTL or not is_current:
        return True
    if not (evict or has_lock_mark(key.lease)):
        return False
    read = kv_pb2.RangeRequest(key=key.key, revision=key.create_revision)
    try:
        created = await context.call(RANGE, read, RoutingPurpose.READ, budget.remaining())
    except Compacted:
        if has_lock_mark(key.lease) and not orphan_advice(context, key):
            context.pool.shared(_known_orphans).add((key.key, key.create_revision))
            LOG.error("raftkv client: %s", orphan_advice(context, key))
        return has_lock_mark(key.lease)
    if evict and any(kv.lease == key.lease for kv in created.kvs):
        delete = kv_pb2.RequestOp(request_delete_range=kv_pb2.DeleteRangeRequest(key=key.key))
        txn = kv_pb2.TxnRequest(compare=[Guard(key.key, key.create_revision)._compare()], success=[delete])
        await call_repeatable(context, TXN, txn, RoutingPurpose.WRITE, budget)
    return False


async def contenders_among(
    context: ClientContext,
    prefix: bytes,
    items: Iterable[ItemT],
    timeout: TimeoutArg = DEFAULT,
    *,
    namespace: bytes = b"",
    evict: bool = False,
) -> list[ItemT]:
    """Return the `items` that are contenders in the lock queue at `prefix`, oldest first.

    If a key may belong to a contender and the query about its lease fails, the key is included.

    Args:
        namespace: the namespace prefix that has been removed from the keys of `items`.
        evict: delete the keys that former contenders have left.
    """

    def describe(lease: int, item: ItemT) -> _Detached:
        return _Detached(lease, namespace + item.key, item.create_revision, item.mod_revision)

    known = context.pool.shared(_known_data)
    named = [(lease, item) for item in items if (lease := named_lease(prefix, item.key, item.lease))]
    named = [(lease, item) for lease, item in named if lease == item.lease or item.version > 1]
    detached = {describe(lease, item) for lease, item in named if lease != item.lease}
    data = {key for key in detached if (key, evict) in known}
    unasked = sorted(detached - data)
    budget = TimeoutBudget(timeout_from(timeout, context.timeout))

    async def ask() -> None:
        while unasked:
            key = unasked.pop()
            try:
                if await _still_counts(context, key, budget, evict=evict):
                    continue
            except Closed:
                raise
            except RaftkvError:
                return
            data.add(key)
            # The key does not count as a contender now. Do not cache that if its lease id is marked as a lock's lease,
            # because such a key counts as a contender again once its first version is compacted.
            if not has_lock_mark(key.lease):
                if len(known) >= REMEMBERED_MAX:
                    known.pop()
                known.add((key, evict))

    await asyncio.gather(*(ask() for _ in unasked[:QUERIES_AT_ONCE]))
    contenders = [item for lease, item in named if describe(lease, item) not in data]
    return sorted(contenders, key=lambda item: item.create_revision)


async def _read_possible_contenders(
    context: ClientContext, prefix: bytes, budget: TimeoutBudget
) -> tuple[list[common_pb2.KeyValue], common_pb2.ResponseHeader]:
    """Return the keys that are named like contenders of the queue at `prefix`, and the header of the read.

    No request can leave out the keys of all nested locks, so this reads in pages, all at the header's revision.

    Raises:
        Compacted: that revision was compacted before the last page was read.
    """
    kvs: list[common_pb2.KeyValue] = []
    header = common_pb2.ResponseHeader()
    unread = contender_ranges(prefix)
    while unread:
        # The read does not use `keys_only`, because the response could then lack the keys' leases.
        ranges = [
            kv_pb2.RangeRequest(key=start, range_end=end, limit=PAGE_KEYS, revision=header.revision)
            for start, end in unread
        ]
        request = kv_pb2.TxnRequest(success=[kv_pb2.RequestOp(request_range=each) for each in ranges])
        response = await context.call(TXN, request, RoutingPurpose.READ, budget.remaining())
        header = header if header.revision else response.header
        pages = [each.response_range for each in response.responses]
        kvs += (kv for page in pages for kv in page.kvs if named_lease(prefix, kv.key, kv.lease))
        unread = [
            (_next_page_start(prefix, page.kvs[-1].key), end)
            for page, (_, end) in zip(pages, unread, strict=True)
            if page.more
        ]
    return kvs, header


def _next_page_start(prefix: bytes, last_key: bytes) -> bytes:
    """Return where to go on reading after `last_key`. If it is `<prefix><segment>/...`, skip all keys like it."""
    segment, is_nested, _ = last_key[len(prefix) :].partition(b"/")
    return prefix_end(prefix + segment + b"/") if is_nested else last_key + b"\0"


async def read_contenders(
    context: ClientContext, prefix: bytes, timeout: TimeoutArg, max_create_revision: int = 0, *, evict: bool = False
) -> tuple[list[common_pb2.KeyValue], common_pb2.ResponseHeader]:
    """Return the keys of the contenders under `prefix`, oldest first, and the header of the read.

    Args:
        max_create_revision: leave out the keys that were created after this revision, unless it is 0.
        evict: delete the keys that former contenders have left.
    """
    budget = TimeoutBudget(timeout_from(timeout, context.timeout))
    while True:
        try:
            kvs, header = await _read_possible_contenders(context, prefix, budget)
        except Compacted:
            continue
        # The request does not carry this bound, because etcd would then load the whole range for each page.
        kvs = [kv for kv in kvs if kv.create_revision <= (max_create_revision or header.revision)]
        return await contenders_among(context, prefix, kvs, budget.remaining(), evict=evict), header


async def _read_first(context: ClientContext, prefix: bytes, timeout: TimeoutArg) -> kv_pb2.RangeResponse:
    response = await context.call(RANGE, oldest_key_request(prefix), RoutingPurpose.READ, timeout)
    kvs = list(response.kvs)
    header = response.header
    if kvs and not is_contender(prefix, kvs[0].key, kvs[0].lease):
        kvs, header = await read_contenders(context, prefix, timeout)
    return kv_pb2.RangeResponse(header=header, kvs=kvs[:1])


async def read_holder(context: ClientContext, name: Text, timeout: TimeoutArg) -> KeyValue | None:
    """Return the key of the lock's holder, without the client's namespace."""
    kvs = (await _read_first(context, context.namespace.prefix + to_bytes(name, "name") + b"/", timeout)).kvs
    return context.namespace.unprefixed_item(kvs[0]) if kvs else None


async def wait_for_change(context: ClientContext, prefix: bytes, kv: common_pb2.KeyValue | None, revision: int) -> None:
    """Wait until the contender's key `kv` changes after `revision`, or turns out to be ordinary data.

    If `kv` is None, wait for a contender under `prefix`. This function may also return although nothing has changed.
    """
    # `WatchCalls` is the client's mixin that provides `watch`. It needs only a context.
    calls = WatchCalls()
    calls._context = context
    # Remove the namespace prefix, because `watch` adds it again.
    key = (kv.key if kv else prefix).removeprefix(context.namespace.prefix)
    watch = calls.watch(key, prefix=kv is None, start_revision=revision + 1, timeout=None)

    async def next_event() -> None:
        with contextlib.suppress(Compacted):
            async for event in watch:
                # Nested locks may change all the time, and each return makes the caller read the queue again.
                if kv or named_lease(key, event.key, event.item.lease):
                    return

    changed = asyncio.ensure_future(next_event())
    try:
        if kv and not is_contender(prefix, kv.key, kv.lease):
            while not changed.done():
                await asyncio.wait([changed], timeout=RECHECK_S)
                if not changed.done() and not await contenders_among(context, prefix, [kv]):
                    return
        await changed
    finally:
        watch.stop()
        changed.cancel()
        await asyncio.gather(changed, return_exceptions=True)


async def observe_holder(
    context: ClientContext, name: Text, first_timeout: TimeoutArg, timeout: TimeoutArg
) -> AsyncGenerator[kv_pb2.RangeResponse]:
    """Yield a response with the holder's key now, and whenever the holder or its value changes."""
    prefix = context.namespace.prefix + to_bytes(name, "name") + b"/"
    response = await _read_first(context, prefix, first_timeout)
    last = None
    while True:
        holder = response.kvs[0] if response.kvs else None
        if holder and holder != last:
            last = holder
            yield response
        await wait_for_change(context, prefix, holder, response.header.revision)
        response = await hedged(context.pool, lambda: _read_first(context, prefix, timeout))
