"""The fast path for plain puts equals the general path to the byte, and does handle all plain puts.

A put is *plain* if it has only a key of up to 127 bytes, a value of 1 to 16,383 bytes and perhaps a guard that holds,
and if the key has no lease. It may be a new call of a session. `apply_plain_puts` parses such puts by hand, and returns
the first command that it leaves to the general path.

A command is (seq, kind, payload). `command` encodes a request as one, and a `Driver` applies requests to a real state
machine in memory, numbering the commands of each entry from 0. A call of a session carries its sequence number and the
number below which the client acknowledges all answers. `Ops` generates random requests of every kind.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack
from typing import Any
from unittest.mock import patch

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftkv._pb.kv_pb2 import DeleteRangeRequest, Guard, PutRequest, RangeRequest, TxnRequest
from raftkv._pb.lease_pb2 import LeaseGrantRequest
from raftkv._pb.maintenance_pb2 import NOSPACE, AlarmRequest
from raftkv._pb.quota_pb2 import QuotaDeleteRequest, QuotaSetRequest
from raftkv._pb.state_pb2 import SessionOpen
from raftkv.state.apply import executor
from raftkv.state.commands import Command, CommandFields, CommandKind, Group, encode_session_call
from raftkv.state.machine import StateMachine
from raftkv.state.records import sessions
from raftkv.state.results import Refusal
from raftkv.state.store import MemoryStore
from raftkv.state.transactions import plain_puts
from tests.unit.state.driver import AsUser, Driver, SessionCall, command, op
from tests.unit.state.ops import KEYS, VALUES, Chooser, Ops

SEED = st.integers(0, 2**32 - 1)
FRESH = tuple(b"%d" % number for number in range(100))
LEASE = 5
EDGES = (b"k" * 126, b"k" * 127, b"k" * 128, b"")
VALUE_SIZES = (1, 126, 127, 128, 129, 255, 256, 300, 16_383, 16_384)


class Commands:
    """Generates random commands, most of which are plain or nearly plain puts."""

    def __init__(self, seed: int, machine: StateMachine) -> None:
        self.choose = Chooser(seed)
        self.machine = machine
        self.ops = Ops(self.choose)
        self.session = next(iter(machine.sessions), 0)

    def next(self, term: int) -> CommandFields:
        choose = self.choose
        self.ops.revision, self.ops.compact_revision = self.machine.revision, self.machine.compact_revision
        kind = choose.pick(
            ("put",) * 8 + ("call",) * 16 + ("other",) * 4 + ("leased", "leased", "open", "alarm", "cut", "quota")
        )
        if kind == "put":
            return 1, CommandKind.PUT, self.put()
        if kind == "call":
            return 1, CommandKind.SESSION_CALL, self.call()
        if kind == "leased":
            return command(PutRequest(key=choose.pick(FRESH[:20]), value=b"v", lease=LEASE))
        if kind == "quota":
            prefix = choose.pick((b"1", b"12", b"2", b"d/", b"k"))
            quota = QuotaSetRequest(prefix=prefix, max_keys=choose.number(0, 4), max_bytes=choose.pick((0, 9, 300)))
            return command(quota if choose.chance(80) else QuotaDeleteRequest(prefix=prefix))
        if kind == "open":
            return command(SessionOpen())
        if kind == "alarm":
            action = AlarmRequest.ACTIVATE if choose.chance(40) else AlarmRequest.DEACTIVATE
            return command(AlarmRequest(action=action, memberID=1, alarm=NOSPACE))
        if kind == "cut":
            data = self.call()
            return 1, CommandKind.SESSION_CALL, data[: choose.number(0, len(data))]
        request = self.ops.any_request(term, list(self.machine.sessions))
        return command(self.ops.delete() if isinstance(request, RangeRequest) else request)

    def entry(self, term: int) -> tuple[CommandFields, ...]:
        """Return some commands, perhaps followed by consecutive plain calls, as from a client with many under way."""
        choose = self.choose
        commands = [self.next(term) for _ in range(choose.number(1, 8))]
        if choose.chance(40):
            seq = choose.number(1, 20)
            done = choose.chance(50)
            for each in range(seq, seq + choose.number(2, 7)):
                put = PutRequest(key=choose.pick(FRESH), value=b"v").SerializeToString()
                call = encode_session_call(self.session, each, seq if done else 0, CommandKind.PUT, put)
                commands.append((each, CommandKind.SESSION_CALL, call))
        return tuple(commands)

    def call(self) -> bytes:
        """Return the payload of a session's call, which may be new, repeated, stale or of an unknown session."""
        choose = self.choose
        if choose.chance(30):
            ids = list(self.machine.sessions)[:3]
            self.session = choose.pick(ids) if ids and choose.chance(95) else choose.pick((0, 404))
        seq = choose.number(0, choose.pick((12, 40)))
        return encode_session_call(
            self.session,
            seq,
            choose.number(0, seq + 1) if choose.chance(20) else 0,
            CommandKind.PUT if choose.chance(97) else choose.pick((0, 2, 4, 16, 19)),
            self.put(),
        )

    def guard(self) -> Guard:
        """Return a guard that mostly holds, unless an earlier command of the batch deletes its key."""
        choose = self.choose
        kvs = self.machine.range(RangeRequest(key=b"\0", range_end=b"\0", keys_only=True)).kvs
        if not kvs or choose.chance(10):
            return Guard(key=choose.pick(FRESH), token=self.machine.revision + choose.number(0, 3))
        kv = choose.pick(list(kvs))
        return Guard(key=kv.key, token=kv.create_revision if choose.chance(80) else kv.mod_revision + 1)

    def put(self) -> bytes:
        """Return an encoded put, whose bytes are sometimes damaged or arranged in an unusual way."""
        choose = self.choose
        if choose.chance(10):
            return self.ops.put().SerializeToString()
        key = choose.pick(choose.pick((FRESH, FRESH, FRESH, KEYS, EDGES)))
        value = choose.pick(VALUES) if choose.chance(90) else b"v" * choose.pick(VALUE_SIZES)
        guards = [self.guard() for _ in range(choose.pick((0, 0, 0, 0, 1, 1, 2)))]
        data: bytes = PutRequest(key=key, value=value, guards=guards).SerializeToString()
        if not data or choose.chance(85):
            return data
        shape = choose.pick(("cut", "longer", "bit", "twice", "turned", "wide"))
        if shape == "cut":
            return data[: choose.number(0, len(data))]
        if shape == "longer":
            return data + choose.pick((b"\0", b"\x18\1", b"\x20\1", b"\x12", b"\x12\1x", b"\x0a\1k"))
        if shape == "bit":
            place = choose.number(0, len(data) - 1) if choose.chance(50) else choose.pick((0, 1, 2 + len(key)))
            place = min(place, len(data) - 1)
            return data[:place] + bytes((data[place] ^ 1 << choose.number(0, 7),)) + data[place + 1 :]
        if shape == "twice":
            return data + data
        key_field = b"\x0a" + bytes((len(key) & 127,)) + key
        value_field = b"\x12" + bytes((len(value) & 127,)) + value
        if shape == "turned":
            return value_field + key_field
        # A length in more bytes than necessary, which no protobuf writes but every one reads.
        return key_field + b"\x12" + bytes((len(value) & 127 | 128,)) + choose.pick((b"\0", b"\x80\0")) + value


