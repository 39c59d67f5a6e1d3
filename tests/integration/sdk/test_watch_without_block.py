"""A blocking watch that is read without a `with` block reports every write after `client.watch` has returned."""

from __future__ import annotations

import queue

import pytest

from raftkv import Client, Closed, Compacted, PermissionDenied
from raftkv.local import LocalCluster
from tests.support.ports import own_port
from tests.support.users import PASSWORD, QUICK_HASHES


@pytest.fixture(params=["raftkv", pytest.param("etcd", marks=pytest.mark.system)])
def kind(request):
    return request.param


def test_it_reports_the_writes_before_its_first_read_and_none_before_its_creation(
    kind, cluster_of_kind, raftkv_namespace
):
    endpoints = cluster_of_kind(kind).endpoints
    with Client(endpoints, namespace=raftkv_namespace, timeout=30) as writer:
        writer.put("jobs/1", "earlier")
        # The call of `watch` is this client's first.
        reader = Client(endpoints, namespace=raftkv_namespace, timeout=30)
        watch = reader.watch("jobs/", prefix=True)
        writer.put("jobs/1", "first")
        reader.put("jobs/2", "second")

        assert [watch.get(timeout=30).text, watch.get(timeout=30).text] == ["first", "second"]
        reader.close()


def test_a_block_still_starts_when_it_is_entered(blocking_client):
    watch = blocking_client.watch("job")
    blocking_client.put("job", "before the block")
    with watch:
        blocking_client.put("job", "in the block")
        assert watch.get(timeout=30).text == "in the block"


def test_a_start_revision_needs_no_read(blocking_client):
    earlier = blocking_client.put("job", "earlier")
    calls = blocking_client.stats().calls
    watch = blocking_client.watch("job", start_revision=earlier.revision)
    assert blocking_client.stats().calls == calls
    assert watch.get(timeout=30).text == "earlier"


def test_it_can_be_created_in_a_callback(blocking_client):
    """The callback runs in the client's own thread, which cannot wait for a read."""
    watches = queue.SimpleQueue()
    blocking_client.put("job", "earlier")
    blocking_client.loop_thread.loop.call_soon_threadsafe(lambda: watches.put(blocking_client.watch("job")))
    watch = watches.get(timeout=30)
    blocking_client.put("job", "later")
    assert watch.get(timeout=30).text == "later"


def test_its_creation_raises_nothing_without_a_cluster_or_after_a_close():
    client = Client(f"127.0.0.1:{own_port()}")
    assert client.watch("job").get(timeout=0) is None
    client.close()
    watch = client.watch("job")
    with pytest.raises(Closed):
        watch.get()


def test_a_compaction_and_a_missing_permission_are_raised_by_the_first_read():
    """The user may read only the keys under "jobs/", which is enough for a watch on them."""
    with LocalCluster(1, arguments=QUICK_HASHES) as cluster:
        with Client(cluster.endpoints, timeout=30) as setup:
            for name in ("root", "app"):
                setup.auth.add_user(name, PASSWORD)
                setup.auth.add_role(name)
                setup.auth.grant_role(name, name)
            setup.auth.grant_permission("app", "read", "jobs/", prefix=True)
            setup.auth.enable()
        with (
            Client(cluster.endpoints, user="root", password=PASSWORD, timeout=30) as root,
            Client(cluster.endpoints, user="app", password=PASSWORD, timeout=30) as app,
        ):
            root.put("jobs/1", "earlier")
            prompt, late, denied = app.watch("jobs/", prefix=True), app.watch("jobs/1"), app.watch("secret")
            root.put("jobs/1", "first")
            assert prompt.get(timeout=30).text == "first"

            root.compact(root.put("jobs/1", "second").revision)
            with pytest.raises(Compacted):
                late.get(timeout=30)
            with pytest.raises(PermissionDenied):
                denied.get(timeout=30)
