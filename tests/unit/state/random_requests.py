"""Fills any request with random values near the limits of their types."""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Any

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message

from raftkv._pb.kv_pb2 import CompactionRequest, DeleteRangeRequest, PutRequest, TxnRequest
from raftkv._pb.lease_pb2 import LeaseGrantRequest, LeaseRevokeRequest
from raftkv._pb.maintenance_pb2 import AlarmRequest
from raftkv._pb.state_pb2 import SessionExpire, SessionOpen
from raftkv.state import validate

NUMBERS = (0, 1, 2, -1, 1 << 31, 1 << 62, (1 << 63) - 1, -(1 << 63))
BYTES = (b"\0", b"a", b"a/", b"a0", b"a/b", b"b", b"\xff", b"\xff\xff")
CHECKS: dict[type[Message], Callable[[Any], None]] = {
    PutRequest: validate.check_put,
    DeleteRangeRequest: validate.check_delete,
    TxnRequest: validate.check_txn,
    CompactionRequest: lambda request: None,
    LeaseGrantRequest: validate.check_lease_grant,
    LeaseRevokeRequest: lambda request: None,
    AlarmRequest: lambda request: None,
    SessionOpen: validate.check_session_open,
    SessionExpire: lambda request: None,
}
"""The validation that a node performs before it proposes each type of request. Some types have none."""


def value_of(field: FieldDescriptor, chance: random.Random) -> Any:
    """Return a random value for a scalar field. For an enum, 77 stands for a value that is not defined."""
    if field.enum_type is not None:
        return chance.choice([*field.enum_type.values_by_number, 77])
    if field.type == FieldDescriptor.TYPE_BYTES:
        return chance.choice(BYTES)
    if field.type == FieldDescriptor.TYPE_STRING:
        return chance.choice(("", "/", "a/ä"))
    if field.type == FieldDescriptor.TYPE_BOOL:
        return chance.random() < 0.5
    number = chance.choice(NUMBERS)
    return number % (1 << 64) if field.type == FieldDescriptor.TYPE_UINT64 else number


def fill(message: Any, chance: random.Random, depth: int = 0) -> Any:
    """Give the key and some other fields of `message` a random value, and return `message`."""
    # The share of empty fields varies, because a fault may need one field to be set alone.
    left_out = chance.choice((0.2, 0.5, 0.8))
    for field in message.DESCRIPTOR.fields:
        if field.name != "key" and chance.random() < left_out:
            continue
        target = getattr(message, field.name)
        if field.message_type is not None:
            if depth == 4:
                continue
            if isinstance(target, Message):
                fill(target, chance, depth + 1)
                target.SetInParent()
            else:
                for _ in range(chance.randrange(3)):
                    fill(target.add(), chance, depth + 1)
        elif isinstance(target, (int, bytes, str)):
            setattr(message, field.name, value_of(field, chance))
        else:
            target.extend(value_of(field, chance) for _ in range(chance.randrange(3)))
    return message
