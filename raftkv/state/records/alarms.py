"""The replicated alarms. Each alarm belongs to a member, and has one of the types NOSPACE, CORRUPT and LOST_WRITES.

`raftkv.state.apply.table` says which commands an alarm refuses.
"""

from __future__ import annotations

from raftkv._pb.maintenance_pb2 import CORRUPT, LOST_WRITES, NONE, NOSPACE, AlarmRequest, LostWrites
from raftkv.state.layout.keys import (
    ALARM_END,
    ALARM_ID,
    ALARM_PREFIX,
    LOST_WRITES_PREFIX,
    MEMBER_ID,
    ROLLBACK_FORMAT,
    prefix_end,
)
from raftkv.state.layout.state_format import StateFormat
from raftkv.state.results import RefusalCode
from raftkv.state.store import ReadableStore
from raftkv.state.writing.overlay import Overlay

REPLICA_DIFFERS = 3
"""An `AlarmRequest` action that only nodes propose. It activates CORRUPT for a single replica that has diverged.

The alarm appears in the alarm list as usual, but only the diverged replica stops. In contrast, a CORRUPT alarm that an
operator activates stops all replicas.
"""
# The values that the database stores for an ordinary alarm and for a REPLICA_DIFFERS alarm.
_ORDINARY = b""
_DIVERGED = b"\1"


class Alarms:
    """The alarms of one replica. Only the methods of this class change its attributes.

    Attributes:
        active: the active alarms, as pairs of a member id and an alarm type.
        diverged_members: the members whose replicas have diverged. Their CORRUPT alarms do not stop other members.
        is_corrupt: whether a cluster-wide CORRUPT alarm is active, which stops every node.
        is_out_of_space: whether any member has a NOSPACE alarm.
        may_refuse_commands: whether an alarm other than LOST_WRITES is active. That alarm only informs the operator.
    """

    def __init__(self, store: ReadableStore) -> None:
        self._store = store
        self._nospace_changes: dict[int, bool] = {}
        stored = {
            ALARM_ID.unpack_from(key, len(ALARM_PREFIX)): value for key, value in store.iterate(ALARM_PREFIX, ALARM_END)
        }
        diverged = frozenset(member for (member, _), value in stored.items() if value == _DIVERGED)
        self._adopt(frozenset(stored), diverged)

    def apply(self, overlay: Overlay, request: AlarmRequest, state_format: StateFormat) -> RefusalCode | None:
        """Activate an alarm, or deactivate all matching alarms.

        When deactivating, member 0 and type NONE are wildcards; see `alarm_matches`.
        """
        member = request.memberID
        alarm = (member, int(request.alarm))
        is_activation = request.action == AlarmRequest.ACTIVATE
        if is_activation and request.alarm == NOSPACE:
            self._nospace_changes[member] = request.for_disks
            self._change(overlay, self.active | {alarm}, self.diverged_members)
        elif is_activation and request.alarm == CORRUPT:
            # An operator's cluster-wide CORRUPT alarm takes precedence over the alarm for a single diverged replica.
            self._change(overlay, self.active | {alarm}, self.diverged_members - {member})
        elif is_activation and request.alarm == LOST_WRITES and request.lost_writes.directory:
            key = _lost_writes_prefix(member) + request.lost_writes.directory.rpartition("/")[2].encode()
            # Ignore a repeated report of the same lost writes, because it must not bring back an alarm that was
            # cleared.
            if overlay.get(key) is None:
                overlay.set_internal_entry(key, request.lost_writes.SerializeToString(deterministic=True))
                state_format.raise_to(ROLLBACK_FORMAT)
                self._change(overlay, self.active | {alarm}, self.diverged_members)
        elif request.action == REPLICA_DIFFERS and member and request.alarm == CORRUPT:
            if alarm not in self.active:
                self._change(overlay, self.active | {alarm}, self.diverged_members | {member})
        elif request.action == AlarmRequest.DEACTIVATE:
            self._deactivate(overlay, request)
        else:
            return RefusalCode.MALFORMED
        return None

    def lost_writes(self, member: int) -> list[LostWrites]:
        """Return the reports of lost writes that belong to the LOST_WRITES alarm of `member`, the oldest first."""
        prefix = _lost_writes_prefix(member)
        return [LostWrites.FromString(value) for _, value in self._store.iterate(prefix, prefix_end(prefix)) if value]

    def take_nospace_changes(self) -> dict[int, bool]:
        """Return and forget the members whose NOSPACE alarm was set or cleared. The database does not store them.

        The value is True if the member's alarm is now active because of full disks (`AlarmRequest.for_disks`).
        """
        changes = self._nospace_changes
        self._nospace_changes = {}
        return changes

    def note_nospace_ended(self, member: int) -> None:
        """Make `take_nospace_changes` report that a member's alarm was cleared, unless it has a change to report."""
        self._nospace_changes.setdefault(member, False)

    def _deactivate(self, overlay: Overlay, request: AlarmRequest) -> None:
        remaining = frozenset(alarm for alarm in self.active if not alarm_matches(request, *alarm))
        for member, alarm_type in sorted(self.active - remaining):
            if alarm_type == NOSPACE:
                self._nospace_changes[member] = False
            elif alarm_type == LOST_WRITES:
                prefix = _lost_writes_prefix(member)
                for key, _ in list(overlay.iterate(prefix, prefix_end(prefix))):
                    overlay.set_internal_entry(key, b"")
        diverged = frozenset(member for member in self.diverged_members if (member, CORRUPT) in remaining)
        self._change(overlay, remaining, diverged)

    def _change(self, overlay: Overlay, active: frozenset[tuple[int, int]], diverged: frozenset[int]) -> None:
        """Write the differences between the current alarms and the given ones, and then adopt the given ones."""
        for alarm in sorted(active ^ self.active):
            overlay.pending[ALARM_PREFIX + ALARM_ID.pack(*alarm)] = _ORDINARY if alarm in active else None
            overlay.hash_input.append(b"alarm" + ALARM_ID.pack(*alarm) + bytes((alarm in active,)))
        for member in sorted(diverged ^ self.diverged_members):
            if (member, CORRUPT) in active:
                value = _DIVERGED if member in diverged else _ORDINARY
                overlay.pending[ALARM_PREFIX + ALARM_ID.pack(member, CORRUPT)] = value
                overlay.hash_input.append(b"differs" + MEMBER_ID.pack(member) + value)
        self._adopt(active, diverged)

    def _adopt(self, active: frozenset[tuple[int, int]], diverged: frozenset[int]) -> None:
        self.active = active
        self.diverged_members = diverged
        self.is_corrupt = any(alarm_type == CORRUPT and member not in diverged for member, alarm_type in active)
        self.is_out_of_space = any(alarm_type == NOSPACE for _, alarm_type in active)
        self.may_refuse_commands = any(alarm_type != LOST_WRITES for _, alarm_type in active)


def alarm_matches(request: AlarmRequest, member: int, alarm_type: int) -> bool:
    """Return whether a GET or DEACTIVATE `request` selects the alarm of this member and type.

    The alarm type NONE is a wildcard, but it matches LOST_WRITES only if `request.all_types` is set. Otherwise, tools
    that do not know this alarm would report the cluster as unhealthy, or would clear it unnoticed together with
    NOSPACE.
    """
    is_any_type = request.alarm == NONE and (request.all_types or alarm_type != LOST_WRITES)
    return request.memberID in (0, member) and (is_any_type or request.alarm == alarm_type)


def _lost_writes_prefix(member: int) -> bytes:
    return LOST_WRITES_PREFIX + MEMBER_ID.pack(member)
