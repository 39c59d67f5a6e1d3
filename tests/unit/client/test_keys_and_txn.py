"""Keys, ranges, namespaces, and transactions as data. No server takes part.

As in etcd, a range is [start, end), and the end b"\\0" (`FROM_KEY`) means all keys from the start on. A `Namespace`
adds its prefix to the keys of requests, and removes it from responses. `Branches` is a transaction: its conditions, and
its operations `then` and `otherwise`.
"""

from __future__ import annotations

import importlib
import pickle
import re

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftkv._pb import common_pb2, kv_pb2
from raftkv.client import (
    Closed,
    Compacted,
    ConfigError,
    DeadlineExceeded,
    Delete,
    Get,
    InvalidRequest,
    Key,
    KeyValue,
    NoLeaderInTime,
    OutcomeUnknown,
    Put,
    RaftkvError,
    Unavailable,
)
from raftkv.client.calls.guards import unwrap_guarded, wrap_in_guards
from raftkv.client.keys import FROM_KEY, Namespace, prefix_end
from raftkv.client.txn import Branches, TxnBuilder, txn_result
from tests.support import ROOT


def in_range(key: bytes, start: bytes, end: bytes) -> bool:
    return key >= start and (end == FROM_KEY or key < end)


@pytest.mark.parametrize(
    ("prefix", "end"), [(b"a", b"b"), (b"a\xff", b"b"), (b"\xff\xff", b"\0"), (b"a\x00", b"a\x01"), (b"", b"\0")]
)
def test_prefix_end(prefix: bytes, end: bytes) -> None:
    assert prefix_end(prefix) == end


@given(st.binary(min_size=1), st.binary(min_size=1))
def test_a_prefix_range_holds_exactly_the_keys_with_that_prefix(prefix, key):
    for candidate in (key, prefix, prefix + key, prefix[:-1]):
        if candidate:
            assert in_range(candidate, prefix, prefix_end(prefix)) == candidate.startswith(prefix)


@given(st.binary(), st.binary(), st.binary(min_size=1))
def test_in_a_namespace_a_prefix_holds_the_same_keys_as_outside(namespace, prefix, key):
    start, end = Namespace(namespace).key_range(prefix, None, True)
    assert in_range(namespace + key, start, end) == key.startswith(prefix)


@given(st.binary(), st.binary(), st.binary(min_size=1), st.binary(min_size=1))
def test_in_a_namespace_a_range_holds_the_same_keys_as_outside(namespace, first, last, key):
    start, end = Namespace(namespace).key_range(first, last, False)
    assert in_range(namespace + key, start, end) == in_range(key, first or FROM_KEY, last)


def test_a_namespace_is_removed_from_answers():
    item = Namespace(b"ns/").unprefixed_item(common_pb2.KeyValue(key=b"ns/k", value=b"{}", mod_revision=3))
    assert item == KeyValue(key=b"k", value=b"{}", create_revision=0, mod_revision=3, version=0, lease=0)
    assert item.text == "{}"
    assert item.json() == {}


def test_comparisons_become_etcds():
    """Each comparison becomes etcd's `Compare` message, with the namespace before its key.

    The results 0 to 3 are EQUAL, GREATER, LESS and NOT_EQUAL. The targets 0 to 4 are VERSION, CREATE, MOD, VALUE and
    LEASE.
    """
    namespace = Namespace(b"ns/")
    cases = [
        (Key("k").version == 0, kv_pb2.Compare(result=0, target=0, key=b"ns/k", version=0)),
        (Key("k").create_revision > 5, kv_pb2.Compare(result=1, target=1, key=b"ns/k", create_revision=5)),
        (Key("k").mod_revision < 5, kv_pb2.Compare(result=2, target=2, key=b"ns/k", mod_revision=5)),
        (Key("k").value != "v", kv_pb2.Compare(result=3, target=3, key=b"ns/k", value=b"v")),
        (Key("k").lease == 9, kv_pb2.Compare(result=0, target=4, key=b"ns/k", lease=9)),
        (
            Key("k", prefix=True).version > 0,
            kv_pb2.Compare(result=1, target=0, key=b"ns/k", version=0, range_end=b"ns/l"),
        ),
    ]
    for comparison, expected in cases:
        assert comparison._to_pb(namespace) == expected


@pytest.mark.parametrize("op", [Put("k", lease=""), Get("k", revision=""), Get("k", limit="")])
def test_empty_text_is_not_taken_for_zero(op):
    with pytest.raises(TypeError):
        op._to_pb(Namespace(b""))


def test_a_comparison_has_no_truth_value():
    """Mistakes in building a transaction raise at once: a comparison used as a bool, or a wrong type or range."""
    with pytest.raises(TypeError, match="no truth value"):
        bool(Key("k").version == 0)
    with pytest.raises(TypeError):
        Key("k").version == "0"  # noqa: B015
    with pytest.raises(TypeError):
        Key("k").value == 5  # noqa: B015
    with pytest.raises(InvalidRequest):
        Key("k").version == 2**63  # noqa: B015
    builder = TxnBuilder(lambda branches, timeout: branches)
    with pytest.raises(TypeError):
        builder.when(True)
    with pytest.raises(TypeError):
        builder.then("put k v")


