"""Reads all keys with a prefix in pages at one revision, for `ls` and `export`.

Other long-running commands also use `connect`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

from raftkv._pb.kv_pb2 import RangeRequest, RangeResponse
from raftkv.cli.common.options import Settings
from raftkv.client import Client, RequestTooLarge, Timeout
from raftkv.client.for_cli import FROM_KEY, RoutingPurpose, methods, prefix_end

FIRST_PAGE_KEYS = 8
PAGE_KEYS_MAX = 1000
# The target size of a page. A request can limit only the number of keys, so `read_pages` derives each page's limit from
# the size of the previous page.
PAGE_BYTES = 4 << 20
# The default timeout is long because the node counts all remaining keys of the range for each page, which takes seconds
# if there are millions.
DEFAULT_TIMEOUT_S = 30.0


def connect(settings: Settings) -> Client:
    """Create a blocking client for a long-running command.

    The client has its own thread, so its connections stay alive while the command is blocked on a pipe.
    """
    total_s = DEFAULT_TIMEOUT_S if settings.is_timeout_default else settings.timeout_s
    timeout = Timeout(total=total_s, attempt=total_s / 10, connect=settings.timeout_s)
    return Client(settings.endpoints, timeout=timeout, **settings.tls_and_login_arguments)


def read_pages(
    client: Client,
    prefix: bytes,
    *,
    revision: int = 0,
    keys_only: bool = False,
    next_key: Callable[[bytes], bytes] = lambda key: key + b"\0",
) -> Iterator[RangeResponse]:
    """Yield the keys with `prefix` in pages, all read at one revision, which each page's header reports.

    There is always at least one page, even if no key matches.

    Args:
        next_key: returns where the next page starts, given the last key of a page.
    """
    request = RangeRequest(
        key=prefix or b"\0", range_end=prefix_end(prefix), limit=FIRST_PAGE_KEYS, revision=revision, keys_only=keys_only
    )
    while True:
        try:
            page = client.call(methods.RANGE, request, RoutingPurpose.READ)
        except RequestTooLarge:
            if request.limit == 1:
                raise
            request.limit = max(request.limit // 8, 1)
            continue
        page.header.revision = request.revision = request.revision or page.header.revision
        yield page
        if not page.more:
            return
        request.key = next_key(page.kvs[-1].key)
        if request.range_end != FROM_KEY and request.key >= request.range_end:
            return
        request.limit = max(min(PAGE_BYTES * len(page.kvs) // page.ByteSize(), 4 * request.limit, PAGE_KEYS_MAX), 1)
