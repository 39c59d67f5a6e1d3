"""The state machine on real LevelDB holds the same data as one in memory, while LevelDB compacts all the time.

Keys are long, and buffers and tables are as small as LevelDB allows, so that a few hundred keys fill several tables. A
`Driver` wraps a real state machine and its store. The comparisons raise `Differs`.

The fault that these tests look for is a *split key*, whose versions lie in two neighbouring tables of one level.
LevelDB makes split keys while one of its snapshots is open, and may later bring back such a key after its deletion.
"""

from __future__ import annotations

from contextlib import closing
from dataclasses import replace
from pathlib import Path
from random import Random

import pytest

from raftkv._pb.kv_pb2 import CompactionRequest, DeleteRangeRequest, PutRequest, RangeRequest
from raftkv._pb.lease_pb2 import LeaseGrantRequest, LeaseRevokeRequest
from raftkv.state.layout.keys import LIVE_KEY_PREFIX, prefix_end
from raftkv.state.reading.mvcc import Reader
from raftkv.state.reading.ranges import read_range
from raftkv.state.store import KeyValueView
from raftkv.storage import state_store
from raftkv.storage.leveldb.engine import AFTER_EVERY_KEY
from raftkv.storage.leveldb.files import read_manifest
from raftkv.storage.leveldb.split_keys import split_keys
from raftkv.storage.state_store import STATE_OPTIONS, StateStore
from tests.unit.state.driver import Driver, group
from tests.unit.storage.old_releases import StateWithSnapshots

OPTIONS = replace(STATE_OPTIONS, write_buffer_bytes=64 << 10, table_bytes=1 << 20, block_bytes=1024)
DIRECTORIES = 6
KEYS_PER_DIRECTORY = 40
VIEWS_MAX = 3
STEPS = 120
LEASES = (1, 2)


class Differs(AssertionError):
    """LevelDB has given a wrong result."""


