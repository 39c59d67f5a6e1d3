"""The in-memory index of live keys gives the same answers as the store at any size, and saves reads of the store.

The index is a sorted list of *pieces*. A `Page` holds up to 256 keys with their metadata. Beyond the index's limit on
memory, unused pages shrink to a `Summary`, which holds only a count and a short fingerprint of each key. A *load* reads
a summary's keys back into pages. A quarter of the limit caches the encoded values of listed keys. To read a past
revision, a reader scans the records of all later changes and the history of the range in turns, and caches the result
of the way that ends first in `index.pasts`. The *scrub* is a background check of the whole state.

A `Driver` applies requests to a real state machine in memory. `filled(n)` returns one with the keys `k/000000` and so
on, which `K` covers, and with lease 7. Its store is a `CountingStore`, whose `reads` counts the entries read.
"""

from __future__ import annotations

import tracemalloc
from itertools import islice
from random import Random
from unittest.mock import Mock

import pytest

from raftkv._pb.kv_pb2 import Compare, DeleteRangeRequest, PutRequest, RangeRequest, RangeResponse, TxnRequest
from raftkv.common.unreadable import Unreadable
from raftkv.replica.scrub import ScrubPass
from raftkv.state.index import live_index
from raftkv.state.index.pages import Page, Summary
from raftkv.state.index.past import KEPT_MAX, Pasts
from raftkv.state.machine import StateMachine
from raftkv.state.reading.mvcc import Reader
from raftkv.state.reading.ranges import read_range
from raftkv.state.responses import Encoder
from raftkv.state.results import LazyResponse, Read
from raftkv.state.steps import finish
from raftkv.state.store import MemoryStore
from raftkv.state.transactions.txn import rehearse
from tests.unit.state.driver import CountingStore, Driver, K, answer, filled, group, op

MIB = 1 << 20


def listed(reader: Reader, request: RangeRequest) -> RangeResponse:
    """Serve a range as a node does."""
    response = RangeResponse(header={"revision": reader.revision})
    read = Read(request, reader.cutoff(reader.check_revision(request.revision)))
    return RangeResponse.FromString(
        b"".join(finish(Encoder(1 << 30, 1 << 30).encode(reader, LazyResponse(response, [read]))))
    )


def scrubbed(machine: StateMachine) -> str:
    """Run a whole scrub, and return the problem that it found, or ""."""
    scrub_pass = ScrubPass(machine, 0)
    while scrub_pass.step():
        pass
    return scrub_pass.problem


def put_all(kv: Driver, keys, value: bytes = b"v") -> None:
    kv.apply(*(PutRequest(key=key, value=value) for key in keys))


def reads_of(kv: Driver, action) -> int:
    """Call `action`, and return the number of entries that it read from the store."""
    kv.store.reads = 0
    action()
    return kv.store.reads


