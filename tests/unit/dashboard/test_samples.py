"""The pages that the dashboard decodes from a node's samples equal the node's state.

A node's *sampler* follows the applied writes, and sends one page of keys, locks or leases as a series of updates, the
*samples*. `load_step` does a bounded part of its reading, and returns True when it is done. `sample` returns None if
nothing has changed. A sampler reads about `READ_BYTES_MAX`, 2 MiB, at a time.

`Driver` applies requests to a real state machine in memory, one log entry per call. A contender for a lock is a key
`<lock name>/<lease ID in hex>` that is attached to that lease.
"""

import asyncio
import gc
import random
import time
import weakref
from unittest.mock import Mock

import pytest

from raftkv._pb.kv_pb2 import DeleteRangeRequest, PutRequest
from raftkv._pb.lease_pb2 import LeaseGrantRequest, LeaseRevokeRequest
from raftkv._pb.samples_pb2 import SampleRequest
from raftkv.dashboard.keys import as_text, contender_row, key_row
from raftkv.dashboard.sampled_lists import SampleDecoder
from raftkv.server.errors import TooManyRequests
from raftkv.server.samples import keys, leases, locks, service
from raftkv.server.samples.sampler import READ_BYTES_MAX
from raftkv.state.rights import ALL_KEYS
from tests.unit.state.driver import Driver


class View:
    """A sampler that is connected directly to a decoder. `fields` select the page, and the default subject is KEYS."""

    def __init__(self, driver, **fields):
        request = SampleRequest(**fields)
        self.expiry_times = {}
        if request.subject == SampleRequest.KEYS:
            self.sampler = keys.KeySampler(driver.machine, request)
        else:
            kind = locks.LockSampler if request.subject == SampleRequest.LOCKS else leases.LeaseSampler
            self.sampler = kind(driver.machine, request, ALL_KEYS, lambda _: dict(self.expiry_times), time.monotonic)
        driver.machine.write_observers.append(self.sampler.observe)
        self._decoder = SampleDecoder(request)

    def page(self):
        """Take one sample, and return the page that the browser would then have."""
        while not self.sampler.load_step():
            pass
        if (sample := self.sampler.sample()) is not None:
            self._page = self._decoder.decode(sample)
        return self._page


def random_request(rng):
    """Return a put, a delete, a grant or a revocation. Most puts make a contender, but some have the wrong lease."""
    lease = rng.randint(1, 8)
    name = rng.choice([b"a", b"b1", b"b2", b"b2/x", b"b3", b"b4", b"c"])
    key = b"%s/%x" % (name, lease)
    value = b"%d" % rng.randrange(1000)
    requests = [
        PutRequest(key=key, value=value, lease=rng.choice([lease, lease, 0, 1])),
        DeleteRangeRequest(key=key),
        DeleteRangeRequest(key=name, range_end=name + b"0"),
        LeaseGrantRequest(ID=lease, TTL=rng.randint(5, 9)),
        LeaseRevokeRequest(ID=lease),
    ]
    return rng.choices(requests, [14, 3, 1, 3, 1])[0]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(5))
def test_pages_equal_the_state_after_random_writes(seed, monkeypatch):
    """After each batch, each page equals what a direct read of the state gives, with the page's offset and limit."""
    monkeypatch.setattr(locks, "ENTRIES_PER_STEP", 2)
    rng = random.Random(seed)
    driver = Driver()
    driver.apply(*(random_request(rng) for _ in range(100)))
    key_view = View(driver, limit=2, prefix=b"b", start=b"b1/4")
    lock_view, lease_view = (View(driver, subject=subject, limit=3, offset=1) for subject in ("LOCKS", "LEASES"))
    for _ in range(150):
        driver.apply(*(random_request(rng) for _ in range(rng.choice([1, 3, 40]))))
        # The next writes may arrive between two steps.
        lock_view.sampler.load_step()
        if rng.random() < 0.3:
            continue
        items = driver.range(b"b1/4", b"c").kvs
        assert key_view.page()["keys"] == [key_row(item) for item in items[:2]]
        assert key_view.page()["next"] == (items[2].key.hex() if items[2:] else "")
        queues = {}
        for item in sorted(driver.range(b"a", b"z").kvs, key=lambda item: item.create_revision):
            if item.key.endswith(b"/%x" % item.lease):
                queues.setdefault(item.key[:-2].decode(), []).append(contender_row(item))
        assert [(lock["name"], lock["queue"]) for lock in lock_view.page()["locks"]] == sorted(queues.items())[1:4]
        # A row lists at most five keys of its lease.
        assert [(row["id"], row["ttl"], row["keys"]) for row in lease_view.page()["leases"]] == [
            (f"{lease:x}", record.ttl_ms / 1000, [key.decode() for key in driver.machine.lease_keys(lease)[:5]])
            for lease, record in driver.machine.leases.items()
        ][1:4]


