"""A key's history on raftkv and on etcd, compared with what was written.

`client.history(key)` lists a key's changes, the newest first. It finds older ones by watching ever longer spans of past
revisions. `client` and `blocking_client` have a key prefix for each test, and `etcd_user.compact` compacts as root.
"""

import asyncio

import pytest

from raftkv import AsyncClient, Client, Closed, Compacted, FutureRevision, InvalidRequest, PermissionDenied, Unavailable
from raftkv.client import history
from tests.support import etcd_user
from tests.support.kinds import KINDS, RECIPE_KINDS
from tests.support.users import PASSWORD, add_user, cluster_with_auth

pytestmark = pytest.mark.integration


@pytest.fixture(params=RECIPE_KINDS)
def endpoints(request, cluster_of_kind):
    """Connect the clients to real raftkv nodes, to etcd, or to etcd as a user who is not root."""
    return etcd_user.url(cluster_of_kind(request.param))


async def write(client, steps):
    """Put ("p") or delete ("d") the key "k", or put its neighbour ("."). Return the key's changes, the newest first."""
    changes = []
    for number, step in enumerate(steps):
        if step == "p":
            changes.append(((await client.put("k", str(number))).revision, "put", str(number)))
        elif step == "d":
            changes.append(((await client.delete("k")).revision, "delete", ""))
        else:
            await client.put("k2", "")
    return changes[::-1]


def listed(changes):
    assert all(event.key == b"k" for event in changes)
    return [(event.revision, event.kind, event.text) for event in changes]


@pytest.mark.parametrize("span", [2, 4096])
async def test_pages_list_every_change_once(client, span, monkeypatch):
    """With a first span of 2 revisions, the search needs several steps. With 4096, it needs one."""
    monkeypatch.setattr(history, "FIRST_SEARCH_REVISIONS", span)
    assert not await client.history("k")
    written = await write(client, ".pp.d...pdpp.pd.")
    whole = await client.history("k", limit=0)
    assert listed(whole) == written
    assert whole.more is False
    pages = [await client.history("k", limit=2)]
    while pages[-1].more:
        pages.append(await client.history("k", limit=2, revision=pages[-1].events[-1].revision - 1))
    assert list(map(listed, pages)) == [written[at : at + 2] for at in range(0, len(written), 2)]


async def test_compaction_at_each_revision_is_named_and_hides_nothing_else(client):
    """After a compaction at `cut`, the history has all later changes, and the put that was current at `cut`."""
    written = await write(client, "p.pd.pp.d.")
    for cut in range(written[-1][0] + 1, written[0][0] + 2):
        await etcd_user.compact(client, cut)
        # A node that lags would still replay the whole history.
        for endpoint in client.endpoints:
            async with AsyncClient(etcd_user.url(client, via=endpoint), timeout=30, namespace=client.namespace) as node:
                await node.get("k")
        at_cut = next(change for change in written if change[0] <= cut)
        kept = [change for change in written if change[0] > cut] + [at_cut] * (at_cut[1] == "put")
        found = await client.history("k")
        # A server may also keep a delete that is exactly at the compaction's revision.
        assert listed(found) == kept or (at_cut[:2] == (cut, "delete") and listed(found) == [*kept, at_cut])
        assert found.compact_revision == cut
        assert found.more is False
    with pytest.raises(Compacted):
        await client.history("k", revision=cut - 1)


def test_the_blocking_client_and_the_options(blocking_client):
    client = blocking_client
    with client.lease(30) as lease:
        client.put("k", "leased", lease=lease)
    # The end of the lease has deleted the key, so it has no current life.
    assert not client.history("k", since_created=True)
    client.put("k", "new")
    assert [event.text for event in client.history("k")] == ["new", "", "leased"]
    assert [event.text for event in client.history("k", keys_only=True)] == [""] * 3
    own = client.history("k", since_created=True, limit=1)
    assert len(own) == 1
    assert own.more is False
    assert own.compact_revision == 0
    with pytest.raises(FutureRevision):
        client.history("k", revision=1 << 60)
    with pytest.raises(InvalidRequest, match="limit"):
        client.history("k", limit=-1)


@pytest.mark.parametrize("kind", KINDS)
def test_the_permission_for_the_key_is_needed_and_enough(kind, tmp_path):
    """A user who may read only own/ gets the history of own/k, and not that of another key.

    An old etcd may refuse the history of a deleted key, and the error must then name the version.
    """
    with cluster_with_auth(kind, tmp_path, 1) as cluster:
        add_user(cluster, "app", "own/")
        with Client(cluster.local.endpoints, user="app", password=PASSWORD, timeout=30) as client:
            client.put("own/k", "v")
            client.delete("own/k")
            try:
                assert len(client.history("own/k")) == 2
            except PermissionDenied as error:
                if kind == "raftkv" or "before etcd 3.4.31" not in str(error):
                    raise
            client.put("own/k", "again")
            found = client.history("own/k")
            assert [event.kind for event in found] == ["put", "delete", "put"]
            assert found.compact_revision == 0
            with pytest.raises(PermissionDenied):
                client.history("foreign")


async def test_an_unfinished_search_is_an_error_not_a_short_list(raftkv_cluster, raftkv_namespace, monkeypatch):
    """The patch asks for no progress report, so the search never learns that it is complete.

    A timeout and the closing of the client must then raise, and not return the changes that were found so far.
    """
    searching = asyncio.Event()

    async def never_ask(_):
        searching.set()

    monkeypatch.setattr(history, "_ask_for_progress", never_ask)
    async with AsyncClient(raftkv_cluster.endpoints, namespace=raftkv_namespace, timeout=30) as client:
        await write(client, "pd.")
        with pytest.raises(Unavailable):
            await client.history("k", timeout=0.2)
        searching.clear()
        call = asyncio.create_task(client.history("k"))
        await searching.wait()
    with pytest.raises(Closed):
        await call
