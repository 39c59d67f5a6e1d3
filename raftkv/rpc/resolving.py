"""Resolves host names. Each lookup runs in its own thread, so that a slow one does not delay others.

asyncio resolves names in a small shared thread pool, and an unresponsive name server blocks a thread for half a minute.
A few such lookups would fill the pool and delay connections to all other hosts.

Concurrent callers that ask for the same host share one lookup.
"""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
import socket
import threading

from raftkv.common.shield import shield

_Lookups = dict[tuple[asyncio.AbstractEventLoop, str], "asyncio.Future[list[str]]"]
_lookups_in_flight: _Lookups = {}  # by (event loop, host)


async def resolve_host(host: str) -> list[str]:
    """Return the IP addresses of `host` in order of preference. Cancelling a caller does not cancel the lookup.

    Raises:
        OSError: the name does not resolve.
    """
    # An IPv6 address may be written in brackets, as in "[::1]".
    host = host.strip("[]")
    with contextlib.suppress(ValueError):
        # Check whether `host` is an IP address, ignoring an IPv6 zone such as the "%eth0" in "fe80::1%eth0".
        ipaddress.ip_address(host.partition("%")[0])
        return [host]  # already an IP address
    loop = asyncio.get_running_loop()
    lookup = _lookups_in_flight.get((loop, host))
    if lookup is None:
        lookup = _lookups_in_flight[loop, host] = loop.create_future()
        lookup.add_done_callback(_mark_exception_retrieved)
        try:
            threading.Thread(target=_look_up, args=(loop, host, lookup), name="raftkv-dns", daemon=True).start()
        except RuntimeError as error:
            if "interpreter shutdown" not in str(error):
                # The process has reached its thread limit.
                lookup.cancel()
                del _lookups_in_flight[loop, host]
                raise OSError(f"cannot resolve {host}: {error}") from error
            # Python starts no thread once the interpreter is finalizing, so do the lookup in this thread.
            _look_up(loop, host, lookup)
    # Return a copy, because the callers share the lookup and each of them may modify its list.
    return (await shield(lookup)).copy()


def _mark_exception_retrieved(lookup: asyncio.Future[list[str]]) -> None:
    """Retrieve the lookup's exception, which asyncio would otherwise log if all callers were cancelled."""
    if not lookup.cancelled():
        lookup.exception()


def _look_up(loop: asyncio.AbstractEventLoop, host: str, lookup: asyncio.Future[list[str]]) -> None:
    addresses: list[str] = []
    lookup_error: OSError | None = None
    try:
        address_infos = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
        addresses = list(dict.fromkeys(str(ip) for *_, (ip, *_) in address_infos))
    except OSError as error:
        lookup_error = error
    except UnicodeError as error:
        # A DNS label is empty or too long.
        lookup_error = OSError(f"{host!r} is not a valid host name: {error}")
    # Remove the entry here rather than in `deliver_outcome`, which never runs if the loop closes first.
    _lookups_in_flight.pop((loop, host), None)

    def deliver_outcome() -> None:
        if lookup_error is not None:
            lookup.set_exception(lookup_error)
        else:
            lookup.set_result(addresses)

    with contextlib.suppress(RuntimeError):  # the loop is closed
        loop.call_soon_threadsafe(deliver_outcome)
