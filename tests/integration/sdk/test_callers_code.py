"""The blocking API never calls a user's function, codec or validator in the thread that all clients share.

A blocking client runs its I/O in that *loop thread*, and any blocking call that is made there raises. The client is
connected to real nodes, and has a key prefix for each test. `update(key, function)` calls the function with the old
item, writes the result if the key is unchanged, and otherwise repeats. Updates of one key by one client take turns.
"""

import gc
import json
import signal
import sqlite3
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from copy import copy
from dataclasses import dataclass

import pytest

from raftkv import ConfigError, Json
from raftkv.recipes import blocking
from tests.support.waiting import until

pytestmark = pytest.mark.integration


@pytest.fixture
def client(raftkv_client):
    return raftkv_client.with_options(timeout=30)


def test_update_calls_its_function_in_the_callers_thread(client):
    """An SQLite connection raises if any thread but its creator uses it."""
    with closing(sqlite3.connect(":memory:")) as database:
        assert client.update("key", lambda _: database.execute("select 'row'").fetchone()[0]).text == "row"


def test_update_lets_its_function_use_the_client(client):
    """The function's first call creates the key, which forces a second call. Both calls also update another key."""

    def change(old):
        if old is None:
            client.put("key", "conflict")
        return client.update("other", lambda _: old.text if old else "").text + "!"

    assert client.update("key", change).text == "conflict!"


def test_updates_of_one_client_take_turns(client):
    """Without retries, two overlapping updates would fail with a conflict."""

    def increment(_):
        return client.update("key", lambda old: str(int(old.text) + 1 if old else 1), max_retries=0).text

    with ThreadPoolExecutor(8) as threads:
        assert sorted(map(int, threads.map(increment, range(40)))) == list(range(1, 41))


@pytest.mark.parametrize(
    ("change", "error"),
    [
        (lambda _: 1 / 0, ZeroDivisionError),
        (lambda _: 1, TypeError),
        (lambda _: signal.default_int_handler(signal.SIGINT, None), KeyboardInterrupt),
    ],
)
def test_update_ends_its_turn_after_an_error(client, change, error):
    # The traceback keeps the update alive, so that only an explicit end of its turn helps.
    with pytest.raises(error) as raised:
        client.update("key", change)
    assert client.update("key", lambda _: "next").version == 1
    assert raised.type == error


def test_update_of_the_same_key_from_its_function_is_refused(client):
    with copy(client) as other:
        for inner in (client, client.with_options(timeout=None), other):
            with pytest.raises(ConfigError, match="'key' cannot be updated from within"):
                client.update("key", lambda _, inner=inner: inner.update("key", lambda _: "").text)
    assert client.update("key", lambda _: "next").version == 1


def test_event_log_calls_its_codec_in_the_callers_thread(client):
    """The test uses every operation of an event log that encodes or decodes."""
    threads = set()

    class Codec:
        def dumps(self, value):
            threads.add(threading.current_thread())
            return json.dumps(value)

        def loads(self, data):
            threads.add(threading.current_thread())
            return json.loads(data)

    def add(total, event):
        return total + event.data

    log = blocking.EventLog(client, "log", codec=Codec())
    log.append(1)
    log.save_snapshot("sum", log.rebuild(add, 0))
    with closing(log.subscribe()) as events:
        assert next(events).data == 1
        blocking.once(client, key="id", name="once")(lambda id: log.append_with(blocking.current_attempt(), 2))(1)
        assert next(events).data == 2
    assert [event.data for event in log.read()] == [1, 2]
    # The snapshot has the sum 1 and replaces the initial 100. The later event adds 2.
    assert log.rebuild(add, 100, snapshots="sum").state == 3
    assert threads == {threading.current_thread()}


@pytest.mark.parametrize("base", [object, Json])
def test_event_logs_do_not_call_codecs_of_one_class_at_once(client, base):
    """Instances of a codec may share something that is not thread-safe, for which the lock `compressor` stands.

    Each of 16 logs gets its first event, whose version is 1.
    """
    compressor = threading.Lock()

    class Codec(base):
        def dumps(self, value):
            assert compressor.acquire(blocking=False)
            # Other threads run during this call.
            client.get("other")
            compressor.release()
            return json.dumps(value)

        loads = staticmethod(json.loads)

    def append(number):
        return blocking.EventLog(client, f"log{number}", codec=Codec()).append(number)

    with ThreadPoolExecutor(8) as threads:
        assert list(threads.map(append, range(16))) == [1] * 16


