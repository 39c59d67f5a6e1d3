"""Tests `c_api`, the binding to the system's LevelDB, which imitates plyvel. `usual` is the binding in use.

With RAFTKV_LEVELDB=system, all other tests use `c_api` too.
"""

import gc
import importlib
import os
import random
import subprocess
import sys
import threading

import pytest

from raftkv.storage.leveldb import engine
from raftkv.storage.leveldb.binding import leveldb as usual
from tests.support import ROOT
from tests.support.waiting import until

pytestmark = pytest.mark.system


@pytest.fixture
def c_api():
    return importlib.import_module("raftkv.storage.leveldb.c_api")


@pytest.fixture
def database(c_api, tmp_path):
    opened = c_api.DB(str(tmp_path), create_if_missing=True, lru_cache_size=1 << 20, bloom_filter_bits=10)
    write(opened, {b"a": b"1", b"b": b"2"})
    yield opened
    opened.close()


def write(database, changes):
    """Write the changes in one batch. A value of None deletes its key."""
    batch = database.write_batch(sync=True)
    for key, value in changes.items():
        batch.delete(key) if value is None else batch.put(key, value)
    batch.write()


def records(source, start=b"", stop=None, *, reverse=False):
    return list(engine.verified_records(source, start, stop, reverse=reverse, fill_cache=False))


@pytest.mark.parametrize("compression", [None, "snappy"])
def test_both_bindings_continue_each_others_database(c_api, tmp_path, compression):
    """The bindings take turns in opening and changing one database. Each read agrees with a dict."""
    if usual is c_api:
        pytest.skip("plyvel is not in use")
    rng = random.Random(1)
    model = {}
    path = str(tmp_path / "é")
    keys = [b"", *(bytes(rng.choices(b"\0a\xff", k=rng.randrange(1, 7))) for _ in range(200))]
    for turn, binding in enumerate([usual, c_api] * 4):
        database = binding.DB(path, create_if_missing=True, compression=compression, bloom_filter_bits=10)
        before = sorted(model.items())
        earlier = engine.verified_records(database, b"", None, fill_cache=False)
        changes = {key: rng.choice([None, b"", b"\0" * 900, rng.randbytes(99)]) for key in rng.sample(keys, 99)}
        write(database, changes)
        if turn % 3:
            database.compact_range(start=b"", stop=engine.AFTER_EVERY_KEY)
            assert database.approximate_size(b"", engine.AFTER_EVERY_KEY) > database.approximate_size(b"", b"a") > 0
            rows = database.get_property(b"leveldb.stats").splitlines()[3:]
            assert sum(int(row.split()[1]) for row in rows) > 0, "the levels' tables are counted"
        assert database.get_property(b"unknown") is None
        # The iterator from before the write still shows the old content.
        assert list(earlier) == before
        model = {key: value for key, value in (model | changes).items() if value is not None}
        assert [database.get(key, verify_checksums=True) for key in keys] == [model.get(key) for key in keys]
        part = sorted(item for item in model.items() if b"\0a" <= item[0] < b"a\xff")
        assert records(database, b"\0a", b"a\xff", reverse=True) == part[::-1]
        database.close()


def test_errors_have_plyvels_classes(c_api, database, tmp_path):
    with pytest.raises(c_api.IOError, match="already held") as caught:
        c_api.DB(str(tmp_path))
    assert isinstance(caught.value, OSError)
    with pytest.raises(c_api.Error, match="does not exist") as caught:
        c_api.DB(str(tmp_path / "absent"))
    assert type(caught.value) is c_api.Error

    database.compact_range(start=b"", stop=b"z")
    database.close()
    (table,) = tmp_path.glob("*.ldb")
    table.write_bytes(b"\xff" + table.read_bytes()[1:])
    damaged = c_api.DB(str(tmp_path))
    for read in (lambda: damaged.get(b"a", verify_checksums=True), lambda: records(damaged)):
        with pytest.raises(c_api.CorruptionError, match="checksum mismatch"):
            read()
    damaged.close()


def test_an_iterator_stays_within_its_records(c_api, database):
    cursor = database.raw_iterator()
    cursor.seek(b"c")
    for use in (cursor.next, cursor.prev, cursor.key, cursor.value):
        with pytest.raises(c_api.IteratorInvalidError, match="not at a record"):
            use()


