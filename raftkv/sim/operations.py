"""Encodes simulated client operations as commands, and converts their results to comparable `Answer` tuples.

A *command* is a write as it appears in the Raft log: a kind and a serialized request, the *payload*.

An `Answer` has two fields. `revision` comes from the response's header. `result` is the rest of the response in a
simplified form, or None if there is nothing else to compare.
"""

from __future__ import annotations

from raftkv._pb.common_pb2 import KeyValue
from raftkv._pb.kv_pb2 import (
    Compare,
    DeleteRangeRequest,
    DeleteRangeResponse,
    PutRequest,
    PutResponse,
    RangeRequest,
    RequestOp,
    TxnRequest,
    TxnResponse,
)
from raftkv.sim.history import Answer, OperationKind, SimOperation, StoredItem
from raftkv.state.commands import CommandKind
from raftkv.state.machine import StateMachine
from raftkv.state.results import PutDone, Refusal

# The protobuf tag of the extra field that carries the operation's id: a varint with the field number 1000.
_OPERATION_ID_TAG = 1000 << 3
_COMMAND_KINDS = {
    OperationKind.PUT: CommandKind.PUT,
    OperationKind.DELETE: CommandKind.DELETE_RANGE,
    OperationKind.SWAP: CommandKind.TXN,  # compare-and-swap
}


def encode_command(operation: SimOperation) -> tuple[CommandKind, bytes]:
    """Return the command kind and payload for a write.

    The operation's id is appended as an extra protobuf field, so that the simulator can tell from a payload in the log
    which operation it belongs to. The state machine ignores that field.
    """
    payload = _encode_payload(operation) + _varint(_OPERATION_ID_TAG) + _varint(operation.id)
    return _COMMAND_KINDS[operation.kind], payload


def _encode_payload(operation: SimOperation) -> bytes:
    key = operation.key
    value = operation.value
    request: PutRequest | DeleteRangeRequest | TxnRequest
    if operation.kind is OperationKind.PUT:
        request = PutRequest(key=key, value=value, prev_kv=operation.wants_previous)
    elif operation.kind is OperationKind.DELETE:
        request = DeleteRangeRequest(key=key, prev_kv=True)
    else:
        request = TxnRequest(
            compare=[
                Compare(key=key, target=Compare.VERSION, result=Compare.EQUAL, version=operation.expected_version)
            ],
            success=[RequestOp(request_put=PutRequest(key=key, value=value))],
            failure=[RequestOp(request_range=RangeRequest(key=key))],
        )
    return request.SerializeToString()


def _varint(number: int) -> bytes:
    """Encode a number as a protobuf varint."""
    encoded = bytearray()
    while number > 0x7F:
        encoded.append(number & 0x7F | 0x80)
        number >>= 7
    encoded.append(number)
    return bytes(encoded)


def _to_item(kv: KeyValue) -> StoredItem:
    return StoredItem(kv.key, kv.value, kv.create_revision, kv.mod_revision, kv.version)


def to_answer(result: object) -> Answer:
    """Convert a state machine result to the `Answer` that the client receives."""
    if isinstance(result, PutDone):  # a put without `prev_kv`
        return Answer(result.revision, None)
    if isinstance(result, PutResponse):
        return Answer(result.header.revision, _to_item(result.prev_kv) if result.HasField("prev_kv") else None)
    if isinstance(result, DeleteRangeResponse):
        assert result.deleted == len(result.prev_kvs), "each deleted key must be returned with its previous value"
        return Answer(result.header.revision, _to_item(result.prev_kvs[0]) if result.prev_kvs else None)
    if isinstance(result, Refusal):
        return Answer(result.revision, result.code)
    assert isinstance(result, TxnResponse), f"unexpected result {result}"
    if result.succeeded:  # the compare-and-swap matched
        return Answer(result.header.revision, True)
    kvs = result.responses[0].response_range.kvs
    return Answer(result.header.revision, _to_item(kvs[0]) if kvs else None)


def serve_read(machine: StateMachine, operation: SimOperation) -> Answer:
    """Execute a read of one key (READ) or of all keys (SCAN), and return its answer."""
    if operation.kind is OperationKind.READ:
        response = machine.range(RangeRequest(key=operation.key))
        return Answer(response.header.revision, _to_item(response.kvs[0]) if response.kvs else None)
    response = machine.range(RangeRequest(key=b"\0", range_end=b"\0"))
    return Answer(response.header.revision, tuple(map(_to_item, response.kvs)))
