"""Tells the keys of a lock's contenders from other keys below its name. The SDK and the nodes share this rule."""

from __future__ import annotations

import re

_LIKE_A_LEASE_ID = re.compile(rb"-?[0-9a-f]{14,16}")


def is_contender(prefix: bytes, key: bytes, lease: int) -> bool:
    """Return whether `key`, which has this lease, stands in the queue at `prefix` (`<name>/`).

    Such a key ends in its lease's id. So do the keys of nested names, which count as in etcd, and some keys of recipes,
    which do not. A key that merely looks like a contender's counts too, because a put may have taken its lease away
    while its owner still holds the lock.
    """
    path = key[len(prefix) - 1 :]
    last_segment = path.rpartition(b"/")[2]
    if b"/." in path:
        return False
    return (lease != 0 and last_segment == b"%x" % lease) or _LIKE_A_LEASE_ID.fullmatch(last_segment) is not None