def in_general(commands: Iterator[CommandFields], *_: Any) -> CommandFields | None:
    """Stand in for the fast path, and leave every command to the general path."""
    return next(commands, None)


def apply(machine: StateMachine, entries: list[Any], *, plain: bool) -> list[Any]:
    """Apply entries with the fast path if `plain` is true, and otherwise without it."""
    if plain:
        return machine.apply_many(entries)
    with patch.object(executor, "apply_plain_puts", in_general):
        return machine.apply_many(entries)


def listing(machine: StateMachine) -> Any:
    """List the keys under `d/`, which the state machine serves from its in-memory index."""
    return machine.range(RangeRequest(key=b"d/", range_end=b"d0"))


def small_sessions(choose: Chooser) -> ExitStack:
    """Let sessions be full after a few answers or a few bytes."""
    stack = ExitStack()
    limit, small = choose.pick((("ANSWERS_MAX", 5), ("ANSWERS_BYTES_MAX", 60)))
    for module in (sessions, plain_puts):
        stack.enter_context(patch.object(module, limit, small))
    return stack


def check_same(seeds: list[list[int]], choose: Chooser) -> None:
    """Apply the same random entries to two machines, the first with the fast path, and compare all their effects.

    Each inner list of `seeds` is one batch of entries. A first batch opens three sessions and grants a lease.
    """
    both = [StateMachine(MemoryStore()), StateMachine(MemoryStore())]
    index = 0
    asked = False
    opening = (*(command(SessionOpen()) for _ in range(3)), command(LeaseGrantRequest(ID=LEASE, TTL=9)))
    for write in [[], *seeds]:
        entries = [] if write else [(1, 7, [Group(1, 1, opening)])]
        for seed in write:
            commands = Commands(seed, both[0])
            group = Group(1, 1, commands.entry(7))
            entries.append((index + 1 + len(entries), 7, [group, group] if commands.choose.chance(20) else [group]))
        index += len(entries)
        plain, general = (apply(machine, entries, plain=machine is both[0]) for machine in both)
        assert plain == general
        assert [type(result) for result in results_of(plain)] == [type(result) for result in results_of(general)]
        assert both[0].rolling_hash == both[1].rolling_hash
        assert both[0].revision == both[1].revision
        stored = [list(machine.store.iterate(b"", None)) for machine in both]
        assert stored[0] == stored[1]
        # A machine collects session events only from the first time that it is asked for them.
        if asked := asked or choose.chance(30):
            assert both[0].take_session_events() == both[1].take_session_events()
        if choose.chance(50):
            assert listing(both[0]) == listing(both[1])
        if choose.chance(20):
            both = [StateMachine(machine.store) for machine in both]
            asked = False
    assert list(both[0].dump()) == list(both[1].dump())
    assert listing(both[0]) == listing(both[1]) == listing(StateMachine(both[0].store))


