"""The tracked number of keys always equals the result of counting them.

The number is stored under `KEY_COUNT_KEY` together with its revision. A number from another revision, as an older
version of raftkv leaves it, counts as unknown (None). A `Driver` applies requests to a real state machine in memory,
and `Ops` generates random requests of every kind.
"""

from __future__ import annotations

from hypothesis import given, settings
from hypothesis import strategies as st

from raftkv._pb.kv_pb2 import DeleteRangeRequest, RangeRequest
from raftkv.state.layout.keys import KEY_COUNT_KEY, LIVE_KEY_END, LIVE_KEY_PREFIX
from raftkv.state.machine import StateMachine
from raftkv.state.store import MemoryStore
from raftkv.state.transactions.txn import is_read_only
from tests.unit.state.driver import Driver
from tests.unit.state.ops import Chooser, Ops


@settings(max_examples=40, deadline=None)
@given(st.lists(st.integers(0, 2**32 - 1), min_size=1, max_size=60))
def test_it_follows_every_change_and_travels_with_the_store(seeds: list[int]) -> None:
    driver = Driver()
    for seed in seeds:
        choose = Chooser(seed)
        ops = Ops(choose)
        ops.revision, ops.compact_revision = driver.machine.revision, driver.machine.compact_revision
        request = ops.any_request(driver.term, list(driver.machine.sessions))
        if not isinstance(request, RangeRequest) and not (hasattr(request, "success") and is_read_only(request)):
            # A low threshold makes even small commands write their changes in several pieces.
            driver.machine.spill_changes = choose.number(1, 5)
            driver.apply(request)
        count = len(list(driver.store.iterate(LIVE_KEY_PREFIX, LIVE_KEY_END)))
        assert driver.machine.key_count.value == count
        copy = MemoryStore()  # as after a restart, or on the receiver of a snapshot
        copy.write(driver.store.iterate(b"", None), ())
        assert StateMachine(copy).key_count.value == count


def test_an_outdated_number_is_replaced_by_a_count_while_the_keys_change() -> None:
    driver = Driver()
    driver.put(b"a")
    outdated = driver.store.get(KEY_COUNT_KEY)
    assert outdated
    driver.put(b"b")
    driver.store.write([(KEY_COUNT_KEY, outdated)], ())
    driver.machine = StateMachine(driver.store)
    # A write does not make the outdated number valid.
    driver.put(b"c")
    assert StateMachine(driver.store).key_count.value is None
    # A count begins while a, b and c exist, and a is deleted before the count reports its result of 3.
    finish_count = driver.machine.key_count.begin_count()
    driver.apply(DeleteRangeRequest(key=b"a"))
    assert driver.machine.key_count.value is None
    finish_count(3)
    # The next entry stores the number, even if it changes no key.
    driver.apply(DeleteRangeRequest(key=b"missing"))
    assert StateMachine(driver.store).key_count.value == 2
