"""raftkv with --strict-auth shows its status only to users, and etcd 3.5.30 only to root.

The nodes are real processes. "user name is empty" is etcd's error for a call without a user. `ask_raftkv(endpoint,
...)` runs a command and returns its exit code, stdout and stderr, and `run_on_terminal` returns what a command shows on
a terminal. Of the dashboard's API, `read_until` reads frames of the cluster's state until one meets a condition, and
`answer` returns the status and the error of a request. A frame `is_whole` if there is a leader and all nodes are up.
"""

import json
import urllib.request

import pytest

from raftkv import TLS, Client, PermissionDenied, Unauthenticated
from raftkv.local import LocalCluster
from raftkv.local.certificates import NODE_NAME, Authority
from tests.browser.browsers import serving
from tests.integration.dashboard.api import answer, is_whole, read_until, request
from tests.support.clusters import COMMANDS
from tests.support.commands import Terminal, ask_raftkv, run_raftkv
from tests.support.kinds import ETCD_3_5
from tests.support.nodes import Nodes
from tests.support.ports import own_port
from tests.support.pseudo_terminal import run_on_terminal
from tests.support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.timeout(300)]


def secure(cluster):
    """Enable authentication with the users root and web, whose password is "secret". web may read and write web/."""
    with Client(cluster.endpoints, timeout=60) as client:
        for user in ("root", "web"):
            client.auth.add_user(user, "secret")
            client.auth.add_role(user)
            client.auth.grant_role(user, user)
        client.auth.grant_permission("web", "readwrite", "web/", prefix=True)
        client.auth.enable()


def strict_cluster(size, kind="raftkv"):
    arguments = ["--bcrypt-cost=4", *(["--strict-auth"] if kind == "raftkv" else [])]
    return LocalCluster(size, command=COMMANDS[kind], arguments=arguments)


def connect(cluster, user):
    return Client(cluster.endpoints, user=user, password="secret", timeout=60)


def leader_index(cluster):
    """Wait for a leader, and return its position in the cluster's endpoints."""
    with connect(cluster, "root") as root:

        def leaders():
            statuses = [each.status for each in root.cluster.status(timeout=5)]
            return [index for index, each in enumerate(statuses) if each and each.leader == each.member_id]

        until(lambda: len(leaders()) == 1)
        return leaders()[0]


@pytest.fixture(scope="module")
def node():
    """A single node with --strict-auth and the users of `secure`, which the tests share."""
    with strict_cluster(1) as cluster:
        secure(cluster)
        yield cluster


def test_each_request_needs_its_user(node):
    """The member list and the status need any user. The list of leases and the status of auth need root."""
    with Client(node.endpoints, timeout=60) as anyone, connect(node, "web") as web, connect(node, "root") as root:
        for call in (anyone.cluster.members, anyone.auth.status):
            with pytest.raises(Unauthenticated):
                call()
        for call in (web.leases, web.auth.status):
            with pytest.raises(PermissionDenied):
                call()
        assert len(web.cluster.members()) == 1
        assert "user name is empty" in anyone.cluster.status()[0].error
        assert web.cluster.status()[0].status.leader
        assert root.cluster.status()[0].status.leader
        assert root.auth.status().enabled
        root.leases()


def test_a_password_discovers_members_although_the_certificate_names_no_user(tmp_path):
    """The client is given only n1, and its certificate is for "nobody". It lists the members as root, and finds n2."""
    authority = Authority(tmp_path / "tls")
    files = authority.issue("nobody", hosts=())
    tls = TLS(ca=files.ca, cert=files.cert, key=files.key)
    flags = authority.issue(NODE_NAME).node_arguments()
    with Nodes(tmp_path, 2) as nodes:
        for name in nodes.names:
            nodes.start(name, *flags, "--strict-auth", "--bcrypt-cost=4")
        with Client(nodes.endpoints, tls=tls, timeout=60) as client:
            client.auth.add_user("root", "secret")
            client.auth.grant_role("root", "root")
            client.auth.enable()
        with Client(nodes.client["n1"], tls=tls, user="root", password="secret", discover="all", timeout=60) as client:
            client.connect()
            until(lambda: len(client.endpoints) == 2)


