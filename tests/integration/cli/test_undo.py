"""Commands that prevent and undo mistakes: `history`, the conditions of `put`, and the warning of `del`."""

import json
from functools import partial

import pytest

from raftkv import Client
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
    return partial(ask_raftkv, endpoint)


@pytest.fixture
def key(raftkv_namespace):
    return raftkv_namespace + "k"


def test_history_says_why_it_ends(run, client, key):
    put, deleted = client.put(key, "a\n\x1b").revision, client.delete(key).revision
    code, out, _ = run("history", key)
    rows = [line.split() for line in out.splitlines()[1:]]
    assert (code, rows) == (0, [[str(deleted), "delete", "-"], [str(put), "put", "1", r"a\n\x1b"]])
    assert f"--rev {deleted - 1}." in run("history", key, "--limit=1")[2]
    (event,) = json.loads(run("history", key, "--rev", put, "-o", "json")[1])["events"]
    assert (event["kind"], event["kv"]["value"]) == ("put", "YQob")
    client.compact(cut := client.put(key + "2", "").revision)
    assert run("history", key) == (0, "", f"The history before revision {cut} has been compacted.\n")


def test_the_manuals_ways_to_undo(run, client, key, endpoint, tmp_path):
    client.put(key, b"\xff\n")
    wrong = client.put(key, "wrong").revision
    flags = [f"--endpoints={endpoint}", "--timeout=30"]
    _, old, _ = call_raftkv(*flags, "get", key, "--rev", wrong - 1, "--raw")
    assert [call_raftkv(*flags, "put", key, "-", "--if-revision", wrong, stdin=old)[0] for _ in range(2)] == [0, 4]
    wrong = client.delete(key, prefix=True).revision
    assert run("export", key, tmp_path / "old", "--rev", wrong - 1)[0] == 0
    assert run("import", tmp_path / "old", "--skip-existing")[0] == 0
    assert client.get(key).value == b"\xff\n"


def test_a_put_whose_condition_fails_leaves_nothing(run, client, key):
    code, out, error = run("put", key, "v", "--if-revision=7")
    assert (code, out, "does not exist" in error) == (4, "", True)
    assert run("put", key, "first", "--if-absent", "--ttl=5m") == (0, "OK\n", "")
    first, leases = client.get(key), set(run("lease", "list")[1].splitlines()[1:])
    assert f"{first.lease:016x}" in leases
    for condition in ("--if-absent", "--if-revision=0"):
        code, _, error = run("put", key, "second", condition, "--ttl=5m")
        assert (code, f"revision {first.mod_revision};" in error) == (4, True)
    assert set(run("lease", "list")[1].splitlines()[1:]) <= leases
    assert run("put", key, "v", "--if-absent", "--if-revision=7")[0] == run("put", key, "v", "--if-revision=")[0] == 2
    assert client.get(key) == first
    client.revoke_lease(first.lease)


def test_a_lost_lock_is_not_a_failed_condition(run, client, key):
    guard = f"--guard={key}lock:{client.put(key + 'lock', '').revision}"
    assert [run("put", key, "v", "--if-absent", guard)[0] for _ in range(2)] == [0, 4]
    client.delete(key, prefix=True)
    assert (run("put", key, "v", "--if-absent", guard)[0], client.get(key)) == (1, None)


def test_a_range_is_deleted_with_a_warning_unless_it_is_meant(run, client, key):
    for words in ([key + "z"], [key + "z", "--range"], ["--prefix"]):
        client.put(key + "m", "")
        code, out, error = run("del", key, *words)
        assert (code, out) == (0, "1\n")
        assert "--range" in error if words == [key + "z"] else not error


def test_the_lines_of_a_transaction_ignore_no_option(endpoint, key):
    def txn(line):
        code, _, error = call_raftkv("txn", f"--endpoints={endpoint}", "--timeout=30", stdin=f"\n{line}\n\n\n".encode())
        return code, error.count(b"Warning")

    assert txn(f"put {key} v --if-absent") == txn(f"put {key} v --if-revision 0") == (2, 0)
    assert (txn(f"del {key} {key}z"), txn(f"del {key} {key}z --range")) == ((0, 1), (0, 0))
