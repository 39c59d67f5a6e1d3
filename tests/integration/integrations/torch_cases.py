"""Tests that need PyTorch in their own process. test_torchrun.py runs each as `python torch_cases.py NAME`.

PyTorch and the cluster at RAFTKV_ENDPOINTS are real. Nothing listens at the address in the variable NOBODY.
"""

import os
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from datetime import timedelta
from pathlib import Path

import torch
import torch.distributed as dist

import raftkv
from raftkv.integrations.torch import Store
from tests.support.waiting import until

# isort: split
# This import comes last, to show that importing the adapter first does not keep PyTorch from registering it.
from torch.distributed.elastic import rendezvous

threads = ThreadPoolExecutor(16)


@contextmanager
def raises(kind, text=""):
    try:
        yield
    except kind as error:
        message = str(error)
    else:
        raise AssertionError(f"no {kind.__name__}")
    assert text in message, message


def handler(nodes_min=1, nodes_max=1, endpoint="", run_id="run", **config):
    """Return the rendezvous handler of a new agent, as torchrun creates it."""
    parameters = rendezvous.RendezvousParameters(
        "raftkv", endpoint, run_id, nodes_min, nodes_max, "127.0.0.1", **{"last_call_timeout": 1, **config}
    )
    return rendezvous.rendezvous_handler_registry.create_handler(parameters)


def meet(*handlers):
    """Let the agents form a round, check their ranks and that their workers' store is new, and return their results."""
    infos = list(threads.map(lambda each: each.next_rendezvous(), handlers))
    assert sorted((info.rank, info.world_size) for info in infos) == [(rank, len(infos)) for rank in range(len(infos))]
    [port] = {info.bootstrap_store_info.master_port for info in infos}
    workers = dist.TCPStore("127.0.0.1", port)
    assert workers.add("rounds", 1) == 1
    return infos


def keys(prefix="torchrun/"):
    with raftkv.Client(timeout=60) as client:
        return list(client.range(prefix, prefix=True))


def work():
    """A worker that reports its place in each round, and does collectives until the file `stop` exists."""
    dist.init_process_group("gloo")
    print(f"rank {dist.get_rank()} of {dist.get_world_size()}", flush=True)
    stop = torch.zeros(1)
    while not stop:
        time.sleep(0.1)
        stop.fill_(Path("stop").exists())
        dist.all_reduce(stop)
    dist.destroy_process_group()


def case_the_store_answers_like_tcpstore():
    def answers(store):
        store.set_timeout(timedelta(seconds=60))
        return [
            store.set("a", "ä"), store.get("a"), store.set("b", b"\xff\0"), store.get("b"),
            store.set("empty", ""), store.get("empty"), store.check(["a", "empty"]), store.check(["a", "none"]),
            store.add("n", 0), store.get("n"), store.add("n", 5), store.add("n", -7), store.get("n"),
            store.compare_set("c", "x", "y"), store.check(["c"]), store.compare_set("c", "", "1"),
            store.compare_set("c", "0", "2"), store.compare_set("c", "1", "2"), store.get("c"),
            store.append("d", "1"), store.append("d", "2"), store.get("d"),
            store.multi_set(["e", "f"], ["1", "2"]), store.multi_get(["f", "e"]), store.wait(["a", "f"]),
            store.delete_key("a"), store.delete_key("a"), store.clone().get("d"), store.num_keys(),
        ]  # fmt: skip

    expected = answers(dist.TCPStore("127.0.0.1", 0, is_master=True))
    with raises(ValueError, "not a whole number"):
        Store("fraction/").add("n", 0.5)
    # Through a PrefixStore, the calls come from C++, and nothing here refers to the Python object.
    for store in (Store("direct/"), dist.PrefixStore("p", Store("wrapped/"))):
        assert answers(store) == expected
        with raises(dist.DistStoreError, "missing"):
            store.wait(["b", "missing"], timedelta(milliseconds=1))
        store.set_timeout(timedelta(milliseconds=100))
        with raises(dist.DistStoreError, "missing"):
            store.get("missing")


def case_keys_last_as_long_as_any_store():
    """A key outlives the store that wrote it while another store is open, and expires after the last one closes."""
    with raftkv.Client(namespace="team/") as client:
        first = Store("job/", client, ttl=5)
        second = Store("team/job/", timeout=timedelta(0))
        waiting = threads.submit(second.get, "key")
        first.set("key", "value")
        assert waiting.result() == b"value"
    with raftkv.Client(timeout=60) as client:
        # This key expires after the first store's TTL of 5 s has passed.
        client.put("clock", "", ttl=8)
    until(lambda: not keys("clock"))
    assert second.check(["key"])
    second.close()
    until(lambda: not keys("team/"))


def case_a_wait_reads_once():
    reads = []

    class Counting(raftkv.Client):
        def range(self, key, **options):
            reads.append(key)
            return super().range(key, **options)

    with Counting(timeout=60) as client, Store("job/", client) as store, raises(dist.DistStoreError):
        store.wait(["key"], timedelta(seconds=2))
    assert reads == ["keys/key"]


