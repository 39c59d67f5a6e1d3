"""The mark in the ID of a *shared lease*, which is a lease that the SDK grants for many unrelated keys with a TTL.

Revoking or renewing such a lease affects all its keys, so the SDK, the command line and the dashboard refuse to. The
mark is in the ID because that works on etcd too, and needs no request. From its highest bit, the ID consists of

    0 1 0 | 33 random bits | 28 check bits, which are a hash of all bits before them

The SDK's other IDs never have the mark: they are at most 2**62, or begin with 011 for a lock. Negative IDs, small IDs
and timestamps do not have it either. Of the IDs that a server or a user chooses at random, one in 2**30 does.

Clients of different releases read each other's IDs, so this format must not change.
"""

from __future__ import annotations

import hashlib
from typing import Final

from raftkv.common.randomness import RANDOM

_PREFIX: Final = 0b010
_RANDOM_BITS: Final = 33
_CHECK_BITS: Final = 28


def new_shared_lease_id() -> int:
    """Return a random lease ID with the mark of a shared lease. The ID may be in use."""
    return _with_check_bits(_PREFIX << _RANDOM_BITS | RANDOM.getrandbits(_RANDOM_BITS))


def has_shared_mark(lease: int) -> bool:
    """Return whether `new_shared_lease_id` could have returned this lease ID."""
    return lease >> (_RANDOM_BITS + _CHECK_BITS) == _PREFIX and lease == _with_check_bits(lease >> _CHECK_BITS)


def _with_check_bits(leading_bits: int) -> int:
    # A linear checksum such as a CRC would follow the patterns of IDs that count upwards, as those of etcd do.
    digest = hashlib.sha256(leading_bits.to_bytes(8)).digest()
    return leading_bits << _CHECK_BITS | int.from_bytes(digest[:4]) >> (32 - _CHECK_BITS)
