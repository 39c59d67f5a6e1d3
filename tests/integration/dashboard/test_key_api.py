"""The key browser's API and its guards, on raftkv and on etcd. tests/browser/test_key_browser.py has the page.

`api.get` and `api.post` call a real dashboard, and return the JSON response with the HTTP status as "status".
`api.pages` returns all pages of a folder or a search, of at most 50 rows each. A write names the revision at which the
user saw the key (0 for a new key), and gets a "conflict" if the key has changed since. The tests share one node.
"""

from __future__ import annotations

import base64
import contextlib
import random
from collections.abc import Iterator
from typing import Any

import pytest

from raftkv import AsyncClient, Client, Put
from raftkv.dashboard import key_folders
from tests.browser.browsers import serving
from tests.integration.dashboard.api import Api
from tests.support.clusters import Cluster
from tests.support.commands import Terminal
from tests.support.kinds import KINDS
from tests.support.users import PASSWORD, ROOT, add_user, cluster_with_auth

pytestmark = [pytest.mark.full, pytest.mark.integration, pytest.mark.slow, pytest.mark.timeout(300)]


def entries(*pages: dict[str, Any]) -> list[tuple[bytes, bool]]:
    """Return the key or prefix of each row of these pages, and whether it is a folder."""
    return [(bytes.fromhex(row["id"]), row.get("folder", False)) for page in pages for row in page["rows"]]


def put_all(client: Client, keys: list[bytes]) -> None:
    for start in range(0, len(keys), 128):
        client.txn().then(*(Put(key, "") for key in keys[start : start + 128])).commit()


