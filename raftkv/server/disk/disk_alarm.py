"""Raises the NOSPACE alarm when the cluster's disks lack room (`raftkv.raft.room`), and ends it when they have room.

The replicated alarm does not say why it was raised, and that of the quota must last until somebody disarms it. Only the
command says so. Each node that applies it remembers this in an empty file, and ends the alarm if the node that raised
it does not.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import re
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Final

import structlog

from raftkv._pb.maintenance_pb2 import NOSPACE, AlarmRequest
from raftkv.common.conditions import CONDITIONS
from raftkv.common.own_files import is_plain_file, remove_own_file, write_own_file
from raftkv.raft.room import Room, Space, Verdict
from raftkv.server.disk.node_storage import NodeStorage
from raftkv.server.errors import NoSpace, OutOfService, RequestError
from raftkv.server.tasks import Spawn
from raftkv.state.commands import CommandKind
from raftkv.state.results import Result

FILE_NAME: Final = "disk-alarm"
SETTLE_S: Final = 2.0
"""How long the disks must have had room before the alarm ends, so that one LevelDB compaction does not end it."""
TAKE_OVER_S: Final = 3.0
"""The same for another member's alarm, which that member normally ends first."""
RETRY_S: Final = 10.0
VERDICT_POLL_S: Final = 0.01

Propose = Callable[[CommandKind, bytes, float | None], Awaitable[Result]]
ReadBarrier = Callable[[float | None], Awaitable[object]]


