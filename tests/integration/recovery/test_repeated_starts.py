"""A cluster that starts twice from the same data repeats no fencing token, session, lease ID or login.

The cluster is one real node, which always has the same name and addresses. Each function in `WAYS` saves the data of
the stopped node once, and returns a function that puts that data in place again with the manual's command.
"""

import json
import shutil
import time

import pytest

import raftkv
from tests.support.backups import offline
from tests.support.commands import ask_raftkv
from tests.support.nodes import Nodes, http, metric

pytestmark = [pytest.mark.integration, pytest.mark.slow]


@pytest.fixture
def nodes(tmp_path):
    with Nodes(tmp_path, 1) as nodes:
        yield nodes


def replacing(nodes, *words):
    settings = ("--name=n1", f"--data-dir={nodes.directory / 'n1'}", f"--initial-cluster=n1={nodes.peer['n1']}")
    return lambda: offline(*words, *settings, "--replace")


def restore(nodes, backup):
    return replacing(nodes, "snapshot", "restore", backup)


def restore_with_the_default_bump(nodes, backup):
    return replacing(nodes, "snapshot", "restore", backup, "--bump-revision=1000000000")


def restore_from_etcd(nodes, backup, *options):
    offline("snapshot", "export", backup, backup.with_suffix(".db"))
    return replacing(nodes, "snapshot", "restore", backup.with_suffix(".db"), *options)


def recover(nodes, backup):
    return replacing(nodes, "recover", shutil.copytree(nodes.directory / "n1", backup.with_suffix(".old")))


def file_copies(nodes, backup):
    data = nodes.directory / "n1"
    copy = shutil.copytree(data, backup.with_suffix(".copy"))
    return lambda: (shutil.rmtree(data), shutil.copytree(copy, data))


def wipe(nodes, backup):
    return lambda: shutil.rmtree(nodes.directory / "n1")


WAYS = [
    restore,
    file_copies,
    pytest.param(restore_with_the_default_bump, marks=pytest.mark.full),
    pytest.param(recover, marks=pytest.mark.full),
    pytest.param(restore_from_etcd, marks=pytest.mark.full),
]


def save(nodes, name, *options):
    for words in (("put", "saved", name), ("snapshot", "save", str(nodes.directory / name))):
        code, _, errors = ask_raftkv(nodes.client["n1"], *words, *options)
        assert code == 0, errors
    return nodes.directory / name


def fence(client):
    with client.lock("job") as lock:
        return lock.fence


@pytest.mark.parametrize("way", WAYS)
def test_fencing_tokens_grow_whichever_data_is_put_back_and_however_often(nodes, way):
    """The later backup is from a cluster that has raised its revision only seconds before."""
    with nodes.running("n1") as client:
        backup = save(nodes, "early")
        tokens = [fence(client)]
    early = way(nodes, backup)
    early()
    with nodes.running("n1") as client:
        backup = save(nodes, "late")
        tokens.append(fence(client))
    late = way(nodes, backup)
    for put_back in (late, late, early):
        put_back()
        began_us = time.time() * 1e6
        with nodes.running("n1") as client:
            # Even the first read must not show a revision that clients have left behind.
            assert began_us < client.range("job").revision < time.time() * 1e6
            tokens.append(fence(client))
    assert tokens == sorted(set(tokens))


@pytest.mark.parametrize("way", [*WAYS, wipe])
def test_a_client_that_keeps_running_shares_no_session_and_no_lease_with_a_new_client(nodes, way):
    with nodes.running("n1"):
        backup = save(nodes, "backup")
    put_back = way(nodes, backup)
    put_back()
    with raftkv.Client(nodes.endpoints, timeout=30) as running:
        with nodes.running("n1"):
            running.put("orders/16", "paid")
            lease = running.grant_lease(600).id
        put_back()
        with nodes.running("n1") as new:
            # With the running client's session, these calls would store answers under its next sequence numbers.
            for number in range(5):
                new.put("config", str(number))
            assert new.grant_lease(600).id != lease
            revision = running.put("orders/17", "paid").revision
            assert new.get("orders/17").mod_revision == revision