@pytest.fixture(scope="module", params=KINDS)
def raftkv_or_etcd(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """One real node with authentication. Besides root, there is a user `guest` who may read and write `guest/`."""
    with cluster_with_auth(request.param, tmp_path_factory.mktemp("keys"), 1) as made:
        add_user(made, "guest", "guest/")
        yield made


@pytest.fixture(scope="module")
def client(raftkv_or_etcd: Cluster) -> Iterator[Client]:
    with Client(raftkv_or_etcd.endpoints, timeout=60, **ROOT) as made:
        yield made


@contextlib.contextmanager
def dashboard(raftkv_or_etcd: Cluster, user: str, *options: str) -> Iterator[Api]:
    terminal = Terminal(raftkv_or_etcd.local.directory / "none", RAFTKV_ENDPOINTS=raftkv_or_etcd.endpoints[0])
    with serving(terminal, "dashboard", "--no-open", "--user", f"{user}:{PASSWORD}", *options) as url:
        yield Api(url)


@pytest.fixture(scope="module")
def api(raftkv_or_etcd: Cluster) -> Iterator[Api]:
    """A dashboard that is logged in as root, and may write."""
    with dashboard(raftkv_or_etcd, "root", "--allow-writes") as made:
        yield made


def writes(key: bytes, revision: int, lease: int) -> dict[str, dict[str, Any]]:
    """The body of a request for each route that writes. Each one would change `key`, or its job or queue."""
    queue = {"queue": key, "kind": "queue"}
    return {
        "put": {"key": key, "value": b"changed", "revision": revision},
        "delete": {"key": key, "revision": revision},
        "delete-prefix": {"prefix": key, "revision": revision},
        "revoke": {"lease": f"{lease:x}"},
        **{f"{action}-job": {"job": key} for action in ("run", "pause", "resume")},
        **{f"{action}-item": {**queue, "item": b"0/1"} for action in ("retry", "remove")},
        **{f"{action}-dead": {**queue, "revision": revision} for action in ("retry", "remove")},
    }


@pytest.mark.parametrize("permits", ["9" * 30, "-1", "many"])
def test_an_overwritten_setting_of_a_recipe_leaves_its_holders_unknown(api: Api, client: Client, permits: str) -> None:
    """A semaphore has a contender, but a nonsensical number of permits. It is still listed, as of an unknown kind."""
    with client.lease(600) as lease:
        client.put("pool/.semaphore/permits", permits)
        client.put(f"pool/.semaphore/place/{lease.id:x}", "me", lease=lease.id)
        try:
            assert [lock["kind"] for lock in api.get("locks")["locks"]] == ["unknown"]
        finally:
            client.delete("pool/", prefix=True)


def test_jobs_with_overwritten_keys_are_listed_and_refusals_say_why(api: Api, client: Client) -> None:
    """The job `odd` has an invalid record, a run with unprintable text, and no process that could run it."""
    client.put("odd/.schedule/record", "[]")
    run = f'{{"outcome": "missed", "fence": 1, "count": {10**30}, "error": "\\ud800\\u001b"}}'
    client.put("odd/.schedule/runs/000000000001", run)
    try:
        (job,) = api.get("jobs", prefix=b"odd")["jobs"]
        assert "is damaged" in job["attention"]
        assert [run["error"] for run in job["runs"]] == ["\\ud800\\x1b"]
        assert "no process is left" in api.post("run-job", job=b"odd")["error"]
        assert "there is no job" in api.post("pause-job", job=b"none")["error"]
        assert api.post("pause-job", job="odd") == {"status": 400, "error": "job: must be bytes in hex"}
        assert api.get("jobs", cursor="-1")["error"].startswith("cursor: ")
    finally:
        client.delete("odd/", prefix=True)


def test_every_write_needs_the_flag_the_token_the_origin_and_the_right(
    raftkv_or_etcd: Cluster, api: Api, client: Client
) -> None:
    """Each writing route refuses a request that lacks any one of the four, and cannot be called with GET."""
    with (
        client.lease(600) as lease,
        dashboard(raftkv_or_etcd, "root") as read_only,
        dashboard(raftkv_or_etcd, "guest", "--allow-writes") as guest,
    ):
        revision = client.put("guarded", "kept", lease=lease.id).revision
        assert api.get("hello")["mayWrite"] is True
        assert read_only.get("hello")["mayWrite"] is False
        for path, body in writes(b"guarded", revision, lease.id).items():
            for cause, refusal in {
                "--allow-writes": read_only.post(path, **body),
                "token": api.post(path, headers={"authorization": ""}, **body),
                "other pages": api.post(path, headers={"origin": "http://127.0.0.1:1"}, **body),
                "permission denied": guest.post(path, **body),
            }.items():
                assert refusal["status"] == 403, (path, cause)
                assert cause in refusal["error"]
            assert api.get(path, **body)["status"] in (404, 405)
        assert client.get("guarded").mod_revision == revision

        # A guest cannot read the key either. It is shown the prefix that it may use, and can write there.
        for path in ("value", "history", "count"):
            assert guest.get(path, key=b"guarded", prefix=b"guarded", revision=0)["status"] == 403
        for search in (b"", b"guard"):
            denied = guest.get("folder", search=search)
            assert denied["denied"] is True
            assert entries(denied) == [(b"guest/", True)]
        assert guest.get("jobs")["readable"] == [b"guest/".hex()]
        assert guest.get("jobs", prefix=b"guest/")["readable"] is None
        assert guest.post("put", key=b"guest/own", value=b"", revision=0)["revision"]
        assert entries(guest.get("folder", prefix=b"guest/")) == [(b"guest/own", False)]

        # With all four, a write succeeds.
        assert api.post("revoke", lease=f"{lease.id:x}")["status"] == 200
        assert client.get("guarded") is None


def test_a_shared_lease_is_revoked_only_by_force(api: Api, client: Client) -> None:
    client.put("session", "token", ttl=3600)
    lease = f"{client.get('session').lease:x}"
    assert [row["isShared"] for row in api.get("leases")["leases"] if row["id"] == lease] == [True]
    for body in {}, {"force": False}, {"force": "false"}:
        refusal = api.post("revoke", lease=lease, **body)
        assert refusal["status"] == 400
        assert "Delete the key instead" in refusal["error"]
    assert client.get("session") is not None
    assert api.post("revoke", lease=lease, force=True)["status"] == 200
    assert client.get("session") is None


def test_folders_equal_the_keys_grouped_at_slashes(api: Api, client: Client) -> None:
    """For random keys with odd bytes, the pages of each prefix equal a plain grouping of all keys at the next slash."""
    rng = random.Random(1)
    parts = [b"/", b"/", b"0", b".", b"\0", b"\xff", *(b"%d" % number for number in range(40))]
    keys = {b"tree/" + b"".join(rng.choices(parts, k=rng.randint(0, 4))) for _ in range(400)}
    keys |= {b"tree", b"tree/big", b"/", b"\0", b"\xff", b"\xff\xff/\xff", *(b"tree/big/%d" % n for n in range(1100))}
    put_all(client, sorted(keys))
    stored = [item.key for item in client.scan("", keys_only=True)]
    for prefix in (b"", b"/", b"\xff", b"tree", b"tree/", b"tree//", b"tree/1", b"tree/big/1", b"none"):
        parted = (key[len(prefix) :].partition(b"/") for key in stored if key.startswith(prefix))
        expected = sorted({(prefix + name + slash, bool(slash)) for name, slash, _ in parted})
        pages = api.pages(prefix=prefix)
        assert entries(*pages) == expected, prefix
        assert max(len(page["rows"]) for page in pages) <= 50


def test_large_values_leave_no_gap_in_a_folder(api: Api, client: Client) -> None:
    keys = [b"large/%d" % number for number in range(5)]
    for key in keys:
        client.put(key, b"v" * (1 << 20))
    assert entries(*api.pages(prefix=b"large/")) == [(key, False) for key in keys]


def test_a_search_says_how_far_it_has_looked(api: Api, client: Client) -> None:
    """A search ignores case, and does not match in the prefix. Every second key of 130 matches."""
    keys = [f"find/{number:03}/{'Ärger' if number % 2 else 'joy'}".encode() for number in range(130)]
    put_all(client, keys)
    pages = api.pages(prefix=b"find/", search="äRG".encode())
    assert entries(*pages) == [(key, False) for key in keys[1::2]]
    # The first page is full with 50 matches, and the search stops at the 51st, after 101 keys.
    assert [(page["searched"], page["left"]) for page in pages] == [(101, 29), (29, 0)]
    assert not entries(*api.pages(prefix=b"find/", search=b"find"))


async def test_work_ends_at_its_limits(
    raftkv_or_etcd: Cluster, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A search of 2,002 keys stops at its limit of 30 keys or, if its time is up, after one range of 10."""
    put_all(client, [b"limit/%d/%d" % (folder, number) for folder in range(2) for number in range(1001)])
    monkeypatch.setattr(key_folders, "KEYS_PER_RANGE", 10)
    monkeypatch.setattr(key_folders, "SEARCHED_KEYS_MAX", 30)
    async with AsyncClient(raftkv_or_etcd.endpoints, timeout=60, **ROOT) as reader:
        for work_s, searched in [(600, 30), (-1, 10)]:
            monkeypatch.setattr(key_folders, "WORK_S", work_s)
            page = await key_folders.search(reader, b"limit/", b"", b"absent", with_values=False)
            assert page["searched"] == searched
            assert page["left"] == 2002 - searched
        # The time is still up at once, so each page of the listing has only one of the two large folders.
        first = await key_folders.list_folder(reader, b"limit/", b"", with_values=False)
        second = await key_folders.list_folder(reader, b"limit/", bytes.fromhex(first["next"]), with_values=False)
    assert entries(first) == [(b"limit/0/", True)]
    assert entries(second) == [(b"limit/1/", True)]


def test_lists_have_values_only_on_request(api: Api, client: Client) -> None:
    client.put("hidden/key", "secret")
    for path, fields in [
        ("folder", {"prefix": b"hidden/"}),
        ("folder", {"prefix": b"hidden/", "search": b"k"}),
        ("keys", {"hex": b"hidden/"}),
    ]:
        plain = str(api.get(path, **fields))
        assert b"hidden/key".hex() in plain
        assert "secret" not in plain
        assert "secret" in str(api.get(path, values=1, **fields))


def test_an_edit_is_a_compare_and_swap_that_keeps_the_lease(api: Api, client: Client) -> None:
    key = b"swap/\xff"
    with client.lease(600) as lease:
        seen = client.put(key, "first", lease=lease.id).revision
        latest = api.post("put", key=key, value=b"\0\xff", revision=seen)["revision"]
        # A write with an outdated revision is refused, and the response has the current version.
        for path, revision in [("put", seen), ("put", 0), ("delete", seen)]:
            conflict = api.post(path, key=key, value=b"lost", revision=revision)["conflict"]
            assert conflict["revision"] == latest
            assert base64.b64decode(conflict["value"]) == b"\0\xff"
        assert client.get(key).value == b"\0\xff"
        assert client.get(key).lease == lease.id
        assert api.post("delete", key=key, revision=latest)["deleted"] == 1
        # For a deleted key, the conflict has the revision 0.
        assert api.post("put", key=key, value=b"lost", revision=latest)["conflict"]["revision"] == 0


def test_a_prefix_is_deleted_only_as_it_was_counted(api: Api, client: Client) -> None:
    """A key is added after the user has seen the count. The delete is refused with a new count, and then succeeds."""
    put_all(client, [b"old", b"old/a", b"old/b/c", b"old0"])
    counted = api.get("count", prefix=b"old/")
    client.put("old/new", "")
    recounted = api.post("delete-prefix", prefix=b"old/", revision=counted["revision"])["conflict"]
    assert counted["count"] == 2
    assert recounted["count"] == 3
    assert api.post("delete-prefix", prefix=b"old/", revision=recounted["revision"])["deleted"] == 3
    assert [item.key for item in client.scan("old")] == [b"old", b"old0"]


def test_listed_versions_can_be_read_after_a_compaction(api: Api, client: Client) -> None:
    for value in ("gone", "kept"):
        client.put("aged", value)
    client.compact(client.put("other", "").revision)
    client.put("aged", "new")
    history = api.get("history", key=b"aged")
    values = [api.get("value", key=b"aged", revision=version["at"])["value"] for version in history["versions"]]
    assert list(map(base64.b64decode, values)) == [b"new", b"kept"]
    assert "compacted" in history["end"]


def test_bad_requests_name_the_field(api: Api) -> None:
    put = {"key": b"bad", "value": b"", "revision": 0}
    for cause, refusal in {
        "key: must be": api.post("put", **put | {"key": "xyz"}),
        "key is not provided": api.post("put", **put | {"key": b""}),
        "value: must be": api.post("put", **put | {"value": "not base64"}),
        "large": api.post("put", **put | {"value": b"v" * (3 << 20)}),
        "revision: must be": api.post("put", **put | {"revision": -1}),
        "revision: is missing": api.post("delete-prefix", prefix=b"bad"),
        "prefix: must not be empty": api.post("delete-prefix", prefix=b"", revision=10**9),
        "lease: must be": api.post("revoke", lease=7),
        "start: must begin": api.get("folder", prefix=b"a", start=b"b"),
    }.items():
        assert refusal["status"] == 400, refusal
        assert cause in refusal["error"]
