"""A cluster of real node processes on loopback, and what an operator or bad luck does to it.

Kills and pauses are real signals. Power cuts and faults of the network are injected by the local cluster.
"""

from __future__ import annotations

import asyncio
import contextlib
import shutil
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from pathlib import Path
from random import Random
from typing import TypeVar

from raftkv import TLS, AsyncClient, FutureRevision, InvalidRequest, OutcomeUnknown, Unavailable
from raftkv.chaos.replicas import DAMAGE_EVENTS
from raftkv.local import AsyncLocalCluster
from raftkv.local.certificates import NODE_NAME, Authority
from raftkv.local.layout import TLS_FOLDER
from raftkv.local.status import is_healthy
from raftkv.local.supervisor import NODE_COMMAND
from tests.soak.cluster import stored
from tests.soak.cluster.workload import PREFIX
from tests.support import backups
from tests.support.users import PASSWORD, QUICK_HASHES
from tests.support.waiting import eventually

T = TypeVar("T")
PATIENCE_S = 120.0
"""The limit for anything that a cluster without faults must do."""
MEMBERS_MIN, MEMBERS_MAX = 3, 5
SETTINGS = (
    *("--tick-ms=20", "--heartbeat-ms=100", "--election-ms=600"),
    *("--snapshot-entries=100", "--snapshot-catchup-entries=50"),  # a node that is away for seconds needs a snapshot
    f"--quota-backend-bytes={128 << 20}",  # a node reclaims space relative to this
    *QUICK_HASHES,
)
DURATIONS_S = (0.2, 1.5, 1.5, 4.5)  # of a fault: shorter than an election, longer, and longer than leases and calls
NUISANCES = (("delay", "20ms"), ("reset", "1%"), ("slow-disk", "20ms"))


async def insist(what: str, call: Callable[[], Awaitable[T]], *also: type[Exception]) -> T:
    """Repeat an idempotent call until the cluster answers it."""
    deadline = time.monotonic() + PATIENCE_S
    while True:
        try:
            return await call()
        except (Unavailable, OutcomeUnknown, *also) as error:
            if time.monotonic() > deadline:
                raise AssertionError(f"{what}: no success within {PATIENCE_S:g} s: {error}") from error
        await asyncio.sleep(0.2)


