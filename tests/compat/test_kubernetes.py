"""Kubernetes' control plane moves from etcd to raftkv and back, and keeps running all the while.

kube-apiserver, the controller manager, the scheduler and the three members of the store are real processes. There is no
kubelet, so Pods are scheduled but never run. `api.call` makes a request to kube-apiserver, and `version` is an object's
resource version, which is a revision of the store. `first_answer` repeats a function until it returns something true
without an error.

`traffic` is three clients that write ConfigMaps all the time, and one that watches them. `traffic.check` asserts that
no acknowledged write is lost, that no version went back, and that the watcher has missed no event without being told.
`move` stops the store, and restores its snapshot into the other kind of store at the same addresses.
"""

from __future__ import annotations

import contextlib
from pathlib import Path
from typing import Any

import pytest

from tests.compat.config_maps import running_traffic
from tests.compat.kubernetes import (
    CONFIG_MAPS,
    FAILURES,
    NAMESPACE,
    STORE_COMMANDS,
    Api,
    first_answer,
    running_apiserver,
    running_controllers,
    version,
)
from tests.compat.moving import etcdctl_with_tls, move
from tests.support.clusters import Cluster, Etcdctl, running_cluster
from tests.support.kinds import ETCDS

pytestmark = [pytest.mark.full, pytest.mark.integration, pytest.mark.system, pytest.mark.slow]

DEPLOYMENTS = "/apis/apps/v1/namespaces/default/deployments"
EVENT = f"{NAMESPACE}/events/opened"
EVENT_KEY = "/registry/events/default/opened"


def create(api: Api, path: str, name: str, **fields: object) -> Any:
    """Create an object, also if the first attempt meets an election."""

    def attempt() -> Any:
        with contextlib.suppress(*FAILURES):
            api.call("POST", path, {"metadata": {"name": name}, **fields})
        return api.call("GET", f"{path}/{name}")

    return first_answer(attempt)


def create_deployment(api: Api) -> None:
    """Create a Node with room for Pods, and the Deployment "web" with no replicas."""
    room = {"cpu": "8", "memory": "8Gi", "pods": "110"}
    # The Node exists only as an object, without a kubelet.
    create(api, "/api/v1/nodes", "paper", status={"capacity": room, "allocatable": room})
    labels = {"app": "web"}
    template = {"metadata": {"labels": labels}, "spec": {"containers": [{"name": "web", "image": "none"}]}}
    create(api, DEPLOYMENTS, "web", spec={"replicas": 0, "selector": {"matchLabels": labels}, "template": template})


def add_pods(api: Api, old_pods: set[str]) -> set[str]:
    """Scale the Deployment up, which takes both controllers and the scheduler. Returns the UIDs of all Pods."""
    replicas = len(old_pods) + 2
    first_answer(lambda: api.call("PATCH", f"{DEPLOYMENTS}/web", {"spec": {"replicas": replicas}}))

    def scheduled() -> set[str] | None:
        pods = api.call("GET", f"{NAMESPACE}/pods")["items"]
        uids = {pod["metadata"]["uid"] for pod in pods if "nodeName" in pod["spec"]}
        return uids if len(uids) >= replicas else None

    pods: set[str] = first_answer(scheduled)
    assert pods > old_pods
    return pods


def lease_of_event(etcdctl: Etcdctl) -> tuple[str, int]:
    """Return the ID and the granted TTL of the lease with which kube-apiserver makes the Event expire."""
    [key] = etcdctl.json("get", EVENT_KEY)["kvs"]
    lease = f"{key['lease']:x}"
    return lease, etcdctl.json("lease", "timetolive", lease)["granted-ttl"]


def check_lists_from_the_cache(store: Cluster, folder: Path) -> None:
    """Wait until a second kube-apiserver has served a consistent list from its cache, as its metric shows.

    That needs the store to answer progress requests. The first kube-apiserver makes none if it began on etcd 3.4.
    """
    with running_apiserver(store.local.layout, folder, "--etcd-compaction-interval=0") as api:

        def list_from_cache() -> float:
            written = version(api.call("GET", CONFIG_MAPS))
            # Nobody writes PodTemplates, so only a progress report can bring their cache up to date.
            assert version(api.call("GET", f"{NAMESPACE}/podtemplates")) >= written
            labels = 'resource="podtemplates"', 'success="true"', 'fallback="false"'
            return api.metric("apiserver_watch_cache_consistent_read_total", *labels)

        first_answer(list_from_cache)


@pytest.mark.timeout(600)
@pytest.mark.parametrize("etcd", ETCDS)
@pytest.mark.failover
def test_from_etcd_to_raftkv_through_a_failover_and_back(etcd: str, tmp_path: Path) -> None:
    with (
        running_cluster(etcd, tmp_path / "store", 3, command=STORE_COMMANDS[etcd], tls=True) as store,
        running_apiserver(store.local.layout, tmp_path, "--etcd-compaction-interval=5s") as api,
        running_controllers(api, tmp_path),
        running_traffic(api) as traffic,
    ):
        etcdctl = etcdctl_with_tls(store.local.layout, store.endpoints)
        create_deployment(api)
        event = create(api, f"{NAMESPACE}/events", "opened", involvedObject={"kind": "Shop", "namespace": "default"})
        lease, ttl = lease_of_event(etcdctl)
        # kube-apiserver keeps an Event for an hour.
        assert ttl >= 3600
        pods: set[str] = set()

        def check_that_all_works() -> None:
            """Check that writes and scheduling go on, that the Event keeps its lease, and that nothing is lost."""
            nonlocal pods
            traffic.wait_for_more(20)
            pods = add_pods(api, pods)
            assert first_answer(lambda: api.call("GET", EVENT)) == event
            assert lease_of_event(etcdctl) == (lease, ttl)
            first_answer(lambda: api.status("/readyz") == 200)
            traffic.check()
            print(f"on {store.kind}: {traffic}")

        check_that_all_works()

        store = move(store, "raftkv", STORE_COMMANDS["raftkv"], tmp_path / "in")
        check_that_all_works()
        before_failover = version(first_answer(lambda: api.call("GET", CONFIG_MAPS)))

        # The leader of raftkv is killed under the traffic.
        leader = store.leader()
        store.kill(leader)
        traffic.wait_for_more(10)
        store.restart(leader)
        check_that_all_works()
        check_lists_from_the_cache(store, tmp_path / "second")
        # kube-apiserver compacts raftkv every 5 s, so the old revision goes, and a list at it gets 410 Gone.
        first_answer(lambda: b"compacted" in etcdctl.run_bytes("get", EVENT_KEY, f"--rev={before_failover}").stderr)
        old_list = f"{CONFIG_MAPS}?resourceVersion={before_failover}&resourceVersionMatch=Exact"
        first_answer(lambda: api.status(old_list) == 410)

        store = move(store, etcd, STORE_COMMANDS[etcd], tmp_path / "out")
        check_that_all_works()
        # The Event is still attached to its lease after both moves, so it goes when the lease is revoked.
        first_answer(lambda: "lease not found" in etcdctl.run("lease", "revoke", lease).stderr)
        first_answer(lambda: api.status(EVENT) == 404)