class DiskAlarm:
    """One node's part in the alarm. Use it only on the event loop."""

    def __init__(
        self,
        storage: NodeStorage,
        room: Room,
        is_leader: Callable[[], bool],
        propose: Propose,
        read_barrier: ReadBarrier,
        spawn: Spawn,
    ) -> None:
        self._storage = storage
        self._room = room
        self._propose = propose
        self._spawn = spawn
        self._is_leader = is_leader
        self._read_barrier = read_barrier
        self._path = storage.directory / FILE_NAME
        self._has_raised = is_plain_file(self._path)
        self._raises = 0  # tells `_end` whether the alarm was raised again meanwhile
        self._end_at = math.inf
        self._is_ending = False
        self._machine = storage.machine
        names = (re.fullmatch(rf"{FILE_NAME}-([0-9a-f]+)", each.name) for each in storage.directory.glob("*"))
        self._others = {int(name[1], 16) for name in names if name}  # the other members with an alarm for the disks
        self._take_over_at = math.inf
        self.may_refuse = False
        """Whether a write that needs space must call `check` first."""

    def update(self, now: float, file_bytes: int) -> None:
        """Tell Raft what the budget's last check has found, and start ending the alarm if that is due.

        `file_bytes` is the size of the state's files.
        """
        storage = self._storage
        room = self._room
        budget = self._storage.budget
        room.has_alarm = any(kind == NOSPACE for _, kind in storage.machine.alarms)
        room.snapshot_bytes = storage.snapshot_bytes()
        budget.is_shielded = budget.is_full and room.verdict != Verdict.NONE and not self._is_leader()
        if budget.is_full:
            capacity = budget.capacity(
                file_bytes=file_bytes,
                snapshot_bytes=room.snapshot_bytes,
                due_bytes=storage.state.due_compaction_bytes(),
            )
            room.set_own(Space.SHORT if budget.lendable_bytes > 0 else Space.EXHAUSTED, capacity)
        else:
            room.set_own(Space.LOW if budget.lendable_bytes < room.snapshot_bytes else Space.AMPLE)
        self.may_refuse = budget.is_full or room.is_lacking or room.is_waiting
        self._note_others()
        self._take_over(now)
        if not self._has_raised or not room.is_enough or self._is_full_in_secret:
            self._end_at = math.inf
        elif now < self._end_at:
            self._end_at = min(self._end_at, now + SETTLE_S)
        elif not self._is_ending:
            self._is_ending = True
            self._end_at = now + RETRY_S
            self._spawn(self._end(), "end-disk-alarm")

    def _note_others(self) -> None:
        machine = self._storage.machine
        changes, machine.nospace_changes = machine.nospace_changes, {}
        if machine is not self._machine:  # an alarm in a snapshot may have been raised again, for another reason
            self._machine = machine
            changes = dict.fromkeys(self._others, False) | changes
        for member, for_disks in changes.items():
            if member != self._storage.identity.node_id:
                self._others = self._others | {member} if for_disks else self._others - {member}
                _set_note(self._path.with_name(f"{FILE_NAME}-{member:x}"), for_disks)

    def _take_over(self, now: float) -> None:
        if not self._others or not self._room.is_enough or self._room.is_left_out:
            self._take_over_at = math.inf
        elif now < self._take_over_at:
            self._take_over_at = min(self._take_over_at, now + TAKE_OVER_S)
        elif not self._is_ending:
            self._is_ending = True
            self._take_over_at = math.inf
            self._spawn(self._end_others(), "end-disk-alarm")

    async def _end_others(self) -> None:
        with contextlib.suppress(RequestError):  # `update` tries again
            await self._read_barrier(None)  # a node that lags may not know that the quota has raised the alarm since
            self._note_others()
            for member in sorted(self._others):
                await self._set(AlarmRequest.DEACTIVATE, member)
                self._storage.machine.nospace_changes.setdefault(member, False)  # in case it had ended already
                structlog.get_logger().info("disk_alarm_ended", detail="enough disks have room again")
        self._is_ending = False

    @property
    def _is_full_in_secret(self) -> bool:
        """The fault `full-disk` keeps its shortage from Raft, because it is meant to raise the alarm."""
        return self._storage.budget.is_full and self._room.own < Space.SHORT

    async def check(self) -> None:
        """Return if the disks have room for a write through this node. This may wait for the leader's verdict.

        Raises:
            OutOfService: only this node lacks room.
            NoSpace: this call has raised the alarm.
        """
        room = self._room
        while not (room.is_lacking or self._is_full_in_secret):
            if room.own < Space.SHORT and not room.is_waiting:
                return
            if room.is_left_out:
                raise OutOfService(CONDITIONS["disk_full"].reason)
            await asyncio.sleep(VERDICT_POLL_S)
        await self.raise_and_refuse(for_disks=True)

    async def raise_and_refuse(self, *, for_disks: bool) -> None:
        """Raise the alarm, for the disks or for the quota, and then raise `NoSpace`."""
        self._remember(for_disks)
        self._raises = self._raises + 1
        self._end_at = math.inf
        # Without that verdict, the others do not know of the shortage, and would end the alarm at once.
        is_known = self._room.verdict == Verdict.LACKING and not self._is_full_in_secret
        await self._set(AlarmRequest.ACTIVATE, for_disks=for_disks and is_known)
        raise NoSpace

    async def _end(self) -> None:
        raises = self._raises
        was_active = (self._storage.identity.node_id, NOSPACE) in self._storage.machine.alarms
        with contextlib.suppress(RequestError):  # `update` tries again
            await self._set(AlarmRequest.DEACTIVATE)  # in any case, because this node's state may lag
            if raises == self._raises:
                self._remember(for_disks=False)
            if was_active:
                structlog.get_logger().info("disk_alarm_ended", detail="enough disks have room again")
        self._is_ending = False

    async def _set(
        self, action: AlarmRequest.AlarmAction.ValueType, member: int | None = None, *, for_disks: bool = False
    ) -> None:
        member = self._storage.identity.node_id if member is None else member
        request = AlarmRequest(action=action, memberID=member, alarm=NOSPACE, for_disks=for_disks)
        await self._propose(CommandKind.ALARM, request.SerializeToString(), None)  # no deadline

    def _remember(self, for_disks: bool) -> None:
        self._has_raised = for_disks
        _set_note(self._path, for_disks)


def _set_note(path: Path, exists: bool) -> None:
    with contextlib.suppress(OSError):  # after a restart, the alarm then waits for another node or an operator
        if exists:
            write_own_file(path, b"")
        else:
            remove_own_file(path)
