"""Commands of any size: where they pause or spill changes nothing, and their work follows their result."""

from __future__ import annotations

import random
from itertools import pairwise
from unittest.mock import patch

import pytest

from raftkv._pb import auth_pb2
from raftkv._pb.kv_pb2 import Compare, DeleteRangeRequest, PutRequest, RangeRequest, RangeResponse, TxnRequest
from raftkv._pb.lease_pb2 import LeaseGrantRequest, LeaseRevokeRequest
from raftkv._pb.quota_pb2 import QuotaSetRequest
from raftkv._pb.state_pb2 import AuthChange, SessionOpen
from raftkv.state import machine as machines
from raftkv.state import ranges, txn, unfinished
from raftkv.state.auth import IDENTITY, WITHOUT_LOGIN
from raftkv.state.commands import CommandKind
from raftkv.state.index.past import Pasts
from raftkv.state.keys import STATE_KEY
from raftkv.state.machine import StateMachine
from raftkv.state.responses import PART_BYTES, Encoder
from raftkv.state.results import LazyResponse, Read, Withheld
from raftkv.state.steps import STEP_COST, finish
from raftkv.state.store import MemoryStore
from tests.unit.state.driver import AsUser, Driver, K, SessionCall, answer, filled, group, op
from tests.unit.state.ops import Chooser, Ops

ALL = {"key": b"\0", "range_end": b"\0"}


def content(store) -> list[tuple[bytes, bytes]]:
    return list(store.iterate(b"", None))


def in_session(session: int, seq: int, request) -> SessionCall:
    kind = CommandKind.TXN if isinstance(request, TxnRequest) else CommandKind.DELETE_RANGE
    return SessionCall(session, seq, kind, request.SerializeToString(), seq)