def results_of(entries: list[Any]) -> list[Any]:
    return [result for groups in entries for results in groups for result in results]


@pytest.mark.slow
@given(seeds=st.lists(st.lists(SEED, min_size=1, max_size=4), min_size=3, max_size=10), seed=SEED)
@settings(max_examples=300, deadline=None)
def test_the_same_as_the_general_path(seeds: list[list[int]], seed: int) -> None:
    choose = Chooser(seed)
    if choose.chance(50):
        check_same(seeds, choose)
    else:
        with small_sessions(choose):
            check_same(seeds, choose)


@pytest.mark.parametrize("in_session", [False, True])
@pytest.mark.parametrize(
    "payload",
    [
        PutRequest(key=b"k" * 127 + b"\x12", value=b"v" * 17).SerializeToString(),  # key length of two bytes
        PutRequest(key=b"k", value=b"v" * 16_384).SerializeToString()[:-1],  # value length of three
        b"\x0a\1k\x12\x81\0v",  # value length with a needless byte
        b"\x0a\1k\x12\x80\0",
        b"\x0a\1k\x12\1vw",
        b"\x0a\1k\x12\2v",
        b"\x0a\1k\x12\x81",
        b"\x0a\1k\x12",
        b"\x0a\1k",
        b"\x0a\1",
        b"\x0a",
        b"",
    ],
    ids=lambda payload: f"{payload[:9].hex()}-{len(payload)}",
)
def test_bytes_that_look_plain_mean_what_the_parser_says(payload: bytes, in_session: bool) -> None:
    """Both paths agree on payloads at the edge of the hand-written parser, which the random test might miss.

    The byte 0x0a is the tag of the key and 0x12 that of the value. A length follows each tag.
    """
    both = [Driver(), Driver()]
    results = []
    for kv in both:
        call = SessionCall(kv.call(SessionOpen()).session, 1, CommandKind.PUT, payload)
        made = command(call) if in_session else Command(1, CommandKind.PUT, payload)
        results.append(apply(kv.machine, [(2, 1, [Group(1, 1, (made,))])], plain=kv is both[0]))
    assert results[0] == results[1]
    assert list(both[0].machine.dump()) == list(both[1].machine.dump())


@pytest.fixture
def left(monkeypatch: pytest.MonkeyPatch) -> list[CommandFields]:
    """Return a list that collects the commands that the fast path declines, or that are not puts at all."""
    commands_left: list[CommandFields] = []
    original = plain_puts.apply_plain_puts

    def spy(commands: Iterator[CommandFields], *more: Any) -> Any:
        found = original(commands, *more)
        if found is not None:
            commands_left.append(found)
        return found

    monkeypatch.setattr(executor, "apply_plain_puts", spy)
    monkeypatch.setattr(executor, "is_put", lambda each: plain_puts.is_put(each) or commands_left.append(each))
    return commands_left


def call_of(session: int, seq: int, done: int = 0, request: Any = None) -> SessionCall:
    """Return call `seq` of a session, by default a plain put. It acknowledges the answers below `done`."""
    request = PutRequest(key=b"k%d" % seq, value=b"v") if request is None else request
    kind = CommandKind.PUT if isinstance(request, PutRequest) else CommandKind.TXN
    return SessionCall(session, seq, kind, request.SerializeToString(), done)


@pytest.mark.parametrize("inner", [PutRequest(), TxnRequest()])
def test_a_put_is_recognized_in_every_wrapping(inner: Any) -> None:
    """`is_put` sees through a session's call and a user's identity, and is false for truncated headers."""
    call = call_of(1, 1, request=inner)
    for request in (inner, call, AsUser(bytes(16), inner), AsUser(bytes(16), call)):
        seq, kind, headers = command(request)
        assert plain_puts.is_put((seq, kind, headers)) == isinstance(inner, PutRequest)
        assert not any(plain_puts.is_put((seq, kind, headers[:size])) for size in range(len(headers)))


