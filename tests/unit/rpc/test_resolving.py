"""Lookups of host names: one that hangs delays no other.

`resolve_host` returns a host's IP addresses. It calls `socket.getaddrinfo` in one thread per name, called raftkv-dns,
and concurrent callers share that lookup. `dial(address, timeout)` resolves a host and connects to it.
"""

from __future__ import annotations

import asyncio
import socket
import threading
from typing import Any

import pytest

from raftkv.rpc import dialing, resolving
from raftkv.rpc.dialing import dial
from raftkv.rpc.resolving import resolve_host


@pytest.mark.parametrize("host", ["127.0.0.1", "::1", "[::1]", "fe80::1%lo"])
async def test_an_address_is_its_own(host: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """An IP address resolves to itself, without a lookup."""
    # Any lookup would now raise TypeError.
    monkeypatch.setattr(socket, "getaddrinfo", None)
    assert await resolve_host(host) == [host.strip("[]")]


async def test_a_name_that_does_not_resolve_says_so(unknown_host: str) -> None:
    with pytest.raises(OSError):
        await resolve_host(unknown_host)
    # A label of a host name has at most 63 characters.
    with pytest.raises(OSError, match="is not a valid host name"):
        await resolve_host("a" * 64 + ".invalid")


async def test_names_that_hang_hold_up_nobody_else(monkeypatch: pytest.MonkeyPatch) -> None:
    """While 80 callers wait for 40 names that hang, another name resolves, and its duplicate address is dropped."""
    released = threading.Event()
    asked: list[str] = []

    def look_up(host: str, port: None, **_: Any) -> list[tuple[Any, ...]]:
        asked.append(host)
        if host.startswith("silent"):
            released.wait(20)
            raise socket.gaierror(socket.EAI_AGAIN, "no answer")
        return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", ("10.0.0.7", 0))] * 2

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    hanging = [asyncio.create_task(resolve_host(f"silent-{number % 40}")) for number in range(80)]
    await asyncio.sleep(0)
    assert await asyncio.wait_for(resolve_host("known"), 5) == ["10.0.0.7"]
    assert sorted(asked) == sorted({*asked}), "each name is looked up once, whoever wants it"
    released.set()
    ends = await asyncio.gather(*hanging, return_exceptions=True)
    assert all(isinstance(end, socket.gaierror) for end in ends)


async def test_nodes_with_the_same_host_name_are_dialled_at_the_same_time() -> None:
    """Three concurrent dials share one lookup, and all connect, because each gets all addresses that it has found."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        address = f"localhost:{server.getsockname()[1]}"
        for dialled in await asyncio.gather(*(dial(address, 10.0) for _ in range(3))):
            dialled.abort("the test has ended")


async def test_an_ip_address_that_is_silent_leaves_time_for_the_next_one(monkeypatch: pytest.MonkeyPatch) -> None:
    """A dial reaches a host's second address although the first never answers. It times out if none answers.

    For example, the host also has an IPv6 address, and a firewall drops all that is sent there.
    """
    loop = asyncio.get_running_loop()
    sock_connect = loop.sock_connect
    silent = "127.0.0.2"

    async def look_up(host: str) -> list[str]:
        return [silent, "127.0.0.1"] if host == "localhost" else [silent, silent]

    async def connect(sock: socket.socket, target: tuple[str, int]) -> Any:
        if target[0] == silent:
            await asyncio.sleep(60)
        return await sock_connect(sock, target)

    monkeypatch.setattr(dialing, "resolve_host", look_up)
    monkeypatch.setattr(loop, "sock_connect", connect)
    with socket.create_server(("127.0.0.1", 0)) as server:
        (await dial(f"localhost:{server.getsockname()[1]}", 2.0)).abort("the test has ended")
    with pytest.raises(TimeoutError, match=r"no answer within 0\.1 s"):
        await dial(f"{silent}:1", 0.1)


async def test_a_thread_that_cannot_start_leaves_no_lookup_that_never_ends(monkeypatch: pytest.MonkeyPatch) -> None:
    """The lookup fails with OSError, and the next caller starts a new one instead of waiting for the failed one."""
    with monkeypatch.context() as patched:

        def start(_: threading.Thread) -> None:
            raise RuntimeError("can't start new thread")

        patched.setattr(threading.Thread, "start", start)
        with pytest.raises(OSError, match="can't start new thread"):
            await resolve_host("localhost")
    async with asyncio.timeout(10):
        assert await resolve_host("localhost")


def test_a_lookup_whose_loop_has_ended_is_forgotten(monkeypatch: pytest.MonkeyPatch) -> None:
    """A lookup that finishes after its event loop has closed still removes itself from the shared lookups."""
    released = threading.Event()

    def look_up(host: str, port: None, **_: Any) -> list[tuple[Any, ...]]:
        released.wait(20)
        return []

    monkeypatch.setattr(socket, "getaddrinfo", look_up)

    async def give_up() -> None:
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(resolve_host("slow"), 0.01)

    asyncio.run(give_up())
    (thread,) = [each for each in threading.enumerate() if each.name == "raftkv-dns"]
    released.set()
    thread.join()
    assert not resolving._lookups_in_flight
