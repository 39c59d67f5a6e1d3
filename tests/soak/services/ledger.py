"""Replays the committed log on the model, and connects each command with the request that caused it."""

from __future__ import annotations

import asyncio
from bisect import bisect_left
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

from raftkv import LockState
from raftkv._pb.kv_pb2 import CompactionRequest, Compare, DeleteRangeRequest, RangeRequest, TxnRequest
from raftkv._pb.maintenance_pb2 import AlarmRequest
from raftkv._pb.state_pb2 import ClusterStart, LeaseExpire
from raftkv.raft.types import ConfState, Entry
from raftkv.replica.effects import Apply
from raftkv.state.commands import CommandKind, decode_as_user, decode_session_call
from raftkv.state.layout.size import count_steps
from raftkv.state.machine import StateMachine
from raftkv.state.records.auth import IDENTITY
from raftkv.state.results import RefusalCode
from raftkv.state.steps import finish
from tests.soak.services.model import COMMANDS, NODE, Login, NodeModel
from tests.support.virtual.loop import Scheduler, running
from tests.unit.state.driver import SessionCall
from tests.unit.state.model import Session


@dataclass(eq=False)
class Request:
    """A client's call, and what the model made of its commands."""

    method: str
    message: Any
    login: Login
    sent_at: float
    committed: int
    """An index that was committed before the call."""
    applied: int
    """An index that the node had applied before the call."""
    outcomes: list[tuple[Any, Any]] = field(default_factory=list)  # (command, the model's result)
    response: Any = None
    error: str = ""
    is_undone: bool = False  # whether the error says that the request was not executed


class OwnedPayload(bytes):
    """The payload of a command that a node has proposed while it served `request`."""

    request: Request
    is_applied = False


class Holder:
    """A lock that the SDK has acquired on the running loop."""

    def __init__(self, name: bytes, lock: Any) -> None:
        self.name, self.key, self.fence = name, lock.key, lock.fence
        self._lock, self._loop = lock, running()

    def state(self) -> LockState:
        """Return the lock's state by the holder's own clock, whichever process asks."""
        asking = running()
        asyncio._set_running_loop(self._loop)
        try:
            return self._lock.state
        finally:
            asyncio._set_running_loop(asking)


