"""The ways in which a run causes a fault: by a local cluster's supervisor, a user's program, or its own proxies."""

from __future__ import annotations

import asyncio
import contextlib
import os
import shlex
import signal
import tempfile
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from typing import Any

from raftkv.chaos.errors import ChaosError
from raftkv.chaos.scenario import PROCESS_FAULTS
from raftkv.local.faults.injector import conditions_of
from raftkv.local.faults.kinds import Fault, make_fault
from raftkv.local.faults.proxy import Proxy

Driver = Callable[[str, str, str | None], contextlib.AbstractAsyncContextManager[object]]
"""Takes kind, target and amount. The fault lasts for the block."""
_HOOK_TIMEOUT_S = 120.0


def by_supervisor(ask: Callable[..., Awaitable[Any]]) -> Driver:
    """`ask(operation, **arguments)` does what `raftkv.local.control.ask` does."""
    lock = asyncio.Lock()  # two restarts of one node must not overlap

    @contextlib.asynccontextmanager
    async def cause(kind: str, target: str, amount: str | None) -> AsyncIterator[None]:
        if kind in PROCESS_FAULTS:
            async with lock:
                hit = await ask(kind, target=target)
            try:
                yield
            finally:
                if hit:  # a node that had ended by itself stays down, so that the verdict shows it
                    async with lock:
                        await ask(PROCESS_FAULTS[kind][0], target=",".join(hit), wait=False)
        else:
            fault = await ask("inject", kind=kind, target=target, amount=amount)
            try:
                yield
            finally:
                await ask("heal", id=fault["id"])

    return cause


def by_hook(command: Sequence[str]) -> Driver:
    """Run `COMMAND begin KIND TARGET [AMOUNT]`, and later the same with `end`."""

    async def call(*arguments: str) -> None:
        words = [*command, *arguments]
        # No pipe: a node that the hook starts would keep it open. Its own session keeps Ctrl-C from the hook.
        with tempfile.TemporaryFile() as output:
            process = await asyncio.create_subprocess_exec(
                *words, stdin=asyncio.subprocess.DEVNULL, stdout=output, stderr=output, start_new_session=True
            )
            try:
                code = await asyncio.wait_for(process.wait(), _HOOK_TIMEOUT_S)
            except TimeoutError:
                os.killpg(process.pid, signal.SIGKILL)
                await process.wait()
                raise ChaosError(f"`{shlex.join(words)}` took more than {_HOOK_TIMEOUT_S:g} s") from None
            if code:
                output.seek(0)
                said = output.read().decode(errors="replace").strip().rpartition("\n")[2]
                raise ChaosError(f"`{shlex.join(words)}` ended with {code}: {said or 'it said nothing'}")

    @contextlib.asynccontextmanager
    async def cause(kind: str, target: str, amount: str | None) -> AsyncIterator[None]:
        arguments = (kind, target) if amount is None else (kind, target, amount)
        try:
            await call("begin", *arguments)
            yield
        finally:
            await call("end", *arguments)  # a `begin` that failed may have done a part

    return cause


def by_proxies(proxies: Sequence[Proxy]) -> Driver:
    """Disturb the connections through these proxies, which lead from the clients to the nodes."""
    active: list[Fault] = []

    def apply() -> None:
        for proxy in proxies:
            proxy.link.set(conditions_of(active))

    @contextlib.asynccontextmanager
    async def cause(kind: str, target: str, amount: str | None) -> AsyncIterator[None]:
        active.append(fault := await fault_of_clients(kind, amount))
        apply()
        try:
            yield
        finally:
            active.remove(fault)
            apply()

    return cause


async def fault_among(names: Sequence[str], kind: str, target: str, amount: str | None) -> Fault:
    """The fault for a target that has only names in it."""

    async def resolve(words: str) -> list[str]:
        return list(names) if words == "all" else words.split(",")

    return await make_fault(kind, target, amount, resolve)


async def fault_of_clients(kind: str, amount: str | None) -> Fault:
    """A fault of the network between clients and nodes."""
    return await fault_among((), kind, "clients/nodes", amount)