@pytest.mark.parametrize("quota_prefixes", [(), (b"k", b"k1", b"there")])
def test_plain_puts_are_taken(left: list[CommandFields], quota_prefixes: tuple[bytes, ...]) -> None:
    kv = Driver()
    for prefix in quota_prefixes:
        kv.apply(QuotaSetRequest(prefix=prefix, max_keys=100))
    one, two = (kv.call(SessionOpen()).session for _ in range(2))
    guard = Guard(key=b"there", token=kv.put(b"there", b"v").header.revision)
    left.clear()
    kv.apply(
        PutRequest(key=b"fresh", value=b"v"),
        PutRequest(key=b"there", value=b"v" * 128),
        PutRequest(key=b"k" * 127, value=b"v" * 16_383),
        PutRequest(key=b"guarded", value=b"v", guards=[guard]),
        call_of(one, 1),
        call_of(two, 1, request=PutRequest(key=b"guarded", value=b"v", guards=[guard])),
        call_of(one, 3, 2),
        call_of(one, 2, 2),
    )
    kv.apply(call_of(one, 4, 4), call_of(two, 2))
    assert left == []


PUT = PutRequest(key=b"k", value=b"v")
BESIDE = PutRequest(key=b"beside", value=b"v")
PUT_GUARDED = PutRequest(key=b"k", value=b"v", guards=[Guard(key=b"there", token=1)])
UNKNOWN_FIELD = b"\xf8\x07\x01"  # number 127
HELD_GUARD = Guard(key=b"leased", token=2).SerializeToString()
FIRST_SESSION = 1 << 20
FULL_SESSION = 2 << 20
"""The ids of the sessions that the first and the second log entry open."""


@pytest.mark.parametrize(
    "request_",
    [
        PutRequest(key=b"k"),  # no value
        PutRequest(key=b"k", value=b"v", prev_kv=True),
        PutRequest(key=b"k", value=b"v", lease=LEASE),
        PutRequest(key=b"leased", value=b"v"),  # the key has a lease
        PUT_GUARDED,  # the guard fails
        PutRequest.FromString(PUT.SerializeToString() + UNKNOWN_FIELD),
        PutRequest(key=b"k", value=b"v", guards=[Guard.FromString(HELD_GUARD + UNKNOWN_FIELD)]),
        PutRequest(key=b"k" * 128, value=b"v"),
        PutRequest(key=b"k", value=b"v" * 16_384),
        DeleteRangeRequest(key=b"k"),
        TxnRequest(success=[op(PUT)]),
        call_of(404, 1),  # unknown session
        call_of(FIRST_SESSION, 0),  # invalid number
        call_of(FIRST_SESSION, 7),  # a retry
        call_of(FIRST_SESSION, 5, 6),  # acknowledges itself
        call_of(FIRST_SESSION, 4, 0),  # already acknowledged
        call_of(FIRST_SESSION, 8, 0, TxnRequest(success=[op(PUT)])),
        call_of(FIRST_SESSION, 8, 0, PUT_GUARDED),
        call_of(FULL_SESSION, 99),
    ],
    ids=lambda request: str(request)[:60],
)
def test_others_are_left_and_what_follows_is_taken(left: list[CommandFields], request_: Any) -> None:
    """A request that is not plain goes to the general path, while the plain puts before and after it do not."""
    kv = Driver()
    kv.call(SessionOpen())
    kv.call(SessionOpen())
    kv.call(LeaseGrantRequest(ID=LEASE, TTL=9))
    kv.put(b"leased", b"v", lease=LEASE)
    # In the first session, call 7 is answered and all calls below 5 are acknowledged. The second session is filled.
    kv.apply(call_of(FIRST_SESSION, 7, 5), *(call_of(FULL_SESSION, seq) for seq in range(1, sessions.ANSWERS_MAX + 1)))
    left.clear()
    revision = kv.machine.revision
    before, _, after = kv.apply(BESIDE, request_, BESIDE)
    assert left == [command(request_, 1)]
    assert before.header.revision == revision + 1
    assert after.header.revision == kv.machine.revision


def test_a_session_that_is_not_in_memory_is_left_once(left: list[CommandFields]) -> None:
    """After a restart, the general path loads the session's answers for the first call. The later calls are plain."""
    kv = Driver()
    session = kv.call(SessionOpen()).session
    kv.machine = StateMachine(kv.store)
    left.clear()
    kv.apply(*(call_of(session, seq) for seq in (1, 2, 3)))
    assert left == [command(call_of(session, 1), 0)]


def test_nothing_is_plain_while_an_alarm_is_on(left: list[CommandFields]) -> None:
    kv = Driver()
    alarm = AlarmRequest(action=AlarmRequest.ACTIVATE, memberID=1, alarm=NOSPACE)
    first, _, *refused = kv.apply(PUT, alarm, PUT, PUT)
    assert not isinstance(first, Refusal)
    assert all(isinstance(result, Refusal) for result in refused)
    # The puts after the alarm are not even offered to the fast path, so they are not among the commands that it left.
    assert left == [command(alarm, 1)]
