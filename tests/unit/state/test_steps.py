"""Commands of any size: where they pause or spill changes nothing, and their work follows their result.

`apply_steps` *pauses* after each `step_cost` (128) units of work, where a unit is about one small key. A command with
more than `spill_changes` (4,096) changes *spills*: it writes them to the store in pieces, which a restart undoes. A
result becomes a `LazyResponse`, whose keys and values are read later, if it exceeds 64 KiB or if the results of its
batch exceed `RESULT_BYTES_MAX`. `answer` turns any result into the client's response.

A `Driver` applies requests to a real state machine in memory. `filled(n, value, lease)` returns one with the keys
`k/000000` and so on, which `K` covers, and with lease 7. Its store counts the entries read in `reads`, and the entries
of the largest write in `largest_write`. A log entry is (index, term, groups), and `group` makes the commands of the
proposer (1, 1). A machine builds responses only for the proposer in `answers_for`, if that is set.
"""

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
from raftkv.state.apply import result_memory
from raftkv.state.commands import CommandKind
from raftkv.state.index.past import Pasts
from raftkv.state.layout.keys import STATE_KEY
from raftkv.state.machine import StateMachine
from raftkv.state.reading import ranges
from raftkv.state.records.auth import IDENTITY, WITHOUT_LOGIN
from raftkv.state.responses import PART_BYTES, Encoder
from raftkv.state.results import LazyResponse, Read, Withheld
from raftkv.state.steps import STEP_COST, finish
from raftkv.state.store import MemoryStore
from raftkv.state.transactions import txn
from raftkv.state.writing import unfinished
from tests.unit.state.driver import AsUser, Driver, K, SessionCall, answer, filled, group, op
from tests.unit.state.ops import Chooser, Ops

ALL = {"key": b"\0", "range_end": b"\0"}


def content(store) -> list[tuple[bytes, bytes]]:
    return list(store.iterate(b"", None))


def in_session(session: int, seq: int, request) -> SessionCall:
    """Return the request as call `seq` of a session, acknowledging all earlier calls."""
    kind = CommandKind.TXN if isinstance(request, TxnRequest) else CommandKind.DELETE_RANGE
    return SessionCall(session, seq, kind, request.SerializeToString(), seq)


def apply_in_steps(machine: StateMachine, entries, at_pause) -> list:
    """Apply entries with a pause after every step, call `at_pause` in each pause, and return the responses."""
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
    """Three machines apply the same random entries, and end each entry with the same store.

    `whole` applies an entry at once, `stepped` pauses and spills after every change, and `bystander` answers no client.
    In each pause, readers and a restarted copy see the state from before the entry.
    """
    whole = Driver()
    stepped = StateMachine(MemoryStore())
    bystander = StateMachine(MemoryStore())
    stepped.step_cost = stepped.spill_changes = 1
    bystander.answers_for = (2, 2)
    ops = Ops(Chooser(seed))
    spilled_pauses = 0
    for index in range(1, 40):
        ops.revision, ops.compact_revision = whole.machine.revision, whole.machine.compact_revision
        requests = [ops.any_request(1, list(whole.machine.sessions)) for _ in range(4)]
        requests = [request for request in requests if not isinstance(request, RangeRequest)]
        if index == 5 and seed % 2:
            requests.append(QuotaSetRequest(prefix=b"a", max_keys=3))
        before = content(stepped.store)
        visible = stepped.range(RangeRequest(**ALL))

        def check_pause(before=before, visible=visible) -> None:
            nonlocal spilled_pauses
            assert stepped.range(RangeRequest(**ALL)) == visible
            assert content(stepped.view()) == before
            spilled_pauses += content(stepped.store) != before
            after_crash = StateMachine(stepped.store.copy())
            # Undoing the very first entry leaves a header in a store that was empty.
            assert content(after_crash.store) == before or after_crash.applied_index == 0

        expected = whole.apply(*requests)
        with monkeypatch.context() as patch:
            # The first result uses up the batch's room, so the others become lazy responses.
            if index % 2:
                patch.setattr(result_memory, "RESULT_BYTES_MAX", 1)
            assert apply_in_steps(stepped, whole.entries[-1:], check_pause) == expected
        bystander.apply_many(whole.entries[-1:])
        assert content(stepped.store) == content(bystander.store) == content(whole.store)
    assert spilled_pauses > 20


