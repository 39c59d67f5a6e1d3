"""Commands that prevent and undo mistakes: `history`, the conditions of `put`, and the refusals of `del`.

They run on three real nodes of raftkv, and of etcd. A command exits with 4 if its condition is false, with 2 for bad
usage, and with 1 for other failures.
"""

import json
from functools import partial

import pytest

from raftkv import AsyncClient, Client, Delete
from tests.support.commands import ask_raftkv, call_raftkv
from tests.support.kinds import KINDS

pytestmark = pytest.mark.integration


@pytest.fixture(params=KINDS)
def endpoint(request, cluster_of_kind):
    return ",".join(cluster_of_kind(request.param).endpoints)


@pytest.fixture
def client(endpoint):
    with Client(endpoint, timeout=30) as client:
        yield client


@pytest.fixture
def run(endpoint):
    """A function that runs a command in this process, and returns its exit code, stdout and stderr."""
    return partial(ask_raftkv, endpoint)


@pytest.fixture
def key(raftkv_namespace):
    """A key under a prefix that no other test uses."""
    return raftkv_namespace + "k"


def test_history_says_why_it_ends(run, client, key):
    """`history` lists a key's changes, newest first. It says on stderr if a limit or a compaction has cut the list."""
    put = client.put(key, "a\n\x1b").revision
    deleted = client.delete(key).revision
    code, out, _ = run("history", key)
    rows = [line.split() for line in out.splitlines()[1:]]
    assert code == 0
    assert rows == [[str(deleted), "delete", "-"], [str(put), "put", "1", r"a\n\x1b"]]
    assert f"--rev {deleted - 1}." in run("history", key, "--limit=1")[2]
    (event,) = json.loads(run("history", key, "--rev", put, "-o", "json")[1])["events"]
    assert event["kind"] == "put"
    # "YQob" is the value in base64.
    assert event["kv"]["value"] == "YQob"
    client.compact(cut := client.put(key + "2", "").revision)
    assert run("history", key) == (0, "", f"The history before revision {cut} has been compacted.\n")


def test_the_manuals_ways_to_undo(run, client, key, endpoint, tmp_path):
    client.put(key, b"\xff\n")
    wrong = client.put(key, "wrong").revision
    flags = [f"--endpoints={endpoint}", "--timeout=30"]
    _, old, _ = call_raftkv(*flags, "get", key, "--rev", wrong - 1, "--raw")
    # Put the old value back. A second attempt finds that the key has changed.
    undo = (*flags, "put", key, "-", "--if-revision", wrong)
    code, _, _ = call_raftkv(*undo, stdin=old)
    assert code == 0
    code, _, _ = call_raftkv(*undo, stdin=old)
    assert code == 4

    # Undo a delete by an export of the revision before it.
    wrong = client.delete(key, prefix=True).revision
    assert run("export", key, tmp_path / "old", "--rev", wrong - 1)[0] == 0
    assert run("import", tmp_path / "old", "--skip-existing")[0] == 0
    assert client.get(key).value == b"\xff\n"


def test_a_put_whose_condition_fails_leaves_nothing(run, client, key):
    """A refused put changes no key, and does not leave the lease that its --ttl has made."""
    code, out, error = run("put", key, "v", "--if-revision=7")
    assert code == 4
    assert out == ""
    assert "does not exist" in error
    assert run("put", key, "first", "--if-absent", "--ttl=5m") == (0, "OK\n", "")
    first = client.get(key)
    leases = set(run("lease", "list")[1].splitlines()[1:])
    assert f"{first.lease:016x}" in leases
    for condition in ("--if-absent", "--if-revision=0"):
        code, _, error = run("put", key, "second", condition, "--ttl=5m")
        assert code == 4
        assert f"revision {first.mod_revision};" in error
    assert set(run("lease", "list")[1].splitlines()[1:]) <= leases
    # Two conditions, or an empty one from an unset variable, are usage errors.
    code, _, _ = run("put", key, "v", "--if-absent", "--if-revision=7")
    assert code == 2
    code, _, _ = run("put", key, "v", "--if-revision=")
    assert code == 2
    assert client.get(key) == first
    client.revoke_lease(first.lease)


def test_a_lost_lock_is_not_a_failed_condition(run, client, key):
    """A guard names a key and its create revision. With the key gone, the exit code is 1 and not 4."""
    guard = f"--guard={key}lock:{client.put(key + 'lock', '').revision}"
    code, _, _ = run("put", key, "v", "--if-absent", guard)
    assert code == 0
    code, _, _ = run("put", key, "v", "--if-absent", guard)
    assert code == 4

    # This deletes both the key and the guard's key.
    client.delete(key, prefix=True)
    code, _, _ = run("put", key, "v", "--if-absent", guard)
    assert code == 1
    assert client.get(key) is None


def test_a_range_is_deleted_only_if_it_is_meant(run, client, key):
    """A user who writes `del A B` may mean just those two keys, and not the range between them."""
    client.put(key, "")
    code, out, error = run("del", key, key + "z")
    assert (code, out) == (2, "")
    assert "add --range" in error
    assert client.delete(key).deleted == 1

    for words in ([key + "z", "--range"], ["--prefix"]):
        client.put(key + "m", "")
        assert run("del", key, *words) == (0, "1\n", "")


def test_the_sdk_deletes_a_range_only_if_its_end_is_named(client, endpoint, key):
    """A second positional argument is refused, and so cannot be taken for `end` or for `prefix`."""
    client.put(key + "m", "")
    for delete in (client.delete, AsyncClient(endpoint).delete, Delete):
        with pytest.raises(TypeError, match="positional argument"):
            delete(key, key + "z")
    assert client.delete(key, end=key + "z").deleted == 1

    client.put(key + "m", "")
    assert client.txn().then(Delete(key, end=key + "z")).commit().results[0].deleted == 1


def test_the_lines_of_a_transaction_ignore_no_option(endpoint, client, key):
    """A condition of `put` is refused inside a transaction, and `del` needs --range there too."""

    def txn(line):
        """Run a transaction of this one request. Return the exit code and the number of warnings."""
        code, _, error = call_raftkv("txn", f"--endpoints={endpoint}", "--timeout=30", stdin=f"\n{line}\n\n\n".encode())
        return code, error.count(b"Warning")

    assert txn(f"put {key} v --if-absent") == (2, 0)
    assert txn(f"put {key} v --if-revision 0") == (2, 0)
    client.put(key + "m", "")
    assert txn(f"del {key} {key}z") == (2, 0)
    assert client.get(key + "m") is not None
    assert txn(f"del {key} {key}z --range") == (0, 0)
    assert client.get(key + "m") is None
