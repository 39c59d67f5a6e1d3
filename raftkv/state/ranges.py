"""Serves range reads.

The steps follow etcd's order: find the keys at the revision, apply the revision filters, sort, and truncate to the
limit. `count` is the number of keys before filtering and truncating, so even a read with a small limit visits all keys
in the range. Values are only read for the returned keys, unless the request sorts by value.

A `Reader` reads the key space. `Reader.walk` yields (key, `key_meta`) *pairs* in key order. `key_meta` holds the key's
revisions, version and lease, packed by the struct `KEY_META`.
"""

from __future__ import annotations

import heapq
import operator
from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from typing import Any, TypeVar

from raftkv._pb.kv_pb2 import RangeRequest, RangeResponse
from raftkv.state.keys import KEY_META, key_interval
from raftkv.state.mvcc import Reader

T = TypeVar("T")

_FIRST_ITEM = operator.itemgetter(0)
_HEAP_SELECT_MAX = 1000
"""If a request's `limit` is at most this, selecting the first keys with a heap is faster than a full sort."""
_LIMIT_MAX = 1 << 62
"""A `limit` this large is treated as no limit. No range has that many keys, and a much larger number would overflow in
`islice`.
"""
_SORT_FIELD = {RangeRequest.VERSION: 3, RangeRequest.CREATE: 2, RangeRequest.MOD: 0}
"""For each sort target, the index of its field in the result of KEY_META.unpack."""


class RangeTooLong(Exception):
    """The range has more keys than the caller allows. The caller should retry the read in a worker thread."""


def read_range(
    reader: Reader, request: RangeRequest, response: RangeResponse | None = None, *, range_keys_max: int | None = None
) -> RangeResponse:
    """Serve a range read.

    Args:
        response: an empty response to fill in place, such as a part of a `TxnResponse`. None creates a new response.
        range_keys_max: the most keys that the range may have, or None. It is checked before any value is read.
    Returns:
        The response. Its header has only `revision`, which is the latest revision even for a historical read.
    Raises:
        Refused: the requested revision is too new (FUTURE_REVISION) or too old (COMPACTED).
        RangeTooLong: the range has more than `range_keys_max` keys.

    The response is the same as from etcd v3 `Range`.
    """
    revision = reader.check_revision(request.revision)
    if response is None:
        response = RangeResponse()
    response.header.revision = reader.revision
    key = request.key
    if not request.range_end:
        key_meta = reader.find_key_meta(key, revision)
        if key_meta is None:
            return response
        response.count = 1
        if not request.count_only and (not _has_filters(request) or _passes_filters(request, key_meta)):
            reader.fill_key_value(
                response.kvs.add(), key, key_meta, b"" if request.keys_only else reader.value(key, key_meta)
            )
        return response

    start, stop = key_interval(key, request.range_end)  # stop is exclusive, or None if unbounded
    if request.count_only:
        if range_keys_max is None:
            response.count = reader.count(start, stop, revision)
        else:
            response.count = _count(reader.walk(start, stop, revision), range_keys_max)
        return response
    walk = reader.walk(start, stop, revision)
    collect_max = _keys_to_collect(request)
    if collect_max and range_keys_max is None:
        pairs = list(islice(walk, collect_max))
        response.count = len(pairs)
        if response.count == collect_max:
            last_key, _ = pairs[-1]
            response.count += reader.count(last_key + b"\0", stop, revision)  # the keys after `last_key`
    else:
        pairs, response.count = _collect(walk, collect_max, range_keys_max)
    if len(pairs) == response.count:
        reader.cache_listing(start, stop, revision, pairs)  # `pairs` is the whole range, so later reads can reuse it
    if _has_filters(request):
        pairs = [(key, key_meta) for key, key_meta in pairs if _passes_filters(request, key_meta)]
    limit = request.limit
    response.more = 0 < limit < len(pairs)
    pairs = _sort_pairs(reader, request, pairs)
    if response.more:
        del pairs[limit:]
    add_kv = response.kvs.add
    values = [b""] * len(pairs) if request.keys_only else reader.values(pairs)
    for (key, key_meta), value in zip(pairs, values, strict=True):
        reader.fill_key_value(add_kv(), key, key_meta, value)
    return response


def _has_filters(request: RangeRequest) -> bool:
    return bool(
        request.min_mod_revision
        or request.max_mod_revision
        or request.min_create_revision
        or request.max_create_revision
    )


def _passes_filters(request: RangeRequest, key_meta: bytes) -> bool:
    mod_revision, _, create_revision, _, _ = KEY_META.unpack(key_meta)
    return not (
        (request.max_mod_revision and mod_revision > request.max_mod_revision)
        or (request.min_mod_revision and mod_revision < request.min_mod_revision)
        or (request.max_create_revision and create_revision > request.max_create_revision)
        or (request.min_create_revision and create_revision < request.min_create_revision)
    )


def _keys_to_collect(request: RangeRequest) -> int:
    """Return how many keys to collect, or 0 for all. One key beyond `limit` is collected to determine `response.more`.

    A request may have a sort_target although its sort_order is NONE. As in etcd, only the first `limit + 1` keys (in
    key order) are then collected and sorted.
    """
    limit = request.limit
    if not 0 < limit < _LIMIT_MAX or request.sort_order != RangeRequest.NONE or _has_filters(request):
        return 0
    return limit + 1


def _collect(
    walk: Iterator[tuple[bytes, bytes]], collect_max: int, range_keys_max: int | None
) -> tuple[list[tuple[bytes, bytes]], int]:
    """Return the first `collect_max` pairs of `walk` (all if 0) and the total number of pairs.

    If `range_keys_max` is None, `collect_max` must be 0. May raise RangeTooLong.
    """
    if range_keys_max is None:
        pairs = list(walk)
        return pairs, len(pairs)
    pairs = []
    for pair in walk:
        pairs.append(pair)
        if len(pairs) == collect_max:
            break
        if len(pairs) > range_keys_max:
            raise RangeTooLong
    return pairs, len(pairs) + _count(walk, range_keys_max - len(pairs))


def _count(walk: Iterator[tuple[bytes, bytes]], range_keys_max: int) -> int:
    count = 0
    for _ in walk:
        count += 1
        if count > range_keys_max:
            raise RangeTooLong
    return count


def _sort_pairs(reader: Reader, request: RangeRequest, pairs: list[tuple[bytes, bytes]]) -> list[tuple[bytes, bytes]]:
    """Sort `pairs` in the requested order. Pairs beyond `request.limit` may be omitted.

    Ties stay in ascending key order, even in a descending sort.
    """
    target = request.sort_target
    descending = request.sort_order == RangeRequest.DESCEND
    if target == RangeRequest.VALUE:
        with_values = _sort_up_to_limit(zip(reader.values(pairs), pairs, strict=True), _FIRST_ITEM, request)
        return [pair for _, pair in with_values]
    field = _SORT_FIELD.get(target)
    if field is not None:
        return _sort_up_to_limit(pairs, lambda pair: KEY_META.unpack(pair[1])[field], request)
    if descending:
        pairs.reverse()
    return pairs


def _sort_up_to_limit(items: Iterable[T], key: Callable[[T], Any], request: RangeRequest) -> list[T]:
    # Prefer a heap where possible, because its loop is Python code and lets other threads run. `sorted` holds the GIL
    # while it compares, so sorting a million keys would block all other threads.
    descending = request.sort_order == RangeRequest.DESCEND
    if 0 < request.limit <= _HEAP_SELECT_MAX:
        return (heapq.nlargest if descending else heapq.nsmallest)(request.limit, items, key=key)
    return sorted(items, key=key, reverse=descending)
