"""The etcd clients of Go (clientv3) and Node (etcd3) with a user and a password, on raftkv and on etcd.

`tell(client, story, prefix, endpoints)` runs a *story*, which is a function with assertions in that client's program in
clients/, and fails if the story fails. The program logs in with `CREDENTIALS`, and keeps its keys under `prefix`.

calls          Puts, reads of a past revision and concurrent transactions give the right values.
streams        A watch sees 100 leased keys come, and go when the lease is revoked.
coordination   A mutex excludes five contenders from each other, and an election passes to the next candidate.
readme         Keys, transactions, leases, locks and watches work as the README of Node's client shows.
refusals       A key outside the prefix, a wrong password and a missing login each get etcd's error.
"""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.compat.stories import tell, telling
from tests.support.clusters import Cluster, Etcdctl, running_cluster
from tests.support.waiting import until

pytestmark = [pytest.mark.full, pytest.mark.integration, pytest.mark.system]

PASSWORD = "sésame"
CREDENTIALS = {"STORY_USER": "app", "STORY_PASSWORD": PASSWORD}
ROOT = "--user=root:root's own"
STORIES = {
    "clientv3": ["calls", "streams", "coordination", "refusals"],
    "etcd3": ["readme", "refusals"],
}


@pytest.fixture(scope="module")
def protected(raftkv_or_etcd: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """A cluster with authentication on. The user `app` may read and write only the tests' prefixes, "test_..." """
    with running_cluster(raftkv_or_etcd.kind, tmp_path_factory.mktemp(raftkv_or_etcd.kind)) as running:
        etcdctl = Etcdctl((running.leader(),))
        for name, password in (("root", "root's own"), ("app", PASSWORD)):
            etcdctl("user", "add", f"{name}:{password}")
            etcdctl("role", "add", name)
            etcdctl("user", "grant-role", name, name)
        etcdctl("role", "grant-permission", "app", "--prefix", "readwrite", "test_")
        etcdctl("auth", "enable")
        # A follower may enable authentication later than the leader.
        for endpoint in running.endpoints:
            until(lambda endpoint=endpoint: "user name is empty" in Etcdctl((endpoint,)).run("get", "any").stderr)
        yield running


@pytest.mark.parametrize(("client", "story"), [(client, story) for client in STORIES for story in STORIES[client]])
def test_authentication_on(protected: Cluster, client: str, story: str, prefix: str) -> None:
    tell(client, story, prefix, protected.endpoints, **CREDENTIALS)


@pytest.mark.parametrize("client", ["clientv3", "etcd3"])
def test_a_client_logs_in_again(protected: Cluster, client: str, prefix: str) -> None:
    """The client writes before the block and after it. In between, its token becomes invalid.

    Setting a password, even the same one, ends the user's tokens.
    """
    node = protected.endpoints[:1]
    with telling(client, "new_token", prefix, node, **CREDENTIALS):
        Etcdctl(node)(ROOT, "user", "passwd", "app", "--interactive=false", stdin=PASSWORD + "\n")


@pytest.mark.parametrize(("client", "story"), [("clientv3", "calls"), ("etcd3", "needless_credentials")])
def test_authentication_off(raftkv_or_etcd: Cluster, client: str, story: str, prefix: str) -> None:
    """The clients have credentials, but the cluster has no users.

    Go's client goes on without a token. Node's client must fail with "authentication is not enabled".
    """
    tell(client, story, prefix, raftkv_or_etcd.endpoints, **CREDENTIALS)
