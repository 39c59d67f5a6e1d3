"""The keys in a lock's queue, and the transaction that adds such a key. The SDK and the nodes share these rules."""

from __future__ import annotations

import re
from typing import Final

from raftkv._pb.kv_pb2 import Compare, RangeRequest, RequestOp, TxnRequest
from raftkv.common.randomness import RANDOM

IN_GRANT_BYTES_MAX: Final = 4096
"""A request that grants a lease can also join a lock's queue, but only if the lock's name and value together have at
most this many bytes. The transaction that the node builds for joining contains the name eleven times.
"""

PERMITS_MAX: Final = 10_000
"""The number of a semaphore's permits is limited, because the keys of all holders are read at once."""

# The SDK marks the lease IDs that it generates for locks: in hexadecimal, they begin with 7cac, 7cad, 7cae or 7caf. No
# ID that is a timestamp begins like that, and only one in 16,384 IDs that are hashes does.
_MARK: Final = 0x7CAC >> 2
_RANDOM_BITS: Final = 50

_LIKE_A_LEASE_ID = re.compile(rb"-?[0-9a-f]{14,16}")


def new_lock_lease_id() -> int:
    """Return a random lease ID whose leading bits (`_MARK`) show that the lease belongs to a lock."""
    return _MARK << _RANDOM_BITS | RANDOM.getrandbits(_RANDOM_BITS)


def has_lock_mark(lease: int) -> bool:
    """Return whether a lease ID has the leading bits with which `new_lock_lease_id` marks the lease of a lock."""
    return lease >> _RANDOM_BITS == _MARK


def contender_key(name: bytes, lease: int) -> bytes:
    """Return the key that represents the owner of `lease` in the queue of the lock `name`."""
    return b"%s/%x" % (name, lease)


def named_lease(prefix: bytes, key: bytes, lease: int) -> int:
    """Return the lease ID at the end of `key`, if `key` may belong to the lock's queue at `prefix`. Otherwise return 0.

    `prefix` is `<name>/`, and `lease` is the lease that is attached to `key`. The result can differ from `lease`,
    because a put may have detached the key's lease while the lease's owner still holds the lock.

    The key of a holder or waiter is `prefix` followed by its lease's ID and nothing else. The keys of a lock with a
    nested name, such as `<name>/inner`, and those of recipes also end in a lease ID, but do not belong to the queue.
    """
    rest = key[len(prefix) :]
    if rest == b"%x" % lease:
        return lease
    if not _LIKE_A_LEASE_ID.fullmatch(rest):
        return 0
    # Convert the ID to a signed 64-bit integer, because a client may have formatted a negative ID as unsigned.
    return (int(rest, 16) + 2**63) % 2**64 - 2**63


def is_contender(prefix: bytes, key: bytes, lease: int) -> bool:
    """Return whether `key` certainly belongs to the lock's queue at `prefix`: it is named after its own `lease`."""
    return lease != 0 and named_lease(prefix, key, lease) == lease


def contender_ranges(prefix: bytes) -> list[tuple[bytes, bytes]]:
    """Return the key ranges, as (start, end), that hold all contenders of the lock's queue at `prefix`.

    A lease ID begins with a minus sign or a hexadecimal digit. The ranges therefore leave out many nested locks, and
    all keys below `<name>/.`, which belong to recipes of the same name and may be numerous.
    """
    return [(prefix + b"-", prefix + b"."), (prefix + b"0", prefix + b"g")]


def marked_range(prefix: bytes) -> tuple[bytes, bytes]:
    """Return the key range, as (start, end), of those contenders at `prefix` whose lease IDs have the SDK's mark."""
    return prefix + b"%x" % (_MARK << _RANDOM_BITS), prefix + b"%x" % ((_MARK + 1) << _RANDOM_BITS)


def oldest_key_request(prefix: bytes) -> RangeRequest:
    """Return a request for the oldest key under `prefix` (`<name>/`). If that key is a contender, it holds the lock."""
    end = prefix[:-1] + b"0"
    return RangeRequest(
        key=prefix, range_end=end, sort_order=RangeRequest.ASCEND, sort_target=RangeRequest.CREATE, limit=1
    )


# These messages are templates for `join_txn`. Filling in a copy takes half as long as building the messages anew.
_OLDEST = RequestOp(request_range=oldest_key_request(b"/"))
_JOIN = TxnRequest(
    compare=[Compare(target=Compare.CREATE, create_revision=0)],
    success=[RequestOp(), _OLDEST],
    failure=[RequestOp(), _OLDEST],
)


def join_txn(name: bytes, lease: int, value: bytes, *, if_free: bool) -> TxnRequest:
    """Return the transaction with which the owner of `lease` joins the queue of the lock `name`.

    The transaction puts the contender's key if that key does not exist yet. With `if_free`, it puts the key only if no
    key at all exists under `<name>/`. If it does not put the key, it reads the key instead. In both cases, it then
    reads the oldest key under `<name>/`, which may be data or belong to a nested lock.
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
