"""A blocking client that is dropped closes, but not before the program is done with it.

A client is dropped when the program no longer refers to it, nor to any object that it has returned. A background check
then closes its pool of connections, unless the client still has a lease, a listener, an unfinished release or buffered
writes. The server is a fake etcd in another thread, whose `watching` counts the health streams of connected clients.
"""

from __future__ import annotations

import gc
import subprocess
import sys
import threading
import time
import weakref

import grpc
import pytest

from raftkv import Client, Unavailable
from raftkv.client.blocking import dropped
from raftkv.recipes import blocking as recipes
from tests.support.waiting import until
from tests.unit.client.fake_cluster import failing

OBTAINED = {
    "view": lambda client: client.with_options(namespace="a/"),
    "method": lambda client: client.get,
    "state": lambda client: client.state,
    "cluster": lambda client: client.cluster,
    "transaction": lambda client: client.txn(),
    "scan": lambda client: client.scan("k"),
    "lock": lambda client: client.lock("x"),
    "decorated function": lambda client: client.lock("x")(lambda: None),
    "lease": lambda client: client.lease(9),
    "watch": lambda client: client.watch("k").__enter__(),
    "election": lambda client: client.election("x"),
    "semaphore": lambda client: recipes.Semaphore(client, "x", 1),
    "queue": lambda client: recipes.Queue(client, "x"),
    "counter": lambda client: recipes.Counter(client, "x"),
    "ids": lambda client: recipes.Ids(client),
    "cache": lambda client: recipes.KeyCache(client, "x/"),
    "loading cache": lambda client: recipes.Cache(client, "x", lambda key: "v"),
    "once": lambda client: recipes.once(client, key=lambda: "k", name="x")(lambda: None),
}


@pytest.fixture
def threaded_etcd(threaded_etcd, monkeypatch):
    """The fake etcd, with clients that check every 5 ms whether they have been dropped."""
    monkeypatch.setattr(dropped, "CHECK_INTERVAL_S", 0.005)
    return threaded_etcd


def connected(threaded_etcd, **settings):
    """Return a client that has made a call, and its pool, which does not keep the client from being dropped."""
    client = Client(threaded_etcd.endpoint, **settings)
    client.put("k", "v")
    return client, client.async_client._context.pool


def stays_open(pool):
    """Collect garbage, and return whether the pool is still open after ten checks."""
    gc.collect()
    time.sleep(10 * dropped.CHECK_INTERVAL_S)
    return not pool.closed


def await_close(pool):
    def is_closed():
        gc.collect()
        return pool.closed

    until(is_closed)


def await_freed(reference):
    def is_freed():
        gc.collect()
        return reference() is None

    until(is_freed)


def test_a_dropped_client_disconnects_and_is_freed(threaded_etcd):
    """The timer for the deadline of its call, an hour away, must not keep it in memory."""
    pool = weakref.ref(connected(threaded_etcd, timeout=3600)[1])
    await_freed(pool)
    until(lambda: not threaded_etcd.watching)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:raftkv.*it was dropped")
@pytest.mark.parametrize("kind", OBTAINED)
def test_what_was_obtained_keeps_the_client_open(threaded_etcd, kind):
    client, pool = connected(threaded_etcd)
    obtained = OBTAINED[kind](client)
    del client
    assert stays_open(pool)
    del obtained
    await_close(pool)


@pytest.mark.slow
def test_a_lock_without_any_reference_is_renewed_until_it_is_lost(threaded_etcd, clock):
    """`clock` is the client's clock for leases. After 4 s a renewal is due, and after 20 s more the lock is lost."""
    pool = Client(threaded_etcd.endpoint).lock("x", ttl=9).acquire()._wrapped._context.pool
    assert stays_open(pool)
    clock.advance(4)
    until(lambda: threaded_etcd.count("KeepAlive"))
    assert threaded_etcd.keys(b"x/")
    clock.advance(20)
    await_close(pool)


def test_a_listener_keeps_the_client_open(threaded_etcd):
    client, pool = connected(threaded_etcd)
    stop = client.state.on_change(lambda _: None)
    del client
    assert stays_open(pool)
    stop()
    await_close(pool)


@pytest.mark.slow
def test_a_failed_release_is_finished_first(threaded_etcd):
    client, pool = connected(threaded_etcd, retry=None)
    lock = client.lock("x", ttl=3600).acquire()
    threaded_etcd.script = failing(grpc.StatusCode.UNAVAILABLE, "etcdserver: no leader", only="LeaseRevoke")
    with pytest.raises(Unavailable):
        lock.release()
    del client, lock
    assert stays_open(pool)
    threaded_etcd.script = None
    await_close(pool)
    assert not threaded_etcd.leases


def test_a_closed_client_is_freed_even_if_its_hook_refers_to_it(threaded_etcd):
    seen = []
    client, _ = connected(threaded_etcd, event_hooks={"leader": seen.append})
    seen.append(client)
    client.close()
    client = weakref.ref(client)
    del seen, _
    await_freed(client)


def test_the_exit_releases_the_lock_of_a_dropped_client(threaded_etcd):
    program = (
        f"import gc, raftkv; raftkv.Client({threaded_etcd.endpoint!r}).lock('x', ttl=3600).acquire(); gc.collect()"
    )
    result = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    assert len(threaded_etcd.cluster.granted) == 1
    assert threaded_etcd.leases == {}
    assert result.stderr == ""


@pytest.mark.slow
def test_buffered_writes_are_stored_first(threaded_etcd):
    """A write-behind cache has a write that its source refuses. The client stays open until the write is stored."""
    client, pool = connected(threaded_etcd)
    source = {}
    is_up = threading.Event()

    def store(key, value):
        if not is_up.is_set():
            raise OSError("the source is down")
        source[key] = value

    recipes.Cache(client, "x", source.get, store=store, write_behind=0.001).put("k", "v")
    del client
    assert stays_open(pool)
    is_up.set()
    await_close(pool)
    assert source == {"k": "v"}