class Ledger:
    def __init__(self, scheduler: Scheduler, counts: Counter[str]) -> None:
        self._scheduler = scheduler
        self._counts = counts
        self.model = NodeModel()
        self.conf = ConfState(voters=())
        self.states = [self.model.frozen()]  # by log index
        self._entries: list[Entry] = []
        self._times: list[float] = []  # of each entry: when the first node began to apply it
        self.index_of = {1: 0}  # by revision
        self.sent: dict[tuple[int, int], OwnedPayload] = {}  # by (incarnation, sequence number)
        self.expired_at: dict[int, float] = {}  # by lease
        self.withdrawn: set[tuple[bytes, int]] = set()  # (key, fencing token)
        self.holders: list[Holder] = []
        self._deleted_by_hand: set[tuple[bytes, int]] = set()  # likewise; a holder can only learn of that afterwards
        self._last_tokens: dict[bytes, int] = {}  # of the guarded writes, by the name of the lock

    @property
    def index(self) -> int:
        return len(self._entries)

    def index_at(self, time: float) -> int:
        return bisect_left(self._times, time)

    def record(self, applies: Sequence[Apply], conf: ConfState | None) -> None:
        """Take note of the entries that a node is about to apply, and of the members after them."""
        model = self.model
        if conf is not None and applies[-1].entry.index > self.index:
            self.conf = conf
        for apply in applies:
            entry = apply.entry
            if entry.index <= self.index:
                assert entry == self._entries[entry.index - 1], f"two entries were committed at index {entry.index}"
                continue
            self._entries.append(entry)
            self._times.append(self._scheduler.now)
            assert entry.index == self.index, f"the entries before {entry.index} were skipped"
            model.term, revision = entry.term, model.revision
            model.begin(entry.index)
            for group in apply.groups:
                for seq, kind, payload in group.commands:
                    self._execute(kind, payload, self.sent.get((group.incarnation, seq)))
            model.end_entry()
            self.index_of.update(dict.fromkeys(range(revision + 1, model.revision + 1), entry.index))
            self.states.append(model.frozen())
            self._check_holders()

    def _check_holders(self) -> None:
        """`held` never becomes true again, so it is enough to look whenever the cluster's state changes."""
        for holder in list(self.holders):
            head = self.model.oldest(holder.name, self.model.revision)
            if (holder.key, holder.fence) in self._deleted_by_hand:
                self.holders.remove(holder)
            elif not head or (head.key, head.create_revision) != (holder.key, holder.fence):
                state = holder.state()
                assert state in (LockState.IDLE, LockState.LOST), f"L6: {holder.key!r} is {state}, but {head} leads"
                self._counts["locks that the SDK has lost"] += state is LockState.LOST
                self.holders.remove(holder)

    def _execute(self, kind: int, payload: bytes, owned: OwnedPayload | None) -> None:
        model, login = self.model, None
        if kind == CommandKind.AS_USER:
            identity, kind, payload = decode_as_user(payload)
            login = IDENTITY.unpack(identity)
        if kind == CommandKind.QUOTA_COUNT:
            self._counts["entries that only count keys"] += 1
            return
        if kind in (CommandKind.MEMBER_ATTR, CommandKind.MEMBER_GONE):
            return
        if kind == CommandKind.CLUSTER_START:
            start = ClusterStart.FromString(payload)
            assert (model.start_id, start.bump) == (0, 0), "the cluster has started anew, but nothing was restored"
            model.start_id = start.id
            return
        call = None
        if kind == CommandKind.SESSION_CALL:
            session, seq, first_incomplete, kind, payload = decode_session_call(payload)
            call = SessionCall(session, seq, kind, payload, first_incomplete)
            self._counts["retries of executed writes"] += seq in model.sessions.get(session, Session()).answers
        command = COMMANDS[kind].FromString(payload)
        revision, leases = model.revision, list(model.leases)
        result = model.execute(login, call or command)
        self._scheduler.note("log", self.index, "revision", model.revision, login, command, "->", result)
        if isinstance(command, LeaseExpire):
            self.expired_at.update({lease: self._scheduler.now for lease in leases if lease not in model.leases})
        if model.revision > revision and isinstance(command, DeleteRangeRequest):
            before = model.past[revision]
            self._deleted_by_hand |= {(key, before[key].create_revision) for key in before.keys() - model.items.keys()}
        self._on_executed(command, has_written=model.revision > revision)
        if isinstance(command, CompactionRequest) and not isinstance(result, RefusalCode):
            self._counts["key compactions"] += 1
        if owned is None:
            return
        assert not owned.is_applied, "K3: a command was applied twice"
        owned.is_applied, request = True, owned.request
        if request.method in ("Lock", "Campaign") and _is_withdrawal(command):
            assert login in (NODE, None), "A1: a withdrawal must not depend on the caller's permissions"
            if model.revision > revision:
                key = command.compare[0].key
                self.withdrawn.add((key, model.past[revision][key].create_revision))
        elif not isinstance(command, CompactionRequest | AlarmRequest) or type(command) is type(request.message):
            assert login in (request.login, None), f"A1: the command of {request.login} ran as {login}"
            request.outcomes.append((command, result))
            check_undone(request)

    def _on_executed(self, command: Any, *, has_written: bool) -> None:
        for guard in getattr(command, "guards", ()) if has_written else ():
            name = guard.key.rpartition(b"/")[0]
            assert guard.token >= self._last_tokens.get(name, 0), f"L7: a write with the older token {guard.token}"
            self._last_tokens[name] = guard.token
            self._counts["guarded writes"] += 1

    def check_state(self, machine: StateMachine) -> None:
        state = self.states[machine.applied_index]
        quotas = [machine.quotas.by_prefix[prefix].quota for prefix in machine.quotas.prefixes]
        actual = (machine.revision, machine.compact_revision, machine.auth.revision, sorted(machine.leases), quotas)
        expected = (state.revision, state.compact_revision, state.auth_revision, sorted(state.leases), state.quotas())
        assert actual == expected, f"S1: at index {machine.applied_index}, a node has {actual}, the model {expected}"

    def check_store(self, machine: StateMachine) -> None:
        """Like `check_state`, but also look at every key."""
        self.check_state(machine)
        everything = RangeRequest(key=b"\0", range_end=b"\0")
        assert machine.range(everything) == self.states[machine.applied_index].call(everything), "S1: the keys differ"
        size = finish(count_steps(machine.view(), step_bytes=1 << 60))
        assert machine.size.bytes == size, f"the space quota counts {machine.size.bytes} bytes, but there are {size}"


def _is_withdrawal(command: Any) -> bool:
    return isinstance(command, TxnRequest) and [compare.target for compare in command.compare] == [Compare.MOD]


def check_undone(request: Request) -> None:
    done = [
        command
        for command, result in request.outcomes
        if not isinstance(result, RefusalCode) and (getattr(result, "succeeded", True) or command.failure)
    ]
    assert not (request.is_undone and done), f"K3: {request.method} failed with {request.error}, but {done} was applied"