def test_only_changes_of_the_page_are_sent():
    """A write outside the page gives no sample. A renewal sends that lease again, but not its key."""
    driver = Driver()
    driver.apply(LeaseGrantRequest(ID=1, TTL=9), PutRequest(key=b"a/1", lease=1))
    views = [View(driver, subject=subject, limit=5, prefix=b"a") for subject in ("KEYS", "LOCKS", "LEASES")]
    for view in views:
        view.page()
    driver.put(b"other", b"value")
    assert [view.sampler.sample() for view in views] == [None] * 3
    for view in views[1:]:
        view.expiry_times[1] = 5.0
        sample = view.sampler.sample()
        assert len(sample.changed_leases) == 1
        assert len(sample.new_versions) == 0


def test_the_log_has_each_change_until_there_are_too_many():
    """The list of recent changes is newest first, and leaves out other prefixes and the key of the test load.

    In a flood, the first sample lists `CHANGES_MAX` changes, and later ones only `CHANGES_PER_SAMPLE`.
    """
    driver = Driver()
    view = View(driver, limit=5, prefix=b"ab", unlogged_key=b"ab-load")
    driver.apply(
        *(PutRequest(key=key, value=b"b") for key in (b"a", b"ab-load", b"abc")), DeleteRangeRequest(key=b"abc")
    )
    assert [(row["kind"], row["key"]) for row in view.page()["changes"]] == [("delete", "abc"), ("put", "abc")]
    assert not view.page()["sampled"]
    for expected_count in (keys.CHANGES_MAX, keys.CHANGES_PER_SAMPLE):
        driver.apply(*[PutRequest(key=b"abc")] * 200)
        sample = view.sampler.sample()
        assert len(sample.changes) == expected_count
        assert sample.has_skipped_changes is True


def test_large_values_are_spread_over_several_samples():
    """Each sample reads two values of 1 MiB."""
    driver = Driver()
    driver.apply(*(PutRequest(key=b"%d" % number, value=bytes(1 << 20)) for number in range(5)))
    view = View(driver, limit=5)
    assert [len(view.page()["keys"]) for _ in range(3)] == [2, 4, 5]


def test_busy_large_values_do_not_starve_later_rows():
    """a and b use up a sample's reading, and change before every sample. c must still appear by the second one."""
    driver = Driver()
    driver.put(b"c", b"small")
    view = View(driver, limit=5)
    for _ in range(2):
        driver.apply(*(PutRequest(key=key, value=bytes(1 << 20)) for key in (b"a", b"b")))
        page = view.page()
    assert page["keys"][-1]["key"] == "c"


def test_large_keys_of_a_busy_lease_are_counted_over_several_samples():
    """Lease 1 has five keys of 1 MiB, and a sample reads two of them. Two small keys are added during the count.

    The first count must still finish, with 5, in the third sample. A second count takes three more, and finds all 7.
    """
    driver = Driver()
    driver.apply(LeaseGrantRequest(ID=1, TTL=9), LeaseGrantRequest(ID=2, TTL=9))
    driver.apply(*(PutRequest(key=b"%d" % number * (1 << 20), lease=1) for number in range(1, 6)))
    view = View(driver, subject="LEASES", limit=5)
    for key in (b"0a", b"0b"):
        assert view.page()["leases"] == []
        driver.apply(PutRequest(key=key, lease=1))
    assert [[row["keyCount"] for row in view.page()["leases"]] for _ in range(4)] == [[5, 0]] * 3 + [[7, 0]]
    assert view.sampler.sample() is None


