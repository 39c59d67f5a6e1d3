"""The clients of Go and Node with a name and a password, while authentication is on and while it is off."""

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
def protected(cluster: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """A cluster with authentication on. The user `app` may read and write the prefixes of the tests, and no more."""
    with running_cluster(cluster.kind, tmp_path_factory.mktemp(cluster.kind)) as running:
        etcdctl = Etcdctl((running.leader(),))
        for name, password in (("root", "root's own"), ("app", PASSWORD)):
            etcdctl("user", "add", f"{name}:{password}")
            etcdctl("role", "add", name)
            etcdctl("user", "grant-role", name, name)
        etcdctl("role", "grant-permission", "app", "--prefix", "readwrite", "test_")
        etcdctl("auth", "enable")
        for endpoint in running.endpoints:  # a follower may apply that later than the leader
            until(lambda endpoint=endpoint: "user name is empty" in Etcdctl((endpoint,)).run("get", "any").stderr)
        yield running


@pytest.mark.parametrize(("client", "story"), [(client, story) for client in STORIES for story in STORIES[client]])
def test_authentication_on(protected: Cluster, client: str, story: str, prefix: str) -> None:
    tell(client, story, prefix, protected.endpoints, **CREDENTIALS)


@pytest.mark.parametrize("client", ["clientv3", "etcd3"])
def test_a_client_logs_in_again(protected: Cluster, client: str, prefix: str) -> None:
    """Setting a password, even the same one, ends the user's tokens."""
    node = protected.endpoints[:1]
    with telling(client, "new_token", prefix, node, **CREDENTIALS):
        Etcdctl(node)(ROOT, "user", "passwd", "app", "--interactive=false", stdin=PASSWORD + "\n")


@pytest.mark.parametrize(("client", "story"), [("clientv3", "calls"), ("etcd3", "needless_credentials")])
def test_authentication_off(cluster: Cluster, client: str, story: str, prefix: str) -> None:
    """Go's client goes on without a token. Node's passes the server's answer on as an error."""
    tell(client, story, prefix, cluster.endpoints, **CREDENTIALS)