def test_a_transaction_knows_whether_it_writes():
    assert not Branches(then=(Get("k"),))._writes()
    assert Branches(otherwise=(Delete("k"),))._writes()
    assert Branches(then=(Branches(then=(Put("k", "v"),)),))._writes()
    assert not Branches(then=(Branches(then=(Get("k"),)),))._writes()


def test_a_nested_transaction_comes_back_typed():
    """A nested transaction gets the namespace, and each part of a hand-made response becomes a typed result."""
    # With this function, `commit` returns the transaction instead of sending it.
    inner = TxnBuilder(lambda branches, timeout: branches).then(Put("a", "1", prev=True))
    outer = (
        TxnBuilder(lambda branches, timeout: branches).when(Key("a").version == 0).then(inner, Delete("b"), Get("c"))
    )
    request = outer.commit()._to_pb(Namespace(b"ns/"))
    assert request.success[0].request_txn.success[0].request_put.key == b"ns/a"
    assert request.success[0].request_txn.success[0].request_put.prev_kv
    response = kv_pb2.TxnResponse(succeeded=True)
    response.responses.add().response_txn.responses.add().response_put.prev_kv.key = b"ns/a"
    response.responses.add().response_delete_range.deleted = 4
    response.responses.add().response_range.count = 2
    # Every result gets the revision of the whole transaction, here 77.
    result = txn_result(response, Namespace(b"ns/"), 77)
    assert result
    nested, deleted, read = result.results
    assert nested.results[0].previous.key == b"a"
    assert deleted.deleted == 4
    assert read.count == 2
    assert read.revision == 77


def test_the_error_tree_answers_what_to_do():
    """Errors are also the matching built-in exceptions. Catching Unavailable does not catch OutcomeUnknown."""
    assert issubclass(Unavailable, ConnectionError)
    assert issubclass(DeadlineExceeded, TimeoutError)
    assert issubclass(NoLeaderInTime, TimeoutError)
    assert not issubclass(OutcomeUnknown, Unavailable)
    for error in (Closed, Compacted, ConfigError, InvalidRequest, OutcomeUnknown, Unavailable):
        assert issubclass(error, RaftkvError)


def test_errors_survive_a_process_boundary():
    error = Compacted("gone", code="COMPACTED", endpoint="h:1", attempts=2)
    error.compact_revision = 8
    copy = pickle.loads(pickle.dumps(error))
    assert str(copy) == str(error)
    assert copy.code == "COMPACTED"
    assert copy.compact_revision == 8
    copy = pickle.loads(pickle.dumps(ConfigError("timeout", "is odd")))
    assert copy.field == "timeout"
    assert str(copy) == "timeout: is odd"
    copy = pickle.loads(pickle.dumps(DeadlineExceeded("late", endpoint="h:1", attempts=1)))
    assert str(copy) == "late (h:1, 1 attempt)"


@pytest.mark.parametrize("conditions", [(), (Key("k").version == 0,)])
def test_a_guarded_transaction_is_answered_as_the_one_inside(conditions):
    """A guard becomes an outer comparison of the lock key's create revision, and the response is unwrapped again.

    A transaction with conditions of its own is nested. One without conditions only has its operations copied.
    """
    request = Branches(conditions, (Put("k", "v"),))._to_pb(Namespace(b""))
    guarded = wrap_in_guards(request, [kv_pb2.Guard(key=b"lock", token=7)])
    assert [(compare.key, compare.create_revision) for compare in guarded.compare] == [(b"lock", 7)]
    response = kv_pb2.TxnResponse(succeeded=True)
    response.header.revision = 9
    if conditions:
        assert guarded.success[0].request_txn == request
        response.responses.add().response_txn.responses.add().response_put.SetInParent()
    else:
        assert guarded.success == request.success
        response.responses.add().response_put.SetInParent()
    answer = unwrap_guarded(request, response)
    assert answer.header.revision == 9
    assert answer.responses[0].HasField("response_put")


def test_the_manual_says_what_happens_if_an_extension_of_a_request_is_dropped():
    """The manual lists exactly the fields that raftkv adds to etcd's requests, which have numbers from 100 on."""
    modules = [importlib.import_module(f"raftkv._pb.{path.stem}") for path in (ROOT / "raftkv/_pb").glob("*_pb2.py")]
    extensions = {
        f"{name}.{field.name}"
        for module in modules
        for name, message in module.DESCRIPTOR.message_types_by_name.items()
        for field in message.fields
        if name.endswith("Request") and field.number >= 100
    }
    section = (ROOT / "docs/internals/architecture.md").read_text().partition("### Extension fields")[2]
    assert set(re.findall(r"`(\w+Request\.\w+)`", section)) == extensions