def case_agents_come_and_go():
    one, two = handler(2, 3), handler(2, 3)
    meet(one, two)
    assert one.num_nodes_waiting() == 0
    three = handler(2, 3)
    third = threads.submit(three.next_rendezvous)
    until(lambda: one.num_nodes_waiting() == two.num_nodes_waiting() == 1)
    again = [threads.submit(each.next_rendezvous) for each in (one, two)]
    assert sorted(each.result().rank for each in (*again, third)) == [0, 1, 2]

    spare = handler(2, 3)
    standing_by = threads.submit(spare.next_rendezvous)
    until(lambda: len(keys("torchrun/run/rendezvous/agents/")) == 4)
    # An agent that is no member does not end the run when it shuts down.
    assert handler(2, 3).shutdown()
    assert (one.num_nodes_waiting(), one.is_closed()) == (0, False)
    # A restart prefers the members to the spare.
    meet(one, two, three)

    assert one.shutdown()
    with raises(rendezvous.RendezvousClosedError):
        standing_by.result()
    until(two.is_closed)
    # The closed run causes no restart, so that this agent's workers may finish.
    assert two.num_nodes_waiting() == 0
    with raises(rendezvous.RendezvousClosedError):
        two.next_rendezvous()
    assert [each.shutdown() for each in (two, three, spare, one)] == [True] * 4
    assert keys() == []


def case_an_agent_that_was_given_up_does_not_end_the_run():
    """An agent whose lease has ended is replaced. Its later shutdown does not close the others' run."""
    one, two, three = (handler(2, 2) for _ in range(3))
    one_rank = meet(one, two)[0].rank
    with raftkv.Client(timeout=60) as client:
        client.revoke_lease(keys("torchrun/run/rendezvous/agents/")[one_rank].lease)
    until(two.num_nodes_waiting)
    meet(two, three)
    assert one.shutdown()
    meet(two, three)


def case_an_agent_that_has_finished_is_not_lost():
    """An agent that has reached the exit barrier may leave without restarting the agent that is still working."""
    from torch.distributed.elastic.agent.server.api import _TERMINAL_STATE_SYNC_ID
    from torch.distributed.elastic.utils.store import barrier

    saving, idle = handler(2, 2), handler(2, 2)
    _, info = meet(saving, idle)
    with raises(dist.DistStoreError):
        barrier(info.store, 2, _TERMINAL_STATE_SYNC_ID, barrier_timeout=1)
    # The agent leaves as it does after SIGTERM.
    idle._leave()
    until(lambda: len(saving._view.agents) == 1)
    assert saving.num_nodes_waiting() == 0
    saving.shutdown()


def case_runs_are_apart_and_an_id_serves_again():
    inner, outer = handler(run_id="a/store"), handler(run_id="a")
    meet(inner)[0].store.set("key", "value")
    meet(outer)[0].store.set("key", "value")
    # The closed agent stays alive while a new run takes its ID.
    outer.set_closed()
    assert not meet(handler(run_id="a"))[0].store.check(["key"])
    assert (inner.is_closed(), inner.num_nodes_waiting()) == (False, 0)
    assert keys("torchrun/a%2Fstore/store/keys/")


def case_mistakes_are_named():
    for config, text in [({"ttl": "soon"}, "'ttl'"), ({"ttl": "0"}, "ttl must be from 1")]:
        with raises(ValueError, text):
            handler(**config)
    before = os.environ["RAFTKV_ENDPOINTS"]
    with raises(ValueError, "--rdzv-endpoint: '127.0.0.1:x'"):
        handler(endpoint="127.0.0.1:x")
    assert os.environ["RAFTKV_ENDPOINTS"] == before
    with raises(rendezvous.RendezvousTimeoutError, "needs 2 agents"):
        handler(2, 2, join_timeout=1).next_rendezvous()
    with raftkv.Client(timeout=60) as client:
        client.put("other/run/rendezvous/round", "text")
    with raises(rendezvous.RendezvousStateError, "other/run/"):
        handler(prefix="other/")
    with raises(rendezvous.RendezvousConnectionError, os.environ["NOBODY"]):
        handler(endpoint=f"raftkv://{os.environ['NOBODY']}/?timeout=0.5", read_timeout=1)


def count():
    """Adds from several stores until the file `stop` exists."""

    def add(_):
        with Store("count/", ttl=60) as store:
            sums = [store.add("n", 1)]
            while not Path("stop").exists():
                sums.append(store.add("n", 1))
            return sums

    sums = sorted(each for some in threads.map(add, range(3)) for each in some)
    assert sums == list(range(1, len(sums) + 1))
    assert int(keys("count/keys/n")[0].value) == len(sums)


def add_once():
    with Store("once/") as store:
        assert (store.add("counter", 1), store.get("counter")) == (1, b"1")


if __name__ == "__main__":
    try:
        globals()[sys.argv[1]]()
    except Exception:  # noqa: BLE001
        sys.excepthook(*sys.exc_info())
        os._exit(1)  # without waiting for `threads`
