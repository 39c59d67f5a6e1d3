"""Drivers inject the faults of a chaos run.

A driver works through a *supervisor* (the parent process of a local cluster's nodes), a *hook* (a command that the user
supplies), or TCP proxies.
"""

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
from raftkv.local.errors import LocalClusterError
from raftkv.local.faults.injector import conditions_of
from raftkv.local.faults.kinds import Fault, make_fault
from raftkv.local.faults.proxy import Proxy

Driver = Callable[[str, str, str | None], contextlib.AbstractAsyncContextManager[object]]
"""Takes a fault's kind, target and amount, such as ("delay", "n1", "100ms"). The fault is active inside the returned
context manager."""
_HOOK_TIMEOUT_S = 120.0


def supervisor_driver(send_request: Callable[..., Awaitable[Any]]) -> Driver:
    """Return a driver for a local cluster. `send_request(operation, **arguments)` calls the cluster's supervisor."""
    # Two restarts of one node must not overlap.
    lock = asyncio.Lock()

    @contextlib.asynccontextmanager
    async def inject(kind: str, target: str, amount: str | None) -> AsyncIterator[None]:
        # Process faults are those such as "kill" and "pause".
        if kind in PROCESS_FAULTS:
            async with lock:
                affected_nodes = await send_request(kind, target=target)
            try:
                yield
            finally:
                # A node that had crashed before the fault is not in `affected_nodes`. It stays down, so that the chaos
                # run reports the crash.
                if affected_nodes:
                    async with lock:
                        # Undo the fault, but do not wait for the nodes to become ready.
                        await send_request(
                            PROCESS_FAULTS[kind].undo_operation, target=",".join(affected_nodes), wait=False
                        )
        else:
            fault_info = await send_request("inject", kind=kind, target=target, amount=amount)
            try:
                yield
            finally:
                try:
                    await send_request("heal", id=fault_info["id"])
                except LocalClusterError as error:
                    # The user may have healed the fault already, for example from the dashboard.
                    if not str(error).startswith("there is no fault"):
                        raise

    return inject


def hook_driver(command: Sequence[str]) -> Driver:
    """Return a driver that runs `COMMAND begin KIND TARGET [AMOUNT]`, and later the same command with `end`."""

    async def run_hook(*arguments: str) -> None:
        words = [*command, *arguments]
        # Capture the output of the hook, the user's fault-injection command, in a file rather than a pipe. If the hook
        # starts a node, that node would inherit the pipe and keep it open after the hook has exited.
        with tempfile.TemporaryFile() as output:
            # The user's command runs in a new process session so that Ctrl-C does not interrupt it.
            process = await asyncio.create_subprocess_exec(
                *words, stdin=asyncio.subprocess.DEVNULL, stdout=output, stderr=output, start_new_session=True
            )
            try:
                async with asyncio.timeout(_HOOK_TIMEOUT_S):
                    exit_code = await process.wait()
            except TimeoutError:
                os.killpg(process.pid, signal.SIGKILL)
                await process.wait()
                raise ChaosError(f"`{shlex.join(words)}` took more than {_HOOK_TIMEOUT_S:g} s") from None
            if exit_code:
                output.seek(0)
                last_line = output.read().decode(errors="replace").strip().rpartition("\n")[2]
                raise ChaosError(f"`{shlex.join(words)}` exited with code {exit_code}: {last_line or 'no output'}")

    @contextlib.asynccontextmanager
    async def inject(kind: str, target: str, amount: str | None) -> AsyncIterator[None]:
        arguments = (kind, target) if amount is None else (kind, target, amount)
        try:
            await run_hook("begin", *arguments)
        except BaseException as error:
            try:
                # Run `end` anyway, because the failed `begin` may have injected part of the fault.
                await run_hook("end", *arguments)
            except ChaosError as cleanup_error:
                raise ChaosError(f"{error}; then {cleanup_error}") from error
            raise
        try:
            yield
        finally:
            await run_hook("end", *arguments)

    return inject


def proxy_driver(proxies: Sequence[Proxy]) -> Driver:
    """Return a driver that disturbs the connections through `proxies`, which sit between clients and nodes.

    The driver ignores a fault's target: each fault affects all proxies.
    """
    active_faults: list[Fault] = []

    def update_proxies() -> None:
        for proxy in proxies:
            # `conditions_of` combines the delay, the loss and the other effects of all active faults.
            proxy.link.set(conditions_of(active_faults))

    @contextlib.asynccontextmanager
    async def inject(kind: str, target: str, amount: str | None) -> AsyncIterator[None]:
        active_faults.append(fault := await make_client_fault(kind, amount))
        update_proxies()
        try:
            yield
        finally:
            active_faults.remove(fault)
            update_proxies()

    return inject


async def make_node_fault(names: Sequence[str], kind: str, target: str, amount: str | None) -> Fault:
    """Return a fault for a `target` such as "n1,n2" or "all". `names` lists every node in the cluster."""

    async def resolve_node_names(group: str) -> list[str]:
        return list(names) if group == "all" else group.split(",")

    return await make_fault(kind, target, amount, resolve_node_names)


async def make_client_fault(kind: str, amount: str | None) -> Fault:
    """Return a network fault between clients and nodes."""
    # The target "a/b" means the traffic between groups a and b. Here the two groups are only labels, not node names.
    # `names` can be empty, because it is only needed for the target "all".
    return await make_node_fault(names=(), kind=kind, target="clients/nodes", amount=amount)
