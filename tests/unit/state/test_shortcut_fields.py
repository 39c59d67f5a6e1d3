"""A new option of a request must not slip past a fast path (a shortcut) that was written without it."""

from __future__ import annotations

import pytest
from google.protobuf.message import Message

from raftkv._pb.kv_pb2 import Compare, DeleteRangeRequest, Guard, PutRequest, RangeRequest, RequestOp, TxnRequest
from raftkv._pb.watch_pb2 import WatchCreateRequest
from raftkv.state.transactions.known_fields import KnownFields

# For each message: the shortcuts that read it, and the fields and enum values that they were written for.
REVIEWED: dict[type[Message], tuple[str, str]] = {
    PutRequest: (
        "state/transactions/plain_puts.py and state/transactions/simple_txns.py",
        "key value lease prev_kv ignore_value ignore_lease guards",
    ),
    Guard: ("state/transactions/plain_puts.py", "key token"),
    DeleteRangeRequest: ("state/transactions/simple_txns.py", "key range_end prev_kv guards"),
    TxnRequest: ("state/transactions/simple_txns.py", "compare success failure guards"),
    RequestOp: ("state/transactions/simple_txns.py", "request_range request_put request_delete_range request_txn"),
    Compare: (
        "state/transactions/simple_txns.py",
        (
            "result target key version create_revision mod_revision value lease range_end "
            "EQUAL GREATER LESS NOT_EQUAL VERSION CREATE MOD VALUE LEASE"
        ),
    ),
    RangeRequest: (
        "`read_range` and `_first_in_index` in state/reading/ranges.py, and `range_stream` in server/services/kv.py",
        (
            "key range_end limit revision sort_order sort_target serializable keys_only count_only min_mod_revision "
            "max_mod_revision min_create_revision max_create_revision max_staleness_us min_revision "
            "NONE ASCEND DESCEND KEY VERSION CREATE MOD VALUE"
        ),
    ),
    WatchCreateRequest: (
        "`_shape_of` in server/watch/history.py",
        "key range_end start_revision progress_notify filters prev_kv watch_id fragment keep_resumable NOPUT NODELETE",
    ),
}


@pytest.mark.parametrize("message", REVIEWED, ids=lambda message: message.__name__)
def test_shortcuts_were_written_for_all_options(message: type[Message]) -> None:
    shortcuts, names = REVIEWED[message]
    options = {*message.DESCRIPTOR.fields_by_name, *message.DESCRIPTOR.enum_values_by_name}
    assert options == set(names.split()), f"make {shortcuts} handle or decline the new option, then list it here"


@pytest.mark.parametrize("option", [{"lease": 1}, {"prev_kv": True}, {"value": b"v"}, {"guards": [Guard()]}], ids=str)
def test_a_field_that_is_not_named_is_declined(option: dict[str, object]) -> None:
    """`KnownFields.cover` is true only if the request sets no other fields than the named ones."""
    request = PutRequest(key=b"k", **option)
    assert not KnownFields(PutRequest, "key").cover(request)
    assert KnownFields(PutRequest, "key", *option).cover(request)
