"""Makes a healthy cluster refuse the workers' requests, with the calls that an operator would use."""

from __future__ import annotations

import asyncio
import contextlib
import enum
import re
from collections.abc import AsyncIterator, Awaitable
from functools import partial
from typing import TYPE_CHECKING

from raftkv import Alarm, AsyncClient, InvalidRequest, OutcomeUnknown, Unavailable
from raftkv._pb.auth_pb2 import Permission

if TYPE_CHECKING:
    from tests.soak.applications.world import ApplicationSimulation

ROOT = {"user": "root", "password": "root"}
WORKERS = {"user": "workers", "password": "workers"}
ROLE = "applications"
KEYS = (b"\x01", b"\xff")
"""The range of the role's only permission, which has all keys of the applications."""
POLL_S = 0.1


class Refusal(enum.Enum):
    FULL = "a full cluster"
    READ_ONLY = "a revoked permission to write"
    NO_ACCESS = "a revoked permission to read and write"

    def is_named_in(self, text: str) -> bool:
        """Return whether an error's text gives this refusal as its cause."""
        words = "space exceeded|NO_?SPACE|cluster is full" if self is Refusal.FULL else "(?i)permission ?denied"
        return re.search(words, text) is not None


class Operator:
    """Keeps the cluster's alarm and the workers' permission as the running faults want them.

    A call whose outcome is unknown may take effect much later. So one task keeps comparing the committed state with the
    wanted state, instead of each fault making one call and undoing it.
    """

    def __init__(self, world: ApplicationSimulation) -> None:
        self._world = world
        self._wanted: list[Refusal] = []
        self.has_revoked = False
        """Whether the workers have lacked their permission at any time."""

    async def enable_authentication(self, client: AsyncClient) -> None:
        """Create the users and the workers' role. `client` must have root's credentials."""
        auth = client.auth
        for change in (
            *(partial(auth.add_user, each["user"], each["password"]) for each in (ROOT, WORKERS)),
            partial(auth.add_role, ROLE),
            partial(auth.grant_permission, ROLE, "readwrite", *KEYS),
            partial(auth.grant_role, ROOT["user"], "root"),
            partial(auth.grant_role, WORKERS["user"], ROLE),
            auth.enable,
        ):
            while not await _attempt(change()):  # noqa: ASYNC110 - in virtual time
                await asyncio.sleep(POLL_S)

    @property
    def in_force(self) -> set[Refusal]:
        """The refusals that the cluster has committed."""
        model = self._world.ledger.model
        refusals = {Refusal.FULL} if model.alarms else set()
        permission = model.permissions.get((ROLE, *KEYS))
        if model.enabled_at and permission != Permission.READWRITE:
            refusals.add(Refusal.NO_ACCESS if permission is None else Refusal.READ_ONLY)
        return refusals

    @property
    def _due(self) -> set[Refusal]:
        """The refusals that should be in force. No access at all includes the loss of the permission to write."""
        return set(self._wanted) - ({Refusal.READ_ONLY} if Refusal.NO_ACCESS in self._wanted else set())

    @contextlib.asynccontextmanager
    async def refusing(self, refusal: Refusal) -> AsyncIterator[None]:
        """Keep `refusal` in force during the block."""
        self.has_revoked |= refusal is not Refusal.FULL
        self._wanted.append(refusal)
        await self._wait_until_done()
        self._world.scheduler.note("FAULT", "begin", refusal.value)
        yield
        self._wanted.remove(refusal)
        await self._wait_until_done()
        self._world.scheduler.note("FAULT", "end", refusal.value)

    async def _wait_until_done(self) -> None:
        while self.in_force != self._due:  # noqa: ASYNC110 - in virtual time
            await asyncio.sleep(POLL_S / 10)

    async def run(self, client: AsyncClient) -> None:
        while True:
            await _attempt(self._make_one_change(client))
            await asyncio.sleep(POLL_S)

    async def _make_one_change(self, client: AsyncClient) -> None:
        due = self._due
        wrong = due ^ self.in_force
        if Refusal.FULL in wrong:
            alarm = Alarm(0, "NOSPACE")
            await (client.maintenance.arm(alarm) if Refusal.FULL in due else client.maintenance.disarm([alarm]))
        elif Refusal.NO_ACCESS in wrong & due:
            await client.auth.revoke_permission(ROLE, *KEYS)
        elif wrong:
            await client.auth.grant_permission(ROLE, "read" if Refusal.READ_ONLY in due else "readwrite", *KEYS)


async def _attempt(change: Awaitable[None]) -> bool:
    """Await a change, and return whether it is certain to have been made."""
    try:
        await change
    except Unavailable, OutcomeUnknown:
        return False
    except InvalidRequest as error:
        # These errors mean that an earlier attempt with an unknown outcome has made the change.
        if error.code not in ("USER_EXISTS", "ROLE_EXISTS", "PERMISSION_NOT_GRANTED"):
            raise
    return True