class Run:
    """One seeded history, applied to a state on LevelDB and to one in memory. Only the timing of compactions varies."""

    def __init__(self, path: Path, seed: int, store_class: type[StateStore] = StateStore) -> None:
        self.path = path
        self.rng = Random(seed)
        self.store_class = store_class
        self.keys = [
            [(b"%d/%02d" % (directory, n)).ljust(self.rng.randint(8000, 16_000)) for n in range(KEYS_PER_DIRECTORY)]
            for directory in range(DIRECTORIES)
        ]
        self.model = Driver()
        self.list_rng = Random(seed)
        self.views: list[tuple[KeyValueView, KeyValueView, Reader, Reader]] = []
        self.open()

    def open(self) -> None:
        self.state = self.store_class.open(self.path, create=True, options=OPTIONS)
        self.real = Driver(self.state, index_bytes_max=1 << 20)  # for a third of the keys
        self.real.machine.spill_changes = self.model.machine.spill_changes = self.real.machine.step_cost = 8

    def close(self) -> None:
        while self.views:
            self.views.pop()[0].close()
        self.state.close()

    def play(self, steps: int = STEPS) -> None:
        """Take random steps with these weights. Compare the live keys after each step, and all entries at the end."""
        weights = {
            self.put_some: 8,
            self.put_many: 5,
            self.delete_some: 4,
            self.delete_many: 4,
            self.revoke: 1,
            self.compact_history: 4,
            self.open_view: 4,
            self.close_view: 3,
            self.compact_range: 4,
            self.defragment: 1,
            self.restart: 1,
            self.crash_in_a_large_command: 0.5,
        }
        for step in self.rng.choices(list(weights), list(weights.values()), k=steps):
            step()
            self.compare(self.state, self.model.store, LIVE_KEY_PREFIX, prefix_end(LIVE_KEY_PREFIX))
            self.compare_lists(self.real.machine.reader(), self.model.machine.reader())
            self.real.machine.load_index()
        self.state.compact()
        self.compare(self.state, self.model.store, b"", None)

    def compare(self, real, model, start: bytes, stop: bytes | None) -> None:
        """Compare a scan of [start, stop) and five lookups between two stores or views."""
        reverse = self.rng.random() < 0.3
        found, expected = (list(each.iterate(start, stop, reverse=reverse)) for each in (real, model))
        if found != expected:
            extra, lost = (sorted(key[:8] for key, _ in {*a} - {*b}) for a, b in ((found, expected), (expected, found)))
            raise Differs(f"records that should not exist: {extra}; lost: {lost}")
        for key in self.rng.sample(self.rng.choice(self.keys), 5):
            if real.get(LIVE_KEY_PREFIX + key) != model.get(LIVE_KEY_PREFIX + key):
                raise Differs(f"the lookup of {key[:8]!r}")

    def compare_lists(self, real: Reader, model: Reader) -> None:
        """Compare a list that the real state serves from its index with the same list from the model's store."""
        prefix = b"%d/" % self.list_rng.randrange(DIRECTORIES)
        revision = max(model.revision - self.list_rng.choice((0, 0, 3, 50)), model.compact_revision, 1)
        request = RangeRequest(key=prefix, range_end=prefix_end(prefix), revision=revision, limit=9)
        if read_range(real, request) != read_range(model.without_index(), request):
            raise Differs(f"the list of {prefix!r} at revision {revision}")

    def apply(self, *requests: object) -> None:
        """Apply one entry. Whenever it pauses, readers must see nothing of it."""
        entry = (self.model.machine.applied_index + 1, 1, [group(*requests)])
        for _ in self.real.machine.apply_steps([entry], None, lambda: True):
            directory = LIVE_KEY_PREFIX + b"%d/" % self.rng.randrange(DIRECTORIES)
            self.compare(self.real.machine.visible, self.model.store, directory, prefix_end(directory))
            self.compare_lists(self.real.machine.reader(), self.model.machine.reader())
        self.model.machine.apply(*entry)

    def some_keys(self, count: int) -> list[bytes]:
        return self.rng.sample(self.rng.choice(self.keys), count)

    def put_some(self) -> None:
        lease = self.rng.choice((0, 0, *LEASES))
        grant = [LeaseGrantRequest(ID=lease, TTL=60)] if lease else []
        self.apply(
            *grant, *(PutRequest(key=key, value=self.rng.randbytes(9), lease=lease) for key in self.some_keys(3))
        )

    def put_many(self) -> None:
        self.apply(*(PutRequest(key=key, value=self.rng.randbytes(9)) for key in self.some_keys(KEYS_PER_DIRECTORY)))

    def delete_some(self) -> None:
        self.apply(*(DeleteRangeRequest(key=key) for key in self.some_keys(3)))

    def delete_many(self) -> None:
        prefix = b"%d/" % self.rng.randrange(DIRECTORIES)
        self.apply(DeleteRangeRequest(key=prefix, range_end=prefix_end(prefix), prev_kv=self.rng.random() < 0.3))

    def revoke(self) -> None:
        self.apply(LeaseRevokeRequest(ID=self.rng.choice(LEASES)))

    def compact_history(self) -> None:
        self.apply(CompactionRequest(revision=max(1, self.model.machine.revision - self.rng.randrange(10))))
        self.real.sweep(20)
        self.model.sweep(20)

    def open_view(self) -> None:
        if len(self.views) < VIEWS_MAX:
            real, model = self.real.machine.view(), self.model.machine.view()
            self.views.append((real, model, self.real.machine.reader(real), self.model.machine.reader(model)))

    def close_view(self) -> None:
        if self.views:
            real, model, *readers = self.views.pop(self.rng.randrange(len(self.views)))
            try:
                self.compare(real, model, b"", None)
                self.compare_lists(*readers)
            finally:
                real.close()

    def compact_range(self) -> None:
        """Make LevelDB compact some live keys, as it does by itself, but at a moment that the seed decides."""
        self.state.compact_prefixes([LIVE_KEY_PREFIX + self.rng.choice([b"", *(key[:2] for key in self.some_keys(1))])])

    def defragment(self) -> None:
        start = b""
        while start != AFTER_EVERY_KEY:
            stop, _ = self.state.next_part(start, 3 << 20)
            self.state.compact(start, stop)
            start = stop

    def restart(self) -> None:
        self.close()
        self.open()
        self.compare(self.state, self.model.store, b"", None)

    def crash_in_a_large_command(self) -> None:
        """Restart after a delete of all keys has written its first piece. The restart must undo that piece."""
        entry = (self.model.machine.applied_index + 1, 1, [group(DeleteRangeRequest(key=b"\0", range_end=b"\0"))])
        steps = self.real.machine.apply_steps([entry], None, lambda: self.real.machine.visible is not self.state)
        # With too few keys for several pieces, the delete finishes without a pause, so the model needs it too.
        if next(steps, "finished") == "finished":
            self.model.machine.apply(*entry)
        steps.close()
        self.restart()


@pytest.mark.slow
@pytest.mark.parametrize("seed", [7, *(pytest.param(seed, marks=pytest.mark.full) for seed in range(7))])
def test_leveldb_holds_what_memory_holds(tmp_path: Path, seed: int) -> None:
    with closing(Run(tmp_path, seed)) as run:
        run.play()
    assert not split_keys(read_manifest(tmp_path))


@pytest.mark.full
@pytest.mark.timeout(600)
def test_the_model_finds_keys_that_leveldb_snapshots_bring_back(tmp_path: Path, monkeypatch) -> None:
    """The comparison finds the fault of raftkv 0.5.0, in more than half of all seeds.

    As in that version, each view holds a LevelDB snapshot (`StateWithSnapshots`), and a start repairs no split keys.
    """
    monkeypatch.setattr(state_store, "protect_split_keys", lambda _: 0)

    def play_seeds() -> None:
        for seed in range(7, 37):
            with closing(Run(tmp_path / str(seed), seed, StateWithSnapshots)) as run:
                run.play()

    with pytest.raises(Differs):
        play_seeds()
