"""Raises the NOSPACE alarm when the cluster's disks lack free space, and ends it when they have enough again.

`raftkv.raft.room` decides whether the disks have enough space.

An exceeded quota raises the same alarm, and that alarm must last until somebody disarms it. The replicated alarm does
not record its cause. Only the command that raises it does. So each node that applies the command creates an empty
marker file if the cause is full disks. Any node with that marker can then end the alarm, if the node that raised it
fails to.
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
from raftkv.raft.room import Room, Space, SpaceVerdict
from raftkv.server.disk.node_storage import NodeStorage
from raftkv.server.errors import NoSpace, OutOfService, RequestError
from raftkv.server.tasks import Spawn
from raftkv.state.commands import CommandKind
from raftkv.state.results import Result

FILE_NAME: Final = "disk-alarm"
SETTLE_S: Final = 2.0
"""How long the disks must have had enough free space before the alarm ends.

Without this delay, a brief rise in free space after one LevelDB compaction could end the alarm.
"""
TAKE_OVER_S: Final = 3.0
"""How long the disks must have had enough free space before this node ends another member's alarm.

This is longer than `SETTLE_S`, so that member normally ends its alarm first.
"""
RETRY_S: Final = 10.0
VERDICT_POLL_S: Final = 0.01

Propose = Callable[[CommandKind, bytes, float | None], Awaitable[Result]]
ReadBarrier = Callable[[float | None], Awaitable[object]]


class DiskAlarm:
    """Raises and ends the NOSPACE alarm on behalf of one node. Use it only on the event loop."""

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
        # The number of times that this process has raised the alarm. With it, `_end` detects that the alarm was raised
        # again meanwhile.
        self._raises = 0
        self._end_at = math.inf
        self._is_ending = False
        self._machine = storage.machine
        names = (re.fullmatch(rf"{FILE_NAME}-([0-9a-f]+)", each.name) for each in storage.directory.glob("*"))
        # The other members that have a NOSPACE alarm because of full disks, and not because of the quota.
        self._others = {int(name[1], 16) for name in names if name}
        self._take_over_at = math.inf
        self.may_refuse = False
        """Whether disk space may be short, so that a write that needs space must call `check` first."""

    def update(self, now: float, file_bytes: int) -> None:
        """Report this disk's last measured free space to Raft, and start ending the alarm if that is due.

        `file_bytes` is the size of the state's files.
        """
        storage = self._storage
        room = self._room
        budget = self._storage.budget
        room.has_alarm = storage.machine.alarms.is_out_of_space
        room.snapshot_bytes = storage.snapshot_bytes()
        budget.is_shielded = budget.is_full and room.verdict != SpaceVerdict.NONE and not self._is_leader()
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
        changes = machine.alarms.take_nospace_changes()
        if machine is not self._machine:
            # A snapshot has replaced the state. The other members' NOSPACE alarms may meanwhile have been raised again
            # for another reason, so forget which of them were caused by full disks.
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
        # After a failure, `update` tries again.
        with contextlib.suppress(RequestError):
            # Catch up first. A node that lags may not know that the alarm has since been raised because of the quota.
            await self._read_barrier(None)
            self._note_others()
            for member in sorted(self._others):
                await self._set(AlarmRequest.DEACTIVATE, member)
                # Make `_note_others` forget the member, even if its alarm had ended already.
                self._storage.machine.alarms.note_nospace_ended(member)
                structlog.get_logger().info("disk_alarm_ended", detail="enough disks have room again")
        self._is_ending = False

    @property
    def _is_full_in_secret(self) -> bool:
        """Whether the disk counts as full although Raft does not know that.

        The injected fault `full-disk` hides its shortage from Raft, because it is meant to raise the alarm.
        """
        return self._storage.budget.is_full and self._room.own < Space.SHORT

    async def check(self) -> None:
        """Check that the cluster's disks have enough free space for a write through this node.

        This may wait until the leader has decided whether enough disks have space.

        Raises:
            OutOfService: only this node lacks space.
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
        """Activate the NOSPACE alarm, and then raise `NoSpace`.

        `for_disks` is True if the cause is full disks, and False if it is the quota.
        """
        self._remember(for_disks)
        self._raises = self._raises + 1
        self._end_at = math.inf
        # Tell the other nodes that the alarm is for the disks only if the leader has reported the shortage (`LACKING`).
        # Otherwise they do not know of the shortage, and would end the alarm at once.
        is_known = self._room.verdict == SpaceVerdict.LACKING and not self._is_full_in_secret
        await self._set(AlarmRequest.ACTIVATE, for_disks=for_disks and is_known)
        raise NoSpace

    async def _end(self) -> None:
        raises = self._raises
        was_active = (self._storage.identity.node_id, NOSPACE) in self._storage.machine.alarms.active
        # After a failure, `update` tries again.
        with contextlib.suppress(RequestError):
            # Deactivate the alarm even if it does not seem to be active, because this node's state may lag.
            await self._set(AlarmRequest.DEACTIVATE)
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
    # If the file cannot be written, then after a restart the alarm lasts until another node or an operator ends it.
    with contextlib.suppress(OSError):
        if exists:
            write_own_file(path, b"")
        else:
            remove_own_file(path)