def test_unsampled_contenders_do_not_accumulate_and_the_oldest_are_listed(monkeypatch):
    """30 contenders join between two samples. The backlog stays bounded, and the page lists the 20 oldest in order."""
    monkeypatch.setattr(locks, "NEW_ATTACHMENTS_MAX", 3)
    driver = Driver()
    lease_ids = range(30, 0, -1)
    view = View(driver, subject="LOCKS", limit=5)
    view.page()
    for lease in lease_ids:
        driver.apply(LeaseGrantRequest(ID=lease, TTL=9), PutRequest(key=b"a/%x" % lease, lease=lease))
        assert len(view.sampler._new_attachments) <= 3
    [lock] = view.page()["locks"]
    assert [int(row["lease"], 16) for row in lock["queue"]] == list(lease_ids[:20])
    assert lock["more"] == 10


async def test_a_stalled_stream_releases_its_slot_and_state_machine(monkeypatch):
    """A stream whose reader stops is dropped after `STALL_TIMEOUT_S`, and starts anew when the reader returns.

    The service admits only one stream. The node and its access control are mocks.
    """
    monkeypatch.setattr(service, "STREAMS_MAX", 1)
    monkeypatch.setattr(service, "STALL_TIMEOUT_S", 0)
    monkeypatch.setattr(service, "encode_response", lambda _, sample: sample)
    node = Mock(machine=Driver().machine)
    access = Mock()
    samples = service.SampleService(node, access, lambda _: {})
    stalled, rejected, admitted = (samples.follow(SampleRequest(limit=1).SerializeToString(), None) for _ in range(3))

    async def wait_for_release(observers):
        """Wait until no sampler observes the state machine's writes."""
        async with asyncio.timeout(10):
            while observers:  # noqa: ASYNC110 (a list has no event to wait for)
                await asyncio.sleep(0)

    # The first stream takes the only slot, and is then not read.
    await anext(stalled)
    old_machine = weakref.ref(node.machine)
    old_observers = node.machine.write_observers
    # The node gets a new state machine, as when a snapshot is installed.
    node.machine = Driver().machine
    with pytest.raises(TooManyRequests):
        await anext(rejected)
    # Once the stream is dropped, nothing keeps the old state machine alive, and another stream gets the slot.
    await wait_for_release(old_observers)
    gc.collect()
    assert old_machine() is None
    assert not (await anext(admitted)).has_skipped_changes
    await admitted.aclose()
    # The stalled stream resumes, and says that it has missed changes.
    assert (await anext(stalled)).has_skipped_changes
    # After another stall, it resumes only if its user may still read.
    await wait_for_release(node.machine.write_observers)
    access.caller().check_read.side_effect = PermissionError
    with pytest.raises(PermissionError):
        await anext(stalled)


def test_a_character_at_the_end_of_a_preview_does_not_look_corrupt():
    """A character that the limit of 4 bytes cuts in two is left out. Bytes that are really invalid are escaped."""
    assert as_text("aéé".encode(), 4) == "aé…"
    assert as_text(b"a\xc3", 4) == r"a\xc3"


@pytest.mark.parametrize(("subject", "is_written_first"), [("KEYS", True), ("LOCKS", True), ("LOCKS", False)])
def test_large_keys_are_loaded_in_steps_of_limited_size(subject, is_written_first, monkeypatch):
    """Twelve keys take six times `READ_BYTES_MAX`, and no step may read half of that.

    With `is_written_first`, a new sampler finds the keys in the store. Otherwise a running sampler sees their writes.
    """
    driver = Driver()
    read_sizes = []
    driver.apply(LeaseGrantRequest(ID=1, TTL=9))
    view = View(driver, subject=subject, limit=20)
    view.page()
    # Each key gets its own entry. After one batch of this size, the service would start a new sampler.
    for number in range(12):
        driver.apply(PutRequest(key=bytes([number]) * (READ_BYTES_MAX // 2) + b"/1", lease=1))
    if is_written_first:
        view = View(driver, subject=subject, limit=20)
    store_type = type(driver.machine.store)
    iterate = store_type.iterate
    get = store_type.get

    def counting_iterate(*args):
        for entry in iterate(*args):
            read_sizes.append(len(entry[0]))
            yield entry

    monkeypatch.setattr(store_type, "iterate", counting_iterate)
    monkeypatch.setattr(store_type, "get", lambda store, key: read_sizes.append(len(key)) or get(store, key))
    sample = None
    while sample is None:
        read_sizes.clear()
        sample = view.sampler.sample() if view.sampler.load_step() else None
        assert sum(read_sizes) < 3 * READ_BYTES_MAX
    assert len(sample.version_ids or sample.locks) == 12