class History:
    """Applies the same random commands to a `real` state with an index and to a `model`, whose reads use no index."""

    def __init__(self, seed: int) -> None:
        self.rng = rng = Random(seed)
        self.bytes_max = rng.choice((0, 6000, 20_000, 40_000, MIB))
        self.real = Driver(index_bytes_max=self.bytes_max)
        self.model = Driver(index_bytes_max=0)
        self.old_readers: list[tuple[Reader, Reader]] = []
        self.load = None
        self.page: RangeRequest | None = None

    def key(self) -> bytes:
        return b"%d/%d" % (self.rng.randrange(4), self.rng.randrange(60))

    def span(self) -> dict[str, bytes]:
        low, high = sorted((self.key(), self.key()))
        start, stop = self.rng.choice(((low, high), (high, low), (low, b"\0"), (low[:2], low[:1] + b"0")))
        return {"key": start, "range_end": stop}

    def request(self) -> RangeRequest:
        rng = self.rng
        machine = self.model.machine
        past = rng.randint(max(machine.compact_revision, 1), machine.revision)
        order = rng.choice(("ASCEND", "DESCEND"))
        return RangeRequest(
            **self.span(),
            limit=rng.choice((0, 1, 3, 20)),
            revision=rng.choice((0, 0, 0, past, max(past, machine.revision - 2))),
            **rng.choice(({}, {}, {"count_only": True}, {"keys_only": True})),
            **rng.choice(({}, {"sort_order": order}, {"sort_order": order, "sort_target": "CREATE"})),
            **rng.choice(({}, {}, {"max_create_revision": past}, {"min_create_revision": past})),
        )

    def command(self):
        rng = self.rng
        puts = [op(PutRequest(key=key, value=b"t")) for key in sorted({self.key() for _ in range(rng.randrange(25))})]
        is_empty = Compare(**self.span(), target="CREATE", result="EQUAL", create_revision=0)
        commands = {
            PutRequest: (20, {"key": self.key(), "value": rng.randbytes(3)}),
            DeleteRangeRequest: (8, self.span() if rng.random() < 0.15 else {"key": self.key()}),
            TxnRequest: (5, {"compare": [is_empty], "success": puts[:1], "failure": [*puts, op(self.request())]}),
        }
        (kind,) = rng.choices(list(commands), [weight for weight, _ in commands.values()])
        return kind(**commands[kind][1])

    def compare(self, real: Reader, model: Reader) -> None:
        """Check that both readers agree on a random range and on a random key."""
        request, key = self.request(), self.key()
        if request.revision and not model.compact_revision <= request.revision <= model.revision:
            request.revision = model.revision - 1 if model.revision - 1 > model.compact_revision else 0
        assert listed(real, request) == read_range(model.without_index(), request), request
        assert real.live(key) == model.without_index().live(key)

    def next_page(self) -> None:
        """Compare the next page of a list of all keys, which stays at the revision of its first page."""
        page = self.page
        reader = self.model.machine.reader().without_index()
        if page is None or page.revision < reader.compact_revision:
            page = self.page = RangeRequest(key=b"0", range_end=b"\0", limit=7, revision=reader.revision)
        response = listed(self.real.machine.reader(), page)
        assert response == read_range(reader, page)
        self.page = page if response.more else None
        if response.more:
            page.key = response.kvs[-1].key + b"\0"

    def keep_readers(self) -> None:
        """Freeze a view of both states. The last three pairs of views are compared again after later steps."""
        machines = self.real.machine, self.model.machine
        self.old_readers = [*self.old_readers[-2:], tuple(each.reader(each.view()) for each in machines)]

    def finish_load(self) -> None:
        """Perhaps add the keys of the pending load to the index, which may have changed since they were read."""
        if self.load is not None and self.rng.random() < 0.4:
            self.real.machine.index.finish_load(self.load)
            self.load = None

    def step(self) -> None:
        """Apply one random entry, compare the states at each pause and afterwards, and perhaps compact or restart."""
        rng = self.rng
        real = self.real.machine
        model = self.model.machine
        real.step_cost = rng.choice((1, 128))
        real.spill_changes = rng.choice((3, 1000))
        entry = (model.applied_index + 1, 1, [group(*(self.command() for _ in range(rng.randint(1, 6))))])
        steps = real.apply_steps([entry], None, lambda: rng.random() < 0.1)
        try:
            while True:
                next(steps)
                self.compare(real.reader(), model.reader())
                self.finish_load()
                real.index.trim()
                if rng.random() < 0.2:
                    self.keep_readers()
        except StopIteration as stop:
            results = stop.value[0][0]
        assert list(map(answer, results)) == list(map(answer, model.apply(*entry)[0]))
        assert real.rolling_hash == model.rolling_hash
        # Even with a limit of 0, the index keeps a few summaries.
        assert real.index.size_bytes <= max(self.bytes_max, 1000)
        for readers in ((real.reader(), model.reader()), *self.old_readers):
            self.compare(*readers)
        self.next_page()
        self.finish_load()
        if self.load is None and (load := real.index.begin_load()):
            load.read(real.view())
            self.load = load
        if rng.random() < 0.1:
            self.keep_readers()
            assert not scrubbed(real)
        if rng.random() < 0.03:
            for each in (self.real, self.model):
                each.compact(max(1, model.revision - 10))
                each.sweep()
        if rng.random() < 0.02:
            self.real.machine = StateMachine(self.real.store, self.bytes_max)
            self.load = None