class RealDeployment:
    """Five machines by default, of which at least three are members.

    Each fault begins with a whole cluster, and undoes itself.
    """

    root: AsyncClient
    clients: list[AsyncClient]
    """Of the restricted user. They live as long as the site, through all faults."""

    def __init__(self, directory: Path, command: Sequence[str], machines: int | None = None) -> None:
        authority = Authority(directory / TLS_FOLDER)
        self.certificates = {name: authority.issue(name) for name in (NODE_NAME, "root", "app", "nobody")}
        self.cluster = AsyncLocalCluster(
            machines or MEMBERS_MAX, directory=directory, command=command, arguments=SETTINGS, tls=True
        )
        self.members: list[str] = []
        self.spared: list[str] = []
        """Nodes that are never restarted. The first is not cut off either, since a snapshot replaces its database."""
        self.rng = Random()
        self.notes: list[str] = []  # what the current round's fault has done
        self._log_offsets: dict[str, int] = {}

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        async with contextlib.AsyncExitStack() as stack:
            stack.push_async_callback(self.cluster.close, grace_s=0)
            await self.cluster.start(timeout_s=PATIENCE_S)
            self.members = list(self.cluster.names)
            self.root = await stack.enter_async_context(self._client("root"))
            await self.wait_whole()
            await self._add_users()
            self.clients = [
                await stack.enter_async_context(self._client("nobody", user="app", password=PASSWORD)),
                await stack.enter_async_context(self._client("nobody", user="app", password=PASSWORD, routing="any")),
                await stack.enter_async_context(self._client("app")),
            ]
            yield

    def _client(self, certificate: str, **options: str) -> AsyncClient:
        files = self.certificates[certificate]
        tls = TLS(ca=files.ca, cert=files.cert, key=files.key)
        return AsyncClient(self.cluster.endpoints, tls=tls, timeout=20, **options)  # type: ignore[arg-type]

    async def _add_users(self) -> None:
        auth = self.root.auth

        async def add_all() -> None:
            for name in {"root", "app"} - set(await auth.users()):
                await auth.add_user(name, PASSWORD)
            if "app" not in await auth.roles():
                await auth.add_role("app")
            await auth.grant_permission("app", "readwrite", PREFIX, prefix=True)
            for name in ("root", "app"):
                await auth.grant_role(name, name)
            await auth.enable()

        await insist("adding users", add_all, InvalidRequest)  # refused until the leader has heard from every member

    # ---- checks ----

    async def is_whole(self) -> bool:
        """Whether exactly the expected members vote, and all of them follow one leader. Fails if one has crashed."""
        for name in self.members:
            self.cluster.process(name).check_alive()
        if not is_healthy({name: await self.cluster._probe(name).status(2.0) for name in self.members}):
            return False
        with contextlib.suppress(Unavailable):
            members = await self.root.cluster.members()
            return sorted(each.name for each in members) == sorted(self.members) and not any(
                each.is_learner or each.standing for each in members
            )
        return False

    async def wait_whole(self) -> None:
        await eventually(self.is_whole, f"a healthy cluster of {self.members}", PATIENCE_S)

    async def check_replicas(self, revision: int) -> None:
        hashes = {}
        for name in self.members:
            (found,) = await insist(
                f"the hash of {name}",
                lambda name=name: self.root.maintenance.hash_kv(revision, endpoint=self.cluster.endpoint(name)),  # type: ignore[misc]
                FutureRevision,
            )
            hashes[name] = found.hash, found.compact_revision
        assert len(set(hashes.values())) == 1, f"the replicas differ at revision {revision}: {hashes}"
        assert not (alarms := await insist("alarms", self.root.maintenance.alarms)), alarms

    async def compare_stored_data(self) -> int:
        """Stop the cluster for good, and compare all that its members hold. Return the number of records."""
        states = await stored.stop_at_one_index(self.cluster, self.members, self.wait_whole)
        self.check_files()
        return stored.compare(states)

    def check_files(self) -> None:
        """Look for trouble that a node has dealt with by itself."""
        for name in self.cluster.names:
            self._check_new_log_lines(name, "Traceback", '"internal_error"')
            data = self.cluster.layout.data(name)
            assert not (aside := [*data.glob("evidence-*"), *data.glob("preserved-*")]), f"data was set aside: {aside}"

    def _check_new_log_lines(self, name: str, *forbidden: str) -> None:
        """No fault damages data, so a node must never report damage, even if it has been repaired since."""
        offset = self._log_offsets.get(name, 0)
        with self.cluster.log(name).open("rb") as log:
            log.seek(offset)
            text = log.read()
        self._log_offsets[name] = offset + text.rfind(b"\n") + 1  # the node may be in the middle of a line
        forbidden += tuple(f'"{event}"' for event in DAMAGE_EVENTS)
        for line in text.decode(errors="replace").splitlines():
            assert not any(word in line for word in forbidden), f"{name} logged {line}"

    # ---- faults ----

    async def upgrade(self) -> None:
        await self.cluster.upgrade((*NODE_COMMAND, "--initial-cluster-state=existing"), gate_s=PATIENCE_S)
        for name in self.members:
            self._check_new_log_lines(name)  # a traceback of the released version cannot be fixed

    async def kill(self) -> None:
        async with self._nuisance():
            victims = await self._victims(self.spared)
            await self.cluster.kill(victims)
            await self._linger()
            await self._start(victims)

    async def cut_power(self) -> None:
        async with self._nuisance():
            await self._cut_power(await self._victims(self.spared))

    async def cut_all_power(self) -> None:
        await self._cut_power(",".join(self.members))

    async def _cut_power(self, victims: str) -> None:
        await self.cluster.power_cut(victims)
        await self._linger()
        await self._start(victims)

    async def pause(self) -> None:
        async with self._nuisance():
            victims = await self._victims(self.spared[:1])
            await self.cluster.pause(victims)
            await self._linger()
            await self.cluster.resume(victims)

    async def partition(self) -> None:
        async with self._nuisance():
            victims = await self._victims(self.spared[:1], most=(len(self.members) - 1) // 2)
            others = [name for name in self.members if name not in victims.split(",")]
            rest = ",".join(others)
            kind, target = self.rng.choice(
                [
                    *[("partition", f"{victims}/{rest}")] * 3,
                    ("partition", f"{victims}/{','.join(others[1:])}"),  # one node may reach both sides
                    ("cut", f"{victims}:{rest}"),
                    ("cut", f"{rest}:{victims}"),
                ]
            )
            self.notes.append(f"{kind} {target}")
            fault = await self.cluster.inject(kind, target)
            await self._linger()
            await self.cluster.heal(fault.id)

    async def transfer_leadership(self) -> None:
        name = self.rng.choice(self.spared or self.members)
        self.notes.append(f"to {name}")
        await insist("a leader transfer", lambda: self.root.cluster.move_leader(name), InvalidRequest)

    async def remove_member(self) -> None:
        name = await self._victims(self.spared, most=1)

        async def remove() -> None:
            if any(member.name == name for member in await self.root.cluster.members()):
                await self.root.cluster.remove(name)

        await insist(f"removing {name}", remove, InvalidRequest)  # refused while another member seems silent
        self.members.remove(name)
        await self._linger()  # its clients must find another node
        self.cluster.process(name).check_alive()
        await self.cluster.stop(name)

    async def add_member(self) -> None:
        layout = self.cluster.layout
        node = self.rng.choice([node for node in layout.nodes if node.name not in self.members])
        self.notes.append(node.name)

        async def add() -> None:
            if all(member.name != node.name for member in await self.root.cluster.members()):
                await self.root.cluster.add(f"https://{layout.peer(node)}", name=node.name)

        await insist(f"adding {node.name}", add, InvalidRequest)
        self.members.append(node.name)
        self._wipe(node.name)
        await self._start(node.name)

    async def replace_disk(self) -> None:
        name = await self._victims(self.spared, most=1)
        await self.cluster.kill(name)
        self._wipe(name)
        await self._start(name)
        await self._linger()

        async def replace() -> None:
            if not await self.is_whole():  # an earlier call may have succeeded without an answer
                await self.root.cluster.replace(name)

        await insist(f"replacing {name}", replace, InvalidRequest)  # refused until the leader has met the empty node

    async def restore(self, backup: Path) -> None:
        """Lose the whole cluster, and start a new one on all machines."""
        await self.cluster.kill("all")
        self.check_files()
        for name in self.cluster.names:
            self._wipe(name)
        backups.restore(backup, self.cluster.layout)
        self.members = list(self.cluster.names)
        await self._start("all")

    async def _victims(self, exempt: Sequence[str], most: int = MEMBERS_MAX) -> str:
        """Choose nodes: usually one, sometimes a majority, and often the leader."""
        names = sorted(set(self.members) - set(exempt))
        self.rng.shuffle(names)
        count = min(self.rng.choice((1, 1, 1, 2, 2, 3)), most)
        leader = await self.cluster.leader()
        if self.rng.random() < 0.6:
            names.sort(key=lambda name: name != leader)
        for name in names[:count]:
            self.cluster.process(name).check_alive()  # or the restart would hide a crash
            self.notes.append(f"{name} (leader)" if name == leader else name)
        return ",".join(names[:count])

    @contextlib.asynccontextmanager
    async def _nuisance(self) -> AsyncIterator[None]:
        """Sometimes slow the cluster down during the block, so that the fault meets more writes in flight."""
        if self.rng.random() < 0.4:
            kind, amount = self.rng.choice(NUISANCES)
            self.notes.append(f"[{kind} {amount}]")
            await self.cluster.inject(kind, "all", amount)
        yield
        await self.cluster.heal()

    async def _linger(self) -> None:
        seconds = self.rng.choice(DURATIONS_S)
        self.notes.append(f"for {seconds} s")
        await asyncio.sleep(seconds)

    async def _start(self, names: str) -> None:
        await self.cluster.restart(names, wait=False)

    def _wipe(self, name: str) -> None:
        shutil.rmtree(self.cluster.layout.data(name))