@pytest.mark.parametrize("closed", ["database", "parts"])
def test_nothing_can_be_used_after_it_is_closed(database, closed):
    cursor = database.raw_iterator()
    batch = database.write_batch()
    cursor.seek(b"a")
    uses = [cursor.next, cursor.value, cursor.seek_to_last]
    if closed == "database":
        database.close()
        uses += [batch.write, database.raw_iterator, lambda: database.get(b"a")]
    else:
        cursor.close()
    for use in uses:
        with pytest.raises(RuntimeError, match="closed"):
            use()
    # Closing twice does no harm.
    for each in (cursor, database) * 2:
        each.close()


def test_what_is_dropped_is_released(database, tmp_path):
    """An iterator keeps its tables on disk. One that nobody refers to is released, so the emptied table is deleted."""
    database.compact_range(start=b"", stop=b"z")
    database.raw_iterator()
    write(database, {b"a": None, b"b": None})
    database.compact_range(start=b"", stop=b"z")
    assert not list(tmp_path.glob("*.ldb"))


@pytest.mark.parametrize("in_cycle", [False, True])
def test_a_database_is_closed_with_its_last_user(c_api, tmp_path, in_cycle):
    """An iterator keeps its database open. Once it is collected too, the lock is free and the database opens again."""
    users = [c_api.DB(str(tmp_path), create_if_missing=True)]
    write(users[0], {b"a": b"1"})
    users += [users[0].raw_iterator()]
    del users[0]
    users[0].seek(b"a")
    assert users[0].value() == b"1"
    if in_cycle:
        users.append(users)
    del users
    if in_cycle:
        gc.collect()
    c_api.DB(str(tmp_path)).close()


def test_closing_waits_for_the_calls_of_other_threads(c_api, database, monkeypatch):
    has_begun = threading.Event()
    may_go_on = threading.Event()
    get = c_api._get
    found = []

    def slow_get(*arguments):
        has_begun.set()
        may_go_on.wait()
        return get(*arguments)

    monkeypatch.setattr(c_api, "_get", slow_get)
    reader = threading.Thread(target=lambda: found.append(database.get(b"a")))
    closer = threading.Thread(target=database.close)
    reader.start()
    has_begun.wait()
    closer.start()
    until(lambda: database.closed)
    closer.join(0.1)
    was_waiting = closer.is_alive()
    may_go_on.set()
    reader.join()
    closer.join()
    assert was_waiting is True
    assert found == [b"1"]


FORK_AND_EXIT = """
import os, sys
from raftkv.storage.leveldb import c_api
database = c_api.DB(sys.argv[1], create_if_missing=True)
cursor, batch = database.raw_iterator(), database.write_batch()
if not os.fork():
    descriptors = len(os.listdir("/dev/fd"))
    del database, cursor, batch
    sys.exit(descriptors - len(os.listdir("/dev/fd")))
print(os.wait()[1])
"""


def test_a_forked_child_and_the_exit_leave_the_database_alone(tmp_path):
    """A forked child drops its objects, and exits with the number of descriptors that this has closed, which is 0.

    The parent then exits cleanly with the database still open.
    """
    command = [sys.executable, "-c", FORK_AND_EXIT, tmp_path]
    done = subprocess.run(command, capture_output=True, text=True, timeout=100, check=False)
    assert done.returncode == 0
    assert done.stdout == "0\n"
    assert done.stderr == ""


@pytest.mark.slow
@pytest.mark.timeout(3600)
@pytest.mark.parametrize(
    "tests",
    [
        ("tests/unit/storage/test_contracts.py", "tests/unit/storage/test_write_errors.py"),
        pytest.param(("tests/unit/storage", f"--ignore={__file__}"), marks=pytest.mark.full),
        pytest.param(("tests/soak/crashes/test_crashes.py",), marks=pytest.mark.full),
    ],
    ids=["contracts", "storage", "crash_images"],
)
def test_the_storage_tests_pass_on_it(tmp_path, tests):
    command = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", f"--basetemp={tmp_path}", *tests]
    environment = os.environ | {"RAFTKV_LEVELDB": "system"}
    done = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout[-5000:] + done.stderr