def apply_in_steps(machine: StateMachine, entries, at_pause) -> list:
    steps = machine.apply_steps(entries, None, lambda: True)
    while True:
        try:
            next(steps)
        except StopIteration as stop:
            return [answer(result) for groups in stop.value for results in groups for result in results]
        at_pause()


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(12))
def test_pauses_spills_lazy_responses_and_crashes_change_nothing(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    whole, stepped, bystander = Driver(), StateMachine(MemoryStore()), StateMachine(MemoryStore())
    stepped.step_cost = stepped.spill_changes = 1
    bystander.answers_for = (2, 2)
    ops, spilled_pauses = Ops(Chooser(seed)), 0
    for index in range(1, 40):
        ops.revision, ops.compact_revision = whole.machine.revision, whole.machine.compact_revision
        requests = [ops.any_request(1, list(whole.machine.sessions)) for _ in range(4)]
        requests = [request for request in requests if not isinstance(request, RangeRequest)]
        requests += [QuotaSetRequest(prefix=b"a", max_keys=3)] * (index == 5 and seed % 2)
        before, visible = content(stepped.store), stepped.range(RangeRequest(**ALL))

        def check_pause(before=before, visible=visible) -> None:
            nonlocal spilled_pauses
            assert stepped.range(RangeRequest(**ALL)) == visible
            assert content(stepped.view()) == before
            spilled_pauses += content(stepped.store) != before
            after_crash = StateMachine(stepped.store.copy())
            assert content(after_crash.store) == before or after_crash.applied_index == 0

        expected = whole.apply(*requests)
        with monkeypatch.context() as patch:
            if index % 2:  # the first result uses up the batch's room, so the others are built afterwards
                patch.setattr(machines, "RESULT_BYTES_MAX", 1)
            assert apply_in_steps(stepped, whole.entries[-1:], check_pause) == expected
        bystander.apply_many(whole.entries[-1:])
        assert content(stepped.store) == content(bystander.store) == content(whole.store)
    assert spilled_pauses > 20


@pytest.mark.slow
def test_large_results_hash_as_in_the_released_versions() -> None:
    kv = filled(5000, b"v" * 400, lease=7)
    kv.call(QuotaSetRequest(prefix=b"k/", max_keys=6000))
    session = kv.call(SessionOpen()).session
    put = op(PutRequest(key=b"k/new", value=b"1"))
    reads = [
        RangeRequest(**K),
        RangeRequest(**K, keys_only=True, sort_target="VALUE", sort_order="DESCEND"),
        *(RangeRequest(**K, limit=limit, sort_target="CREATE", sort_order="DESCEND") for limit in (1, 2000, 2500)),
        RangeRequest(**K, limit=3, min_mod_revision=4000),
    ]
    keep_value = TxnRequest(success=[op(PutRequest(key=b"k/000001", ignore_value=True))])
    requests = [
        *(TxnRequest(success=[put, op(read)]) for read in reads),
        TxnRequest(success=[op(keep_value), op(TxnRequest(success=[op(DeleteRangeRequest(**K))]))][::-1]),
        DeleteRangeRequest(key=b"k/004", range_end=b"k/005", prev_kv=True),
    ]
    kv.apply(*(in_session(session, seq, request) for seq, request in enumerate(requests, 1)))
    kv.call(LeaseRevokeRequest(ID=7))
    assert kv.machine.rolling_hash == 0xE0EE63B3C04F57A  # computed by raftkv 0.2.0


@pytest.mark.slow
@pytest.mark.parametrize("by_lease", [False, True])
def test_a_large_delete_pauses_and_writes_in_pieces(by_lease: bool) -> None:
    kv = filled(20_000, lease=7)
    reads_at_pauses = [0]
    request = LeaseRevokeRequest(ID=7) if by_lease else DeleteRangeRequest(**K)
    revision = kv.machine.revision
    apply_in_steps(kv.machine, [(1000, 1, [group(request)])], lambda: reads_at_pauses.append(kv.store.reads))
    assert max(after - before for before, after in pairwise(reads_at_pauses)) < 5000
    assert kv.store.largest_write < 20_000
    assert (kv.machine.revision, kv.range(**K).count) == (revision + 1, 0)


@pytest.mark.slow
def test_older_versions_cannot_open_a_store_with_a_part_of_a_command_and_undoing_it_can_be_interrupted(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    kv = filled(5000, lease=7)
    before = content(kv.store)
    steps = kv.machine.apply_steps([(1000, 1, [group(DeleteRangeRequest(**K))])], None, lambda: True)
    while not kv.store.largest_write:
        next(steps)
    assert kv.store.get(STATE_KEY)[0] > 4
    monkeypatch.setattr(unfinished, "_WRITE_BYTES", 50_000)
    crashed, interrupted = kv.store.copy(), []
    write = crashed.write
    crashed.write = lambda *batch: (write(*batch), interrupted.append(crashed.copy()))
    StateMachine(crashed)
    assert len(interrupted) > 3
    assert all(content(StateMachine(store).store) == before for store in interrupted)


def test_a_pause_shows_no_permission_that_came_after_the_keys() -> None:
    kv = filled(300)
    before = kv.machine.auth.revision
    entry = (
        1000,
        1,
        [group(DeleteRangeRequest(**K), AuthChange(role_add={"name": "r"}), TxnRequest(), PutRequest(key=b"a"))],
    )
    kv.machine.step_cost, seen = 1, []
    apply_in_steps(kv.machine, [entry], lambda: seen.append((kv.machine.auth.revision, len(kv.machine.auth.roles))))
    assert set(seen) == {(before, 0)}
    assert list(kv.machine.auth.roles) == ["r"]


def test_only_the_node_that_answers_reads_for_a_response() -> None:
    kv = filled(8, bytes(1 << 20))
    request = TxnRequest(success=[op(PutRequest(key=b"flag")), *[op(RangeRequest(**K))] * 127])
    kv.machine.answers_for = (2, 2)
    kv.machine.apply(1000, 1, [group(request)])
    assert kv.store.reads < 3
    kv.machine.answers_for = (1, 1)
    [[lazy_response]] = kv.machine.apply(1001, 1, [group(request)])
    assert isinstance(lazy_response, LazyResponse)
    assert kv.store.reads < 30
    with pytest.raises(ranges.TooLarge):
        finish(Encoder(64 << 20, 1 << 20).encode(lazy_response.reader, lazy_response))


@pytest.mark.parametrize(("size", "is_lazy"), [(60_000, False), (70_000, True)])
def test_a_result_that_may_have_to_wait_for_its_client_is_a_lazy_response(size: int, is_lazy: bool) -> None:
    kv = filled(1, bytes(size))
    request = TxnRequest(success=[op(RangeRequest(**K))])
    [results] = kv.machine.apply(1000, 1, [group(request, in_session(kv.call(SessionOpen()).session, 1, request))])
    assert [isinstance(result, LazyResponse) for result in results] == [is_lazy] * 2
    assert [len(answer(result).responses[0].response_range.kvs[0].value) for result in results] == [size] * 2


def test_many_large_results_of_one_entry_do_not_stay_in_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(machines, "RESULT_BYTES_MAX", 930_000)
    kv = filled(1, bytes(50_000))
    sessions = [kv.call(SessionOpen()).session for _ in range(40)]
    calls = [in_session(each, 1, TxnRequest(success=[op(RangeRequest(**K))])) for each in sessions]
    [first] = kv.machine.apply(1000, 1, [group(*calls)])
    [again] = kv.machine.apply(1001, 1, [group(*calls)])
    assert [isinstance(result, LazyResponse) for result in first] == [False] * 19 + [True] * 21
    assert [isinstance(result, Withheld) for result in again] == [False] * 19 + [True] * 21
    assert answer(first[-1]) == first[0]
    assert kv.store.largest_write < 100
    assert kv.machine.stored_result_bytes == StateMachine(kv.store).stored_result_bytes > 40 * 50_000


def test_a_user_who_takes_over_a_session_does_not_get_its_keys() -> None:
    kv = filled(1)
    call = in_session(kv.call(SessionOpen()).session, 1, DeleteRangeRequest(**K, prev_kv=True))
    assert kv.call(call).prev_kvs
    kv.apply(
        *(AuthChange(user_add={"name": name}) for name in ("root", "shop")),
        AuthChange(user_grant_role={"user": "root", "role": "root"}),
        AuthChange(enable=auth_pb2.AuthEnableRequest()),
    )
    as_shop = AsUser(IDENTITY.pack(kv.machine.auth.users["shop"].id, WITHOUT_LOGIN), call)
    assert kv.apply(as_shop, as_shop) == [Withheld(kv.machine.revision, is_forbidden=True)] * 2
    kv.machine = StateMachine(kv.store)
    assert kv.apply(as_shop) == [Withheld(kv.machine.revision, is_forbidden=True)]


def test_range_compares_pause() -> None:
    kv, pauses = filled(500), []
    exists = Compare(**K, target="VERSION", result="GREATER", version=0)
    apply_in_steps(
        kv.machine, [(1000, 1, [group(TxnRequest(compare=[exists] * 20))])], lambda: pauses.append(kv.store.reads)
    )
    assert len(pauses) > 20 * 500 / 300


@pytest.mark.slow
@pytest.mark.parametrize("is_past", [False, True])
def test_a_list_in_pages_reads_each_key_a_few_times(is_past: bool) -> None:
    kv = filled(5000)
    kv.apply(*(PutRequest(key=b"k/%06d" % n) for n in range(5000)))  # so that every key has a history
    revision, kv.store.reads = kv.machine.revision * is_past, 0
    start = b"k/"
    for listed in range(0, 5000, 100):
        kv.put(b"other")
        page = kv.range(start, b"k0", limit=100, revision=revision)
        assert (page.count, page.more) == (5000 - listed, listed < 4900)
        start = page.kvs[-1].key + b"\0"
    assert kv.store.reads < 8 * 5000  # counting the rest for each page would read 25 times


@pytest.mark.slow
@pytest.mark.parametrize("changes", [0, 3, 200], ids=["none", "few", "more than a page"])
def test_pages_from_several_nodes_are_counted_at_their_revision(changes: int) -> None:
    chance, kv = random.Random(changes), filled(2000)
    revision, pasts = kv.machine.revision, [Pasts(1 << 20) for _ in range(3)]
    start = b"k/"
    for number in range(20):
        for _ in range(changes):
            key = chance.choice([b"j/%06d", b"k/%06d", b"k/%06d/a", b"l/%06d"]) % chance.randrange(2000)
            put, delete = PutRequest(key=key), DeleteRangeRequest(key=key)
            kv.apply(*chance.choice([[put], [delete], [delete, put], [put, delete]]))
        if number == 10:
            kv.compact(revision)
            kv.sweep()
        reader = kv.machine.reader(kv.machine.view())
        reader.index.pasts = pasts[number % 3]
        page = ranges.read_range(reader, RangeRequest(key=start, range_end=b"k0", limit=100, revision=revision))
        assert (page.count, page.kvs[0].key) == (2000 - 100 * number, b"k/%06d" % (100 * number))
        start = page.kvs[-1].key + b"\0"


@pytest.mark.parametrize("keys_only", [False, True])
def test_keys_are_encoded_as_protobuf_encodes_them(keys_only: bool) -> None:
    kv = Driver()
    leases = (0, 1, -1, (1 << 63) - 1, -(1 << 63))
    kv.apply(*(LeaseGrantRequest(ID=lease, TTL=60) for lease in leases[1:]))
    kv.apply(*[PutRequest(key=b"k/often")] * 130)
    for number, size in enumerate((0, 1, 127, 128, 16_383, 16_384, PART_BYTES, 5)):
        kv.apply(PutRequest(key=b"k/%d" % number + bytes(size % 200), value=bytes(size), lease=leases[number % 5]))
    request, reader = RangeRequest(**K, keys_only=keys_only), kv.machine.reader()
    parts = finish(Encoder(1 << 30, 1 << 30).encode(reader, LazyResponse(RangeResponse(), [Read(request, reader.now)])))
    found = kv.machine.range(request).kvs
    assert {each.lease for each in found} == set(leases)
    assert b"".join(parts[1:]) == RangeResponse(kvs=found).SerializeToString()
    assert len(parts) == (2 if keys_only else 3)


@pytest.mark.parametrize("sort", [{}, {"sort_target": "CREATE", "sort_order": "ASCEND"}])
def test_the_head_of_a_long_line_costs_as_much_as_that_of_a_short_one(sort: dict[str, str]) -> None:
    reads = []
    for length in (500, 10_000):
        kv = filled(length)
        kv.range(**K, limit=1, **sort)
        kv.store.reads = 0
        for taken in range(50):
            head = kv.range(**K, limit=1, **sort)
            assert head.count == length - taken
            kv.delete(head.kvs[0].key)
        reads.append(kv.store.reads)
    assert reads[0] == reads[1]


def test_long_keys_and_values_are_sorted_by_all_their_bytes() -> None:
    kv = Driver()
    items = {b"k" * 200 + bytes([n]): b"v" * 100 + bytes([n * 7 % 5]) for n in range(20)}
    kv.apply(*(PutRequest(key=key, value=value) for key, value in items.items()))
    for order in ("ASCEND", "DESCEND"):
        found = kv.range(**ALL, sort_target="VALUE", sort_order=order, limit=15).kvs
        assert [(kv.key, kv.value) for kv in found] == sorted(
            items.items(), key=lambda item: item[1], reverse=order == "DESCEND"
        )[:15]


def test_an_inverted_range_has_no_keys_whatever_was_counted_before() -> None:
    kv = filled(135)
    assert kv.range(b"k/", b"k/000130", count_only=True).count == 130
    kv.delete(b"k/", b"k/000120")
    assert kv.range(b"z", b"k/000130", count_only=True).count == 0


def test_a_rehearsal_costs_what_the_transaction_will() -> None:
    kv = filled(1000)
    past = op(RangeRequest(**K, revision=kv.machine.revision, limit=1, sort_order="DESCEND"))
    kv.delete(b"k/", b"k0")
    puts = [op(PutRequest(key=b"k/%d" % number)) for number in range(1000)]
    for ops in ([past] * 10, [*puts, *[op(RangeRequest(**K))] * 10]):
        assert sum(txn.rehearse(kv.machine.reader(), TxnRequest(success=ops))) > 10_000


@pytest.mark.parametrize(
    "operation", [RangeRequest(key=b"none"), DeleteRangeRequest(key=b"none"), RangeRequest(key=b"none", revision=1)]
)
def test_operations_that_find_nothing_pause_too(operation) -> None:
    kv, pauses = filled(1), []
    apply_in_steps(
        kv.machine, [(1000, 1, [group(TxnRequest(success=[op(operation)] * 2000))])], lambda: pauses.append(1)
    )
    assert len(pauses) > 10


def test_results_outside_of_sessions_are_complete_while_the_batch_has_room(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(machines, "RESULT_BYTES_MAX", 25_000)
    kv = Driver()
    kv.put(b"k", bytes(10_000))
    read = TxnRequest(success=[op(RangeRequest(key=b"k")), op(PutRequest(key=b"other"))])
    (results,) = kv.machine.apply(kv.machine.applied_index + 1, 1, [group(*[read] * 5)])
    assert [isinstance(result, LazyResponse) for result in results] == [False] * 3 + [True] * 2


def test_the_neighbouring_keys_of_a_lease_are_found_by_a_few_scans() -> None:
    kv = filled(2_000, lease=7)
    with (
        patch.object(kv.store, "get", wraps=kv.store.get) as get,
        patch.object(kv.store, "iterate", wraps=kv.store.iterate) as iterate,
    ):
        kv.call(LeaseRevokeRequest(ID=7))
    assert get.call_count + iterate.call_count < 100
    assert kv.range(**K).count == 0


def test_the_size_of_the_pieces_can_be_lowered_so_that_the_simulator_meets_them() -> None:
    kv = filled(0)
    kv.machine.spill_changes = 1
    kv.apply(*(TxnRequest(success=[op(PutRequest(key=b"%d" % number))]) for number in range(100)))
    assert kv.store.largest_write < 20


def test_the_scattered_keys_of_a_lease_are_looked_up_without_reading_those_between_them() -> None:
    kv = filled(STEP_COST * 20)
    kv.apply(*(PutRequest(key=b"k/%06d" % (20 * number), lease=7) for number in range(STEP_COST)))
    kv.store.reads = 0
    kv.call(LeaseRevokeRequest(ID=7))
    assert kv.store.reads < 5 * STEP_COST
    assert kv.range(**K).count == 19 * STEP_COST