def test_live_settings_validate_outside_the_loop_thread(client):
    @dataclass
    class Settings:
        limit: int = 0

        def __post_init__(self):
            # This call raises in the loop thread.
            client.get("other")

    with closing(blocking.LiveSettings(client, "settings", Settings)) as settings:
        assert settings.get().limit == 0
        settings.wait_for_revision(client.put_json("settings", {"limit": 1}).revision)
        assert settings.get().limit == 1
        settings.wait_for_revision(client.delete("settings").revision)
        assert settings.get().limit == 0
        assert settings.error is None


def test_caches_measure_values_outside_the_loop_thread(client):
    measured = {}

    def size_of(value):
        measured[value] = measured.get(value) or client.loop_thread.is_current
        return len(value)

    client.put("key", "read")
    with blocking.KeyCache(client, "key", size_of=size_of, write_behind=60) as cache:
        assert cache.get("key") == b"read"
        client.put("key", "watched")
        until(lambda: b"watched" in measured, "the new value")
        cache.put("key", "buffered")
    with blocking.Cache(client, "cache", lambda _: b"loaded", size_of=size_of) as cache:
        assert cache.get("key") == b"loaded"
    # Each of the four ways in which a value enters a cache has measured it, and never in the loop thread.
    assert measured == dict.fromkeys([b"read", b"watched", b"buffered", b"loaded"], False)


def test_caches_measure_a_buffered_write_in_the_callers_thread(client):
    threads = []

    def size_of(value):
        threads.append(threading.current_thread())
        return len(value)

    options = {"size_of": size_of, "write_behind": 60}
    for cache in (
        blocking.KeyCache(client, "key", **options),
        blocking.Cache(client, "cache", str, store=lambda *_: None, **options),
    ):
        with cache:
            cache.put("key", "value")
    assert threads == [threading.current_thread()] * 2


def test_caches_that_are_dropped_with_their_client_leave_no_thread(client):
    threads = []

    def size_of(value):
        threads.append(threading.current_thread())
        return len(value)

    client.put("key", "value")
    with copy(client) as own:
        blocking.KeyCache(own, "key", size_of=size_of).get("key")
    del own
    [thread] = threads

    def has_ended():
        gc.collect()
        return not thread.is_alive()

    until(has_ended, "the end of the cache's thread")


def test_key_cache_shows_changes_while_size_of_is_busy(client):
    """`size_of` blocks for every new value. The cache returns those values anyway, and corrects its size later."""
    may_return = threading.Event()

    def size_of(value):
        assert value == b"" or may_return.wait(100)
        return len(value)

    client.put("key", "")
    with blocking.KeyCache(client, "key", size_of=size_of, ttl=600) as cache:
        cache.get("key")
        size = cache.stats().bytes
        for value in (b"a", b"abc"):
            client.put("key", value)
            until(lambda value=value: cache.get("key") == value, "the new value")
        may_return.set()
        until(lambda: cache.stats().bytes == size + 3, "the new size")


@pytest.mark.parametrize(
    ("validate", "text"), [(lambda _: next(iter(())), "StopIteration"), (lambda own: own.get(), "cannot wait for")]
)
def test_live_settings_report_a_validator_that_could_make_them_hang(client, validate, text):
    """One validator raises `StopIteration`, which a future cannot carry. The other waits for its own settings."""

    @dataclass
    class Settings:
        def __post_init__(self):
            validate(settings)

    with closing(blocking.LiveSettings(client, "key", Settings)) as settings, pytest.raises(ValueError, match=text):
        settings.get()


def test_update_in_a_signal_handler_overtakes_the_update_that_it_has_interrupted(client, monkeypatch):
    """A second update of the key runs in the same thread while the first has its turn, as in a signal handler.

    The patch runs the second update after the first one's first step. It must not wait for its turn, and the first
    update must then repeat its function with the new value.
    """
    run = client.loop_thread.run

    def run_and_handle_signal(coroutine):
        monkeypatch.setattr(client.loop_thread, "run", run)
        run(coroutine)
        client.update("key", lambda _: "handler")

    monkeypatch.setattr(client.loop_thread, "run", run_and_handle_signal)
    assert client.update("key", lambda old: f"after {old and old.text}").text == "after handler"