def test_the_gateway_is_as_strict_but_health_stays_open(node):
    url = f"http://{node.endpoints[0]}"
    for route in ("maintenance/status", "cluster/member/list", "auth/status"):
        with pytest.raises(urllib.error.HTTPError) as raised:
            urllib.request.urlopen(f"{url}/v3/{route}", b"{}")
        with raised.value as response:
            assert "user name is empty" in response.read().decode()
    with urllib.request.urlopen(f"{url}/health") as response:
        assert json.load(response)["health"] == "true"


def test_any_user_may_run_the_commands_that_show_the_status(node):
    [endpoint] = node.endpoints
    for command in ("endpoint status", "endpoint health", "doctor"):
        assert ask_raftkv(endpoint, *command.split(), "--user", "web:secret")[0] == 0
    assert "leader" in run_on_terminal("member", "list", "--user", "web:secret", RAFTKV_ENDPOINTS=endpoint)
    assert "user name is empty" in ask_raftkv(endpoint, "endpoint", "status")[2]


def test_a_node_that_joins_is_sent_to_the_peer_port(node, tmp_path):
    """A joining node has no user and cannot use the client port. Its error and `member add` name the peer port."""
    client, peer = (f"127.0.0.1:{own_port()}" for _ in range(2))
    flags = ["--name=n2", f"--data-dir={tmp_path}", f"--listen-client={client}", f"--listen-peer={peer}"]
    assert "give --join a member's peer address" in run_raftkv("node", *flags, "--join", node.endpoints[0]).stderr
    printed = ask_raftkv(node.endpoints[0], "member", "add", "n2", "--peer", peer, "--user", "root:secret")[1]
    assert f"--join {node.status()[0].peer}" in printed
    assert ask_raftkv(node.endpoints[0], "member", "remove", "n2", "--user", "root:secret")[0] == 0


def dashboard_of_web(cluster):
    """Return a context manager that runs `raftkv dashboard` as the user web, and yields its URL."""
    terminal = Terminal(cluster.directory / "none", **cluster.layout.client_environment())
    return serving(terminal, "dashboard", "--no-open", "--user", "web:secret")


def test_the_dashboard_shows_any_user_the_leader_but_not_the_leases(node):
    with dashboard_of_web(node) as url, request(url, "cluster") as stream:
        assert not read_until(stream, is_whole)["problem"]
        assert "permission denied" in answer(url, "leases")


@pytest.mark.full
@pytest.mark.system
def test_the_commands_and_the_dashboard_say_that_etcd_hides_its_leader():
    with strict_cluster(1, "etcd-3.5") as etcd:
        secure(etcd)
        [endpoint] = etcd.endpoints
        assert "needs root" in run_on_terminal("member", "list", "--user", "web:secret", RAFTKV_ENDPOINTS=endpoint)
        with dashboard_of_web(etcd) as url, request(url, "cluster") as stream:
            read_until(stream, lambda frame: "only to root" in frame["problem"])


@pytest.mark.parametrize("kind", ["raftkv", ETCD_3_5])
def test_an_ordinary_user_fails_over_and_root_sees_a_node_without_a_quorum(kind):
    """web keeps writing when the leader dies, although etcd hides its status from that user.

    After a second node has died, root sees that the last node has no leader. web sees that status only on raftkv.
    """
    with strict_cluster(3, kind) as cluster:
        secure(cluster)
        with connect(cluster, "web") as web, connect(cluster, "root") as root:
            pool = web._wrapped._context.pool
            web.put("web/a", "1")
            # The client must know all members before the leader dies.
            until(lambda: pool.view.cluster_id and all(endpoint.member_id for endpoint in pool.endpoints))
            first = leader_index(cluster)
            cluster.kill(cluster.names[first])
            until(lambda: not pool.endpoints[first].is_ready())
            # The client has noticed the leader's death. Before that, an etcd follower would forward this write to the
            # dead leader and lose it.
            web.put("web/a", "2")
            assert web.get("web/a").version == 2

            # Root logs in again while there is a quorum. The indexes first - 1 and first - 2 are those of the two other
            # nodes.
            root.get("web/a")
            cluster.kill(cluster.names[first - 1])
            last = first - 2
            until(lambda: (status := root.cluster.status()[last].status) and not status.leader)
            seen = web.cluster.status()[last]
            if kind == "raftkv":
                assert seen.status
            else:
                assert "permission denied" in seen.error