@pytest.mark.slow
def test_large_results_hash_as_in_the_released_versions() -> None:
    """The rolling hash covers the stored answers of sessions, so large answers must be built exactly as before."""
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
    """Between two pauses, fewer than 5,000 of the 20,000 keys are read or deleted. No write holds all of them."""
    kv = filled(20_000, lease=7)
    reads_at_pauses = [0]
    keys_at_pauses = [20_000]

    def note_progress() -> None:
        reads_at_pauses.append(kv.store.reads)
        keys_at_pauses.append(kv.machine.index.keys_in_memory)

    request = LeaseRevokeRequest(ID=7) if by_lease else DeleteRangeRequest(**K)
    revision = kv.machine.revision
    apply_in_steps(kv.machine, [(1000, 1, [group(request)])], note_progress)
    assert keys_at_pauses[-1] == 0
    assert max(before - after for before, after in pairwise(keys_at_pauses)) < 5000
    assert max(after - before for before, after in pairwise(reads_at_pauses)) < 5000
    assert kv.store.largest_write < 20_000
    assert kv.machine.revision == revision + 1
    assert kv.range(**K).count == 0


@pytest.mark.slow
def test_older_versions_cannot_open_a_store_with_a_part_of_a_command_and_undoing_it_can_be_interrupted(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A large delete stops after its first piece. A restart undoes that piece, even if the undoing crashes too."""
    kv = filled(5000, lease=7)
    before = content(kv.store)
    steps = kv.machine.apply_steps([(1000, 1, [group(DeleteRangeRequest(**K))])], None, lambda: True)
    while not kv.store.largest_write:
        next(steps)
    # The first byte of the header is the format. It is now above 4, the highest format that any version knows.
    assert kv.store.get(STATE_KEY)[0] > 4
    # The undoing takes several writes, and `interrupted` gets a copy of the store after each.
    monkeypatch.setattr(unfinished, "_WRITE_BYTES", 50_000)
    crashed = kv.store.copy()
    interrupted = []
    write = crashed.write
    crashed.write = lambda *batch: (write(*batch), interrupted.append(crashed.copy()))
    StateMachine(crashed)
    assert len(interrupted) > 3
    assert all(content(StateMachine(store).store) == before for store in interrupted)


def test_a_pause_shows_no_permission_that_came_after_the_keys() -> None:
    """An entry deletes keys and then adds a role. While readers still see the old keys, they must not see the role."""
    kv = filled(300)
    before = kv.machine.auth.revision
    entry = (
        1000,
        1,
        [group(DeleteRangeRequest(**K), AuthChange(role_add={"name": "r"}), TxnRequest(), PutRequest(key=b"a"))],
    )
    kv.machine.step_cost = 1
    seen = []
    apply_in_steps(kv.machine, [entry], lambda: seen.append((kv.machine.auth.revision, len(kv.machine.auth.roles))))
    assert set(seen) == {(before, 0)}
    assert list(kv.machine.auth.roles) == ["r"]


def test_only_the_node_that_answers_reads_for_a_response() -> None:
    """A transaction asks for 8 MiB 127 times. Applying it reads almost nothing, even on the node that answers."""
    kv = filled(8, bytes(1 << 20))
    request = TxnRequest(success=[op(PutRequest(key=b"flag")), *[op(RangeRequest(**K))] * 127])
    kv.machine.answers_for = (2, 2)
    kv.machine.apply(1000, 1, [group(request)])
    assert kv.store.reads < 3
    kv.machine.answers_for = (1, 1)
    [[lazy_response]] = kv.machine.apply(1001, 1, [group(request)])
    assert isinstance(lazy_response, LazyResponse)
    assert kv.store.reads < 30
    # The size is noticed only when the lazy response is encoded, here with a limit of 64 MiB.
    with pytest.raises(ranges.TooLarge):
        finish(Encoder(64 << 20, 1 << 20).encode(lazy_response.reader, lazy_response))


@pytest.mark.parametrize(("size", "is_lazy"), [(60_000, False), (70_000, True)])
def test_a_result_that_may_have_to_wait_for_its_client_is_a_lazy_response(size: int, is_lazy: bool) -> None:
    """A result above 64 KiB is lazy, both outside and inside a session. The client gets the whole value either way."""
    kv = filled(1, bytes(size))
    request = TxnRequest(success=[op(RangeRequest(**K))])
    [results] = kv.machine.apply(1000, 1, [group(request, in_session(kv.call(SessionOpen()).session, 1, request))])
    assert [isinstance(result, LazyResponse) for result in results] == [is_lazy] * 2
    assert [len(answer(result).responses[0].response_range.kvs[0].value) for result in results] == [size] * 2


def test_many_large_results_of_one_entry_do_not_stay_in_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    """Forty calls read 50,000 bytes each, and the batch's room of 930,000 bytes is used up by the 19th.

    The other 21 results are lazy. When all calls are retried in one entry, those 21 stored answers are withheld.
    """
    monkeypatch.setattr(result_memory, "RESULT_BYTES_MAX", 930_000)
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
    """An anonymous call's stored answer holds a key.

    A user without rights retries the call, and the answer is withheld.
    """
    kv = filled(1)
    call = in_session(kv.call(SessionOpen()).session, 1, DeleteRangeRequest(**K, prev_kv=True))
    assert kv.call(call).prev_kvs
    kv.apply(
        *(AuthChange(user_add={"name": name}) for name in ("root", "shop")),
        AuthChange(user_grant_role={"user": "root", "role": "root"}),
        AuthChange(enable=auth_pb2.AuthEnableRequest()),
    )
    # `WITHOUT_LOGIN` marks the identity of a client certificate, which never becomes outdated.
    as_shop = AsUser(IDENTITY.pack(kv.machine.auth.users["shop"].id, WITHOUT_LOGIN), call)
    assert kv.apply(as_shop, as_shop) == [Withheld(kv.machine.revision, is_forbidden=True)] * 2
    kv.machine = StateMachine(kv.store)
    assert kv.apply(as_shop) == [Withheld(kv.machine.revision, is_forbidden=True)]


def test_range_compares_pause() -> None:
    kv = filled(500)
    pauses = []
    exists = Compare(**K, target="VERSION", result="GREATER", version=0)
    apply_in_steps(
        kv.machine, [(1000, 1, [group(TxnRequest(compare=[exists] * 20))])], lambda: pauses.append(kv.store.reads)
    )
    # The 20 compares visit 500 keys each, and there is a pause for at least every 300 keys.
    assert len(pauses) > 20 * 500 / 300


@pytest.mark.slow
@pytest.mark.parametrize("is_past", [False, True])
def test_a_list_in_pages_reads_each_key_a_few_times(is_past: bool) -> None:
    """A list of 5,000 keys takes 50 pages, at the current or at a fixed revision, while another key changes."""
    kv = filled(5000)
    kv.apply(*(PutRequest(key=b"k/%06d" % n) for n in range(5000)))  # so that every key has a history
    revision = kv.machine.revision * is_past
    kv.store.reads = 0
    start = b"k/"
    for listed in range(0, 5000, 100):
        kv.put(b"other")
        page = kv.range(start, b"k0", limit=100, revision=revision)
        assert page.count == 5000 - listed
        assert page.more == (listed < 4900)
        start = page.kvs[-1].key + b"\0"
    # Counting the remaining keys anew for each page would read each key 25 times on average.
    assert kv.store.reads < 8 * 5000


@pytest.mark.slow
@pytest.mark.parametrize("changes", [0, 3, 200], ids=["none", "few", "more than a page"])
def test_pages_from_several_nodes_are_counted_at_their_revision(changes: int) -> None:
    """The pages of a list at a fixed revision stay right, although `changes` random writes come before each page.

    Each `Pasts` is one node's cache of earlier reads of that revision. The pages use three of them in turn.
    """
    chance = random.Random(changes)
    kv = filled(2000)
    revision = kv.machine.revision
    pasts = [Pasts(1 << 20) for _ in range(3)]
    start = b"k/"
    for number in range(20):
        for _ in range(changes):
            key = chance.choice([b"j/%06d", b"k/%06d", b"k/%06d/a", b"l/%06d"]) % chance.randrange(2000)
            put = PutRequest(key=key)
            delete = DeleteRangeRequest(key=key)
            kv.apply(*chance.choice([[put], [delete], [delete, put], [put, delete]]))
        if number == 10:
            kv.compact(revision)
            kv.sweep()
        reader = kv.machine.reader(kv.machine.view())
        reader.index.pasts = pasts[number % 3]
        page = ranges.read_range(reader, RangeRequest(key=start, range_end=b"k0", limit=100, revision=revision))
        assert page.count == 2000 - 100 * number
        assert page.kvs[0].key == b"k/%06d" % (100 * number)
        start = page.kvs[-1].key + b"\0"


@pytest.mark.parametrize("keys_only", [False, True])
def test_keys_are_encoded_as_protobuf_encodes_them(keys_only: bool) -> None:
    """The hand-written encoder gives protobuf's bytes for negative leases and for lengths at the limits of varints."""
    kv = Driver()
    leases = (0, 1, -1, (1 << 63) - 1, -(1 << 63))
    kv.apply(*(LeaseGrantRequest(ID=lease, TTL=60) for lease in leases[1:]))
    # A version of 130 needs a varint of two bytes.
    kv.apply(*[PutRequest(key=b"k/often")] * 130)
    for number, size in enumerate((0, 1, 127, 128, 16_383, 16_384, PART_BYTES, 5)):
        kv.apply(PutRequest(key=b"k/%d" % number + bytes(size % 200), value=bytes(size), lease=leases[number % 5]))
    request = RangeRequest(**K, keys_only=keys_only)
    reader = kv.machine.reader()
    parts = finish(Encoder(1 << 30, 1 << 30).encode(reader, LazyResponse(RangeResponse(), [Read(request, reader.now)])))
    found = kv.machine.range(request).kvs
    assert {each.lease for each in found} == set(leases)
    assert b"".join(parts[1:]) == RangeResponse(kvs=found).SerializeToString()
    # The first part holds the header. With values, the one of `PART_BYTES` ends a part, and a third part follows.
    assert len(parts) == (2 if keys_only else 3)


@pytest.mark.parametrize("sort", [{}, {"sort_target": "CREATE", "sort_order": "ASCEND"}])
def test_the_head_of_a_long_line_costs_as_much_as_that_of_a_short_one(sort: dict[str, str]) -> None:
    """Taking the first key of a queue 50 times reads the same number of entries for 500 keys as for 10,000."""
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
    """The keys differ only after 200 bytes and the values only after 100, which a sort by a prefix would miss."""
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
    """`rehearse` estimates the cost of a transaction's ranges, in units of about one key. The range is empty now.

    Ten reads still cost 1,000 keys each, if they read the past or follow the transaction's own 1,000 puts.
    """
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
    kv = filled(1)
    pauses = []
    apply_in_steps(
        kv.machine, [(1000, 1, [group(TxnRequest(success=[op(operation)] * 2000))])], lambda: pauses.append(1)
    )
    assert len(pauses) > 10


def test_results_outside_of_sessions_are_complete_while_the_batch_has_room(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each result has 10,000 bytes, so the third uses up the room of 25,000 bytes, and the last two are lazy."""
    monkeypatch.setattr(result_memory, "RESULT_BYTES_MAX", 25_000)
    kv = Driver()
    kv.put(b"k", bytes(10_000))
    read = TxnRequest(success=[op(RangeRequest(key=b"k")), op(PutRequest(key=b"other"))])
    (results,) = kv.machine.apply(kv.machine.applied_index + 1, 1, [group(*[read] * 5)])
    assert [isinstance(result, LazyResponse) for result in results] == [False] * 3 + [True] * 2


def test_revoking_a_lease_does_not_call_the_store_for_each_of_its_keys() -> None:
    kv = filled(2_000, lease=7)
    with (
        patch.object(kv.store, "get", wraps=kv.store.get) as get,
        patch.object(kv.store, "iterate", wraps=kv.store.iterate) as iterate,
    ):
        kv.call(LeaseRevokeRequest(ID=7))
    assert get.call_count + iterate.call_count < 100
    assert kv.range(**K).count == 0


def test_the_size_of_the_pieces_can_be_lowered_so_that_the_simulator_meets_them() -> None:
    """With `spill_changes` at 1, an entry of 100 small transactions is written in many small pieces."""
    kv = filled(0)
    kv.machine.spill_changes = 1
    kv.apply(*(TxnRequest(success=[op(PutRequest(key=b"%d" % number))]) for number in range(100)))
    assert kv.store.largest_write < 20


def test_the_scattered_keys_of_a_lease_are_looked_up_without_reading_those_between_them() -> None:
    """Every 20th key belongs to the lease. Revoking it reads only a few entries for each of its own 128 keys."""
    kv = filled(STEP_COST * 20)
    kv.apply(*(PutRequest(key=b"k/%06d" % (20 * number), lease=7) for number in range(STEP_COST)))
    kv.store.reads = 0
    kv.call(LeaseRevokeRequest(ID=7))
    assert kv.store.reads < 5 * STEP_COST
    assert kv.range(**K).count == 19 * STEP_COST