@pytest.mark.slow
@pytest.mark.parametrize("seed", [*range(15), *(pytest.param(n, marks=pytest.mark.full) for n in range(15, 200))])
def test_the_index_answers_as_the_store_does(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    history = History(seed)
    # Small pages and loads make a few hundred keys enough for splits, merges and partial loads.
    monkeypatch.setattr(live_index, "PAGE_KEYS_MAX", history.rng.choice((2, 8, 16, 64)))
    monkeypatch.setattr(live_index, "LOAD_KEYS_MAX", history.rng.choice((3, 4096)))
    for _ in range(80):
        history.step()


@pytest.mark.parametrize("in_thread", [False, True])
def test_a_list_reads_only_the_values_that_have_changed(in_thread: bool) -> None:
    """The first list reads 1,000 values and the second none. After 50 puts of one key, only that value is read."""
    kv = filled(1000)

    def list_all() -> None:
        assert len(listed(kv.machine.reader(kv.machine.view() if in_thread else None), RangeRequest(**K)).kvs) == 1000

    # The store stands in for its own views, so that their reads are counted too.
    kv.store.view = lambda: kv.store
    assert [reads_of(kv, list_all) for _ in range(2)] == [1000, 0]
    put_all(kv, [b"k/000007"] * 50)
    assert reads_of(kv, list_all) == 1


def test_locks_counts_and_the_ends_of_a_queue_need_no_store() -> None:
    kv = filled(3000)
    take = Compare(key=b"orders/1/pay/", range_end=b"orders/1/pay0", target="CREATE", result="EQUAL")

    def use() -> None:
        assert kv.txn([take], [PutRequest(key=b"orders/1/pay/7", lease=7)]).succeeded
        assert kv.range(**K, count_only=True).count == 3000
        for order, key in (("ASCEND", b"k/000000"), ("DESCEND", b"k/002999")):
            for target in ("KEY", "CREATE"):
                found = kv.range(**K, limit=1, keys_only=True, sort_order=order, sort_target=target)
                assert (found.kvs[0].key, found.count) == (key, 3000)

    assert reads_of(kv, use) == 0


@pytest.mark.parametrize("history", [0, 3000])
def test_later_pages_pay_for_what_has_changed_since_the_first(history: int) -> None:
    """Before each of six pages at a fixed revision, one key is created and one is deleted.

    The cost of a page does not depend on the `history` keys that came and went in the range before that revision.
    """
    kv = filled(600)
    put_all(kv, (b"k/%06d/lock" % number for number in range(history)))
    kv.apply(*(DeleteRangeRequest(key=b"k/%06d/lock" % number) for number in range(history)))
    revision = kv.machine.revision
    kv.store.reads = 0
    for first in range(0, 600, 100):
        kv.apply(PutRequest(key=b"k/%06d/new" % first), DeleteRangeRequest(key=b"k/%06d" % (first + 5)))
        page = kv.range(b"k/%06d" % first, b"k0", limit=100, revision=revision, keys_only=True)
        assert [each.key for each in page.kvs] == [b"k/%06d" % number for number in range(first, first + 100)]
        assert page.count == 600 - first
    # Each page reads the records of the two new changes, and one history entry.
    assert kv.store.reads == 6 * 3


def test_a_quiet_range_at_an_old_revision_does_not_pay_for_all_later_changes() -> None:
    kv = filled(10)
    revision = kv.machine.revision
    put_all(kv, [b"other"] * 5000)
    # Only the ten values are read, and none of the 5,000 later changes.
    assert reads_of(kv, lambda: kv.range(**K, revision=revision)) == 10


def test_a_list_at_an_old_revision_reads_its_history_once() -> None:
    """Each of the 1,000 keys has one history entry, which is cheaper to read than the 3,000 later records."""
    kv = filled(1000)
    revision = kv.machine.revision
    put_all(kv, [*(b"k/%06d" % number for number in range(1000)), *[b"other"] * 2000])
    assert reads_of(kv, lambda: kv.range(**K, revision=revision, keys_only=True)) == 1000


@pytest.mark.parametrize("count_only", [False, True])
def test_the_records_take_over_in_the_middle_of_the_history(count_only: bool) -> None:
    """The range has 2,000 history entries from before the revision, but only 234 changes follow that revision.

    The scan of the records therefore ends first, and the reader abandons the history. The result is still right.
    """
    kv = filled(100)
    put_all(kv, gone := [b"k/%06d/%d" % (number % 100, number) for number in range(2000)])
    kv.apply(*(DeleteRangeRequest(key=key) for key in gone))
    request = RangeRequest(**K, revision=kv.machine.revision, count_only=count_only)
    put_all(kv, (b"k/%06d" % number for number in range(200)))
    kv.apply(*(DeleteRangeRequest(key=b"k/%06d" % number) for number in range(0, 100, 3)))
    assert reads_of(kv, lambda: kv.call(request)) < 1500
    # The cache is emptied, so that the compared read switches to the records in the same way.
    kv.machine.index.pasts = Pasts(MIB)
    assert kv.call(request) == read_range(kv.machine.reader().without_index(), request)


def test_small_reads_of_the_past_do_not_displace_a_list() -> None:
    """The cache holds `KEPT_MAX` results. Twice as many reads of single keys leave the result of a long list in it."""
    kv = filled(1000)
    page = RangeRequest(**K, limit=10, revision=kv.machine.revision, keys_only=True)
    put_all(kv, [b"other"] * 300)
    kv.call(page)
    for number in range(2 * KEPT_MAX):
        kv.range(b"k/%06d" % number, b"k/%06d" % (number + 1), revision=page.revision)
    assert reads_of(kv, lambda: kv.call(page)) == 0


def test_beyond_the_limit_new_keys_need_no_lookup_and_busy_ranges_return() -> None:
    """An index of 1 MiB holds only about a quarter of 20,000 keys in pages."""
    kv = Driver(CountingStore(), MIB)
    for first in range(0, 20_000, 1000):
        put_all(kv, (b"k/%06d" % number for number in range(first, first + 1000)))
    index = kv.machine.index
    assert index.size_bytes <= MIB
    assert 3000 < index.keys_in_memory < 7000
    # The fingerprints show that 1,000 new keys do not exist, apart from a few chance matches.
    assert reads_of(kv, lambda: put_all(kv, (b"k/%06d/new" % number for number in range(0, 20_000, 20)))) < 30
    # A count adds up the counts of the pieces, and reads only the pieces at its ends.
    assert reads_of(kv, lambda: kv.range(**K, count_only=True)) < 300
    assert len(kv.range(**K, keys_only=True).kvs) == 21_000
    assert not index.wants_load, "one pass over all keys must not displace the others"
    # A summary that is read again and again is loaded into memory.
    cold = next(piece.first for piece in index._pieces[1:] if isinstance(piece, Summary))
    reads = []
    for _ in range(6):
        reads.append(reads_of(kv, lambda: kv.range(cold, cold + b"0", keys_only=True)))
        kv.machine.load_index()
    assert reads[0] > 0
    assert reads[-1] == 0


def test_a_start_reads_few_keys_and_loads_read_the_rest(monkeypatch: pytest.MonkeyPatch) -> None:
    """A new state machine runs five loads, here of 100 keys each. Further loads read the rest of the 2,000 keys."""
    monkeypatch.setattr(live_index, "LOAD_KEYS_MAX", 100)
    store = filled(2000).store
    machine = StateMachine(store)
    assert machine.index.keys_in_memory == 500
    assert store.reads < 600
    machine.load_index(100)
    assert machine.index.keys_in_memory == 2000
    assert machine.index.wants_load is False


@pytest.mark.slow
@pytest.mark.parametrize("key_bytes", [10, 3000, 200_000])
def test_the_limit_is_that_of_the_real_memory(key_bytes: int) -> None:
    """With several MiB of keys, deleting the index frees no more memory than the index claimed to use."""
    kv = Driver(index_bytes_max=MIB)
    count = 6 * MIB // (key_bytes + 400)
    keys = [(b"%d" % number).rjust(key_bytes, b"k") for number in range(count)]
    tracemalloc.start()
    try:
        for first in range(0, count, 500):
            put_all(kv, keys[first : first + 500], bytes(100))
        listed(kv.machine.reader(), RangeRequest(key=b"k", range_end=b"l", limit=3000))
        kv.machine.index.trim()
        before = tracemalloc.get_traced_memory()[0]
        claimed = kv.machine.index.size_bytes
        del kv.machine.index
        freed = before - tracemalloc.get_traced_memory()[0]
    finally:
        tracemalloc.stop()
    assert 0 < freed <= claimed <= MIB


def test_the_pages_of_deleted_keys_go() -> None:
    """After all but two of 5,000 keys are deleted, the index is as small as one nearly empty page."""
    kv = filled(5000)
    kv.delete(b"k/000002", b"k0")
    assert kv.machine.index.size_bytes < 1500


def test_a_repeated_list_that_is_too_long_keeps_some_hits() -> None:
    """The cache of values holds only about half of the list. A cache that evicted the oldest value would never hit."""
    kv = Driver(CountingStore(), MIB)
    put_all(kv, (b"k/%03d" % number for number in range(400)), bytes(1000))
    reads = [reads_of(kv, lambda: listed(kv.machine.reader(), RangeRequest(**K))) for _ in range(3)]
    assert reads[0] == 400
    assert 0 < reads[2] < 200


@pytest.mark.parametrize("fault", ["metadata", "lost key", "count", "fingerprint", "encoded key"])
def test_the_scrub_finds_a_wrong_index(fault: str) -> None:
    # The limit is so small that the index has both pages and summaries. The list fills the cache of values.
    kv = Driver(index_bytes_max=100_000)
    put_all(kv, (b"k/%04d" % number for number in range(1000)))
    listed(kv.machine.reader(), RangeRequest(**K, limit=5))
    index = kv.machine.index
    page, summary = (next(piece for piece in index._pieces if isinstance(piece, kind)) for kind in (Page, Summary))
    assert not scrubbed(kv.machine)
    if fault == "metadata":
        page.metas[3] = page.metas[4]
    elif fault == "lost key":
        page.remove(page.count - 1)
    elif fault == "count":
        summary.count += 1
    elif fault == "fingerprint":
        summary.fingerprints = chr(ord(summary.fingerprints[0]) ^ 1) + summary.fingerprints[1:]
    else:
        index.encoded.by_meta[next(iter(index.encoded.by_meta))] += b"x"
    assert scrubbed(kv.machine) == "the index in memory differs from the stored keys"


def test_the_scrub_reports_an_unreadable_state_without_its_keys(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftkv.replica.scrub.digest_steps", Mock(side_effect=Unreadable("a secret key")))
    assert scrubbed(Driver().machine) == "a part of the state cannot be read"


def test_a_delete_ends_although_its_first_steps_find_no_key() -> None:
    """A range delete passes 400 empty summaries before its only key. It must not start over for ever."""
    kv = filled(1)
    index = kv.machine.index
    firsts = [b"", *(b"a/%03d" % number for number in range(400))]
    index._replace(0, 1, [*(Summary(first, 0, "", None) for first in firsts), Summary(b"k/", 1, None, None)])
    entry = (kv.machine.applied_index + 1, 1, [group(DeleteRangeRequest(key=b"a", range_end=b"z"))])
    steps = kv.machine.apply_steps([entry], None, lambda: True)
    pauses = list(islice(steps, 1000))
    assert len(pauses) < 1000
    assert kv.values() == {}


def test_beyond_the_limit_deleted_keys_leave_no_pieces() -> None:
    """The keys under `e/` are deleted in 20 parts while new keys fill the index. Few pieces still cover `e/`."""
    kv = Driver(index_bytes_max=200_000)
    put_all(kv, (b"e/%04d" % number for number in range(2560)))
    for step, first in enumerate(Random(1).sample(range(0, 2560, 128), 20)):  # old keys expire while new ones arrive
        kv.delete(b"e/%04d" % first, b"e/%04d" % (first + 128))
        put_all(kv, (b"f/%02d/%03d" % (step, number) for number in range(500)))
    assert len(list(kv.machine.index.parts(b"e/", b"e0"))) < 6
    assert not scrubbed(kv.machine)


def test_a_full_page_is_split_in_halves() -> None:
    kv = Driver()
    put_all(kv, (b"%05d" % number for number in Random(1).sample(range(3000), 3000)))
    assert min(piece.count for piece in kv.machine.index._pieces) >= live_index.PAGE_KEYS_MAX // 2


def test_far_beyond_the_limit_no_summary_stands_for_most_keys() -> None:
    """With one byte of memory for each key, summaries must be merged, but none may cover 5% of the keys."""
    store = MemoryStore()
    # These raw entries are live keys (prefix `c`) with 36 bytes of metadata.
    store.write(((b"ck/%06d" % number, bytes(36)) for number in range(100_000)), ())
    machine = StateMachine(store, 100_000)
    machine.load_index(100)
    # A large summary would be slow, because each page of a list counts the rest of the summary in which it begins.
    assert max(piece.count for piece in machine.index._pieces) < 5000
    assert machine.index.size_bytes <= 100_000


def test_a_rehearsal_covers_reads_of_the_past_after_a_large_delete() -> None:
    """`rehearse` estimates the cost of a transaction before it is proposed, in units of about one key.

    The ten reads of the past are cheap now, but not after the transaction's own delete of 2,000 keys. The estimate must
    still be of the order of the real number of reads.
    """
    kv = filled(2000)
    put_all(kv, (b"gone/%04d" % number for number in range(2000)))
    kv.delete(b"gone/", b"gone0")
    revision = kv.put(b"other").header.revision
    reads = [RangeRequest(key=b"gone/", range_end=b"gone0%d" % number, revision=revision) for number in range(10)]
    request = TxnRequest(success=map(op, [DeleteRangeRequest(**K), *reads]))
    cost = sum(rehearse(kv.machine.reader(), request))
    assert reads_of(kv, lambda: kv.call(request)) < 2 * cost
