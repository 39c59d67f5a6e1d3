"""What peers send. A part is a batch of messages from node 2 or 3, a greeting (g), or a step of node 1 itself.

Only decoding may refuse a batch, and what it accepts encodes back to the same. No message or greeting raises in the
replica or the admission check, changes a committed entry, or makes the node write or send what cannot be encoded.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from random import Random
from typing import Any, get_args

import grpc
from google.protobuf.message import DecodeError

from raftkv._pb import raft_pb2
from raftkv.raft.messages import Append
from raftkv.raft.types import ConfChange, ConfChangeKind, DirectoryRecord, Entry, EntryKind
from raftkv.replica.admission.check import PeerCaller
from raftkv.replica.admission.greeting import GreetingRefusal
from raftkv.replica.admission.lineage import LEGACY, Lineage
from raftkv.replica.effects import PeerMessage
from raftkv.rpc.call import CallStatus
from raftkv.server.peers import codec, greeting
from raftkv.storage.log import keys
from tests.unit.replica import admission_checks
from tests.unit.replica.nodes import SteppedReplica, Table
from tests.unit.server.peers.greetings import FULL

INSTRUMENTED = ("raftkv.server.peers.codec", "raftkv.server.peers.greeting", "raftkv.raft", "raftkv.replica.replica",
                "raftkv.replica.proposals", "raftkv.replica.reads", "raftkv.replica.admission")  # fmt: skip
_STEPS = {
    b"c": lambda node: node.raft.campaign(),
    b"t": lambda node: node.replica.tick(),
    b"p": lambda node: node.propose(b"put"),
    b"r": lambda node: node.replica.read("read"),
    b"k": lambda node: node.crash(),
}
_CHECK_ARGUMENTS = (
    (),
    (LEGACY,),
    (Lineage(), admission_checks.FORMING, 0),
    (admission_checks.OTHER, admission_checks.FORMED, 10, True),
)


def _batch(sender: int, *messages: Any) -> bytes:
    return b"%d" % sender + codec.to_batch(messages).SerializeToString()


def _conversation(leader: int) -> list[bytes]:
    """Record what node 1 does and receives in a healthy cluster."""
    table, parts = Table(3), []
    receive = table[1].replica.receive

    def record(sender: int, message: Any) -> None:
        parts.append(_batch(sender, message))
        receive(sender, message)

    table[1].replica.receive = record
    for node, step in ((leader, b"c"), (1, b"p"), (2, b"p"), (leader, b"t"), (1, b"r"), (3, b"r")):
        parts += [step] * (node == 1)
        _STEPS[step](table[node])
        table.settle()
    table[leader].raft.transfer_leadership(3 - leader)
    table.settle()
    return parts


def seeds(chance: Random) -> Iterator[list[bytes]]:
    yield _conversation(leader=1)
    yield _conversation(leader=2)
    for kind in ConfChangeKind:
        changes = [ConfChange(((kind, 3), (kind, 4))[:count], b"", (DirectoryRecord(2, 20, 1),)) for count in (2, 0, 1)]
        entries = tuple(Entry(at, 1, EntryKind.CONF_CHANGE, each.encode()) for at, each in enumerate(changes, 1))
        yield [_batch(2, Append(1, 0, 0, entries, 3)), b"t", b"c", b"k"]
    for field in raft_pb2.PeerMessage.DESCRIPTOR.oneofs_by_name["kind"].fields:
        numbers = {
            each.name: chance.choice((1, 2, 1 << 62))
            for each in field.message_type.fields
            if each.type == each.TYPE_UINT64
        }
        yield [b"3" + raft_pb2.PeerBatch(messages=[{field.name: numbers}]).SerializeToString()]
    hellos = (
        FULL,
        admission_checks.hello(),
        admission_checks.hello(21, admission_checks.OTHER, leader=2),
        admission_checks.hello(lineage=Lineage()),
    )
    for number in range(len(_CHECK_ARGUMENTS)):
        for hello in (*hellos, admission_checks.hello(committed=FULL.committed, term_starts=FULL.term_starts)):
            lines = [f"{name.removeprefix('raftkv-')} {value}" for name, value in greeting.to_headers(hello)]
            yield [b"g" + bytes([number]) + "\n".join(lines).encode(), b"t"]


def _greet(admission_check: Any, sender: int, text: bytes) -> None:
    lines = [line.partition(" ") for line in text.decode(errors="backslashreplace").split("\n")]
    headers = {f"raftkv-{name}": value for name, _, value in lines}
    admission_check.refused_by(
        sender, greeting.from_status(CallStatus(grpc.StatusCode.UNKNOWN, "", tuple(headers.items())))
    )
    try:
        hello = greeting.from_headers(headers)
    except ValueError:
        return
    again = greeting.from_headers(dict(greeting.to_headers(hello)))
    assert greeting.to_headers(again) == greeting.to_headers(hello)
    answer = admission_check.admit(sender, hello)
    if isinstance(answer, GreetingRefusal):
        assert greeting.from_status(greeting.to_status(answer)).verdict == answer.verdict
    else:
        assert isinstance(answer, PeerCaller)
        admission_check.greeted(answer, hello)
    admission_check.update()
    admission_check.lineage.encode()
    greeting.from_headers(dict(greeting.to_headers(admission_check.greeting(sender))))


def _decode(data: bytes) -> list[Any]:
    messages = []
    with suppress(DecodeError, ValueError):
        messages = codec.from_batch(raft_pb2.PeerBatch.FromString(data))
    assert codec.from_batch(codec.to_batch(messages)) == messages
    return messages


def check(parts: list[bytes]) -> None:
    node, admission_check = SteppedReplica(1, (1, 2, 3)), None
    for part in parts:
        tag = part[:1]
        if tag == b"g" and len(part) > 1:
            if admission_check is None:
                admission_check, raft, host = admission_checks.node(*_CHECK_ARGUMENTS[part[1] % len(_CHECK_ARGUMENTS)])
                host.renew_directory_id = lambda _, raft=raft: raft.directory.renewed(99)
            _greet(admission_check, 2 + part[1] // len(_CHECK_ARGUMENTS) % 3, part[2:])
        elif tag in _STEPS:
            _STEPS[tag](node)
        else:
            for message in _decode(part[1:]):
                if isinstance(message, get_args(PeerMessage)):
                    node.replica.receive(part[0] % 8, message)
        while node.turn() or node.writes:
            for entry in [entry for write in node.writes for entry in write.entries]:
                keys.encode_entry(entry, prev_term=0)
            node.disk()
        codec.to_batch([message for _, message in node.out])
        node.out.clear()
    if node.entries:
        assert node.log.entries(1, len(node.entries) + 1, 1 << 30) == node.entries, "a committed entry has changed"
