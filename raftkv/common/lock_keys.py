"""The keys in a lock's queue, and the transaction that adds one. The SDK and the nodes share these rules."""

from __future__ import annotations

import re
from typing import Final

from raftkv._pb.kv_pb2 import Compare, RangeRequest, RequestOp, TxnRequest
from raftkv.common.randomness import RANDOM

IN_GRANT_BYTES_MAX: Final = 4096
"""A lease grant joins a lock only if the name and the value together are at most this long. The node's transaction for
that holds the name eleven times."""

# The ID of a lease that the SDK draws for a lock begins with 7cac, 7cad, 7cae or 7caf. No timestamp does, and only
# one hash in 16,384.
_MARK: Final = 0x7CAC >> 2
_RANDOM_BITS: Final = 50

_LIKE_A_LEASE_ID = re.compile(rb"-?[0-9a-f]{14,16}")


def new_lock_lease_id() -> int:
    """Return a random ID with the mark of a lock's lease."""
    return _MARK << _RANDOM_BITS | RANDOM.getrandbits(_RANDOM_BITS)


def has_lock_mark(lease: int) -> bool:
    """Return whether this ID is like those of `new_lock_lease_id`."""
    return lease >> _RANDOM_BITS == _MARK


def contender_key(name: bytes, lease: int) -> bytes:
    """Return the key with which a lease stands in the queue of `name`."""
    return b"%s/%x" % (name, lease)


def named_lease(prefix: bytes, key: bytes, lease: int) -> int:
    """Return the lease for which `key`, which has `lease`, may stand in the queue at `prefix` (`<name>/`), or 0.

    A contender's key ends in its lease's id. So do the keys of nested names, which count as in etcd, and some keys of
    recipes, which do not. The result can differ from `lease`, because a put may have taken the key's lease away while
    its owner still holds the lock.
    """
    path = key[len(prefix) - 1 :]
    last_segment = path.rpartition(b"/")[2]
    if b"/." in path:
        return 0
    if last_segment == b"%x" % lease:
        return lease
    if not _LIKE_A_LEASE_ID.fullmatch(last_segment):
        return 0
    return (int(last_segment, 16) + 2**63) % 2**64 - 2**63  # a client may print a negative id without a sign


def is_contender(prefix: bytes, key: bytes, lease: int) -> bool:
    """Return whether `key` certainly stands in the queue at `prefix`, because it has the lease that it names."""
    return lease != 0 and named_lease(prefix, key, lease) == lease


def oldest_key_request(prefix: bytes) -> RangeRequest:
    """Return a request for the lock holder's key, which is the oldest key under `prefix` (`<name>/`)."""
    end = prefix[:-1] + b"0"
    return RangeRequest(
        key=prefix, range_end=end, sort_order=RangeRequest.ASCEND, sort_target=RangeRequest.CREATE, limit=1
    )


# Filling in a copy takes half as long as building the messages.
_OLDEST = RequestOp(request_range=oldest_key_request(b"/"))
_JOIN = TxnRequest(
    compare=[Compare(target=Compare.CREATE, create_revision=0)],
    success=[RequestOp(), _OLDEST],
    failure=[RequestOp(), _OLDEST],
)


def join_txn(name: bytes, lease: int, value: bytes, *, if_free: bool) -> TxnRequest:
    """Return a transaction that puts a contender's key, or else reads it, and then reads the oldest key.

    The key is put if it does not exist yet. With `if_free`, the whole directory must be empty.
    """
    key = contender_key(name, lease)
    start = name + b"/"
    stop = name + b"0"
    request = TxnRequest()
    request.CopyFrom(_JOIN)
    compare = request.compare[0]
    success = request.success
    failure = request.failure
    compare.key, compare.range_end = (start, stop) if if_free else (key, b"")
    put = success[0].request_put
    put.key = key
    put.value = value
    put.lease = lease
    failure[0].request_range.key = key
    for oldest in (success[1].request_range, failure[1].request_range):
        oldest.key = start
        oldest.range_end = stop
    return request