def log_in(nodes):
    """Return a token of root, and first enable authentication if it is off."""
    with raftkv.Client(nodes.endpoints, timeout=30) as client:
        client.cluster.status()
    for words in (("user", "add", "root:secret"), ("auth", "enable")):
        ask_raftkv(nodes.client["n1"], *words)
    status, answer = http(nodes.client["n1"], "/v3/auth/authenticate", {"name": "root", "password": "secret"})
    assert status == 200, answer
    return json.loads(answer)["token"]


@pytest.mark.parametrize(
    ("way", "kind"),
    [
        (restore, "simple"),
        pytest.param(file_copies, "simple", marks=pytest.mark.full),
        pytest.param(restore, "jwt", marks=pytest.mark.full),
        pytest.param(wipe, "jwt", marks=pytest.mark.full),
    ],
)
def test_a_login_is_not_valid_after_the_next_start_from_the_same_data(nodes, tmp_path, way, kind):
    (tmp_path / "key").write_text("0123456789abcdef" * 4)
    flag = "--auth-token=" + ("simple" if kind == "simple" else f"jwt,priv-key={tmp_path / 'key'},sign-method=HS256")

    def status_with(token):
        return http(nodes.client["n1"], "/v3/kv/range", {"key": "aw=="}, token=token)[0]

    with nodes.running("n1", flag):
        log_in(nodes)
        backup = save(nodes, "backup", "--user=root:secret")
    put_back = way(nodes, backup)
    put_back()
    with nodes.running("n1", flag):
        earlier = log_in(nodes)
    with nodes.running("n1", flag):
        assert status_with(earlier) == 200, "a restart keeps the logins"
    put_back()
    with nodes.running("n1", flag):
        assert status_with(log_in(nodes)) == 200
        assert status_with(earlier) == 401


def test_a_raised_revision_is_exact_in_json_in_metrics_and_after_a_round_trip_through_etcds_format(nodes):
    with nodes.running("n1"):
        backup = save(nodes, "first")
    restore(nodes, backup)()
    with nodes.running("n1") as client:
        revisions = [client.put("k", value).revision for value in "abc"]
        _, printed, _ = ask_raftkv(nodes.client["n1"], "get", "k", "-o", "json")
        # Like JavaScript and jq, this parser turns every number into a float.
        assert json.loads(printed, parse_int=float)["kvs"][0]["mod_revision"] == revisions[-1]
        assert metric(nodes.client["n1"], "etcd_debugging_mvcc_current_revision") == revisions[-1]
        backup = save(nodes, "second")
        last = client.range("k").revision
    restore_from_etcd(nodes, backup, "--keep-revision")()
    with nodes.running("n1") as client:
        assert client.get("k", revision=revisions[0]).text == "a"
        assert client.put("k", "d").revision == last + 1


def test_a_chosen_bump_is_a_lower_bound_even_beyond_the_clock(nodes):
    with nodes.running("n1"):
        backup = save(nodes, "first")
    restore(nodes, backup)()
    with nodes.running("n1") as client:
        revision = client.put("k", "v").revision
        backup = save(nodes, "second")
    replacing(nodes, "snapshot", "restore", backup, f"--bump-revision={10**11}")()
    with nodes.running("n1") as client:
        assert client.put("k", "v").revision > revision + 10**11


@pytest.mark.full
def test_a_bump_takes_an_early_backup_past_the_tokens_of_a_clock_that_was_an_hour_ahead(nodes):
    with nodes.running("n1"):
        backup = save(nodes, "first")
    token = time.time_ns() // 1000 + 3600 * 10**6
    replacing(nodes, "snapshot", "restore", backup, f"--bump-revision={token}")()
    with nodes.running("n1") as client:
        assert client.put("k", "v").revision > token


@pytest.mark.full
def test_the_manuals_bump_passes_the_tokens_of_a_clock_that_was_ten_minutes_ahead(nodes):
    """The backup's revision has come from the clock, and the token is less than the default bump above it."""
    with nodes.running("n1"):
        backup = save(nodes, "first")
    restore(nodes, backup)()
    with nodes.running("n1") as client:
        backup = save(nodes, "second")
        revision = client.get("saved").mod_revision
    token = time.time_ns() // 1000 + 600 * 10**6
    replacing(nodes, "snapshot", "restore", backup, f"--bump-revision={10**9 + token - revision}")()
    with nodes.running("n1") as client:
        assert client.put("k", "v").revision > token
