"""Real nodes with TLS: who gets in, what the others are told, new certificates, and the move from plain text.

`Authority(folder)` is a new CA, and its `issue(name)` returns the paths `ca`, `cert` and `key` of a certificate with
that common name. Nodes accept only the name `NODE_NAME` from a peer. `node_arguments()` returns the flags for mutual
TLS on both ports. `wait_logged(name, text)` waits until a node's log has the text, and fails after 60 s.
"""

import os
import shutil
import socket
import ssl
import subprocess
import sys
import threading
import urllib.error
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import pytest

import raftkv
from raftkv.local.certificates import NODE_NAME, Authority
from tests.support.commands import run_raftkv
from tests.support.nodes import Nodes
from tests.support.waiting import until

pytestmark = pytest.mark.integration


@pytest.fixture(scope="module")
def authority(tmp_path_factory):
    return Authority(tmp_path_factory.mktemp("ours"))


@pytest.fixture(scope="module")
def user(authority):
    """The certificate of the client alice."""
    return authority.issue("alice", hosts=())


@pytest.fixture(scope="module")
def secured(tmp_path_factory, authority, user):
    """Three nodes with mutual TLS, which the tests share."""
    with Nodes(tmp_path_factory.mktemp("nodes"), 3) as nodes:
        nodes.files = authority.issue(NODE_NAME)
        for name in nodes.names:
            nodes.start(name, *nodes.files.node_arguments())
        with client_of(nodes.endpoints, user) as client:
            until(lambda: all(member.client_urls for member in client.cluster.members()))
        yield nodes


def client_of(endpoints, files, timeout=60.0):
    return raftkv.Client(endpoints, tls=raftkv.TLS(ca=files.ca, cert=files.cert, key=files.key), timeout=timeout)


def command(endpoint, files, *words):
    """Run a `raftkv` command with a client certificate, assert that it succeeds, and return its output."""
    flags = [f"--endpoints={endpoint}", f"--cacert={files.ca}", f"--cert={files.cert}", f"--key={files.key}"]
    return run_raftkv(*words, *flags, "--timeout=30s", code=0).stdout


def context_of(ca, files=None):
    context = ssl.create_default_context(cafile=ca)
    if files:
        context.load_cert_chain(files.cert, files.key)
    return context


def connect(address, context):
    host, port = address.split(":")
    return context.wrap_socket(socket.create_connection((host, int(port)), 30), server_hostname=host)


def test_every_node_serves_grpc_and_http_and_lists_https(secured, user):
    context = context_of(user.ca, user)
    context.set_alpn_protocols(["http/1.1"])
    for endpoint in secured.endpoints:
        with client_of([endpoint], user) as client:
            client.put("large", endpoint * 50_000)
            assert client.get("large").text == endpoint * 50_000
            urls = [url for each in client.cluster.members() for url in (*each.client_urls, *each.peer_urls)]
            # Each of the three members has a client URL and a peer URL.
            assert [url.split(":")[0] for url in urls] == ["https"] * 6
        # The key is "large" in base64.
        with urllib.request.urlopen(
            f"https://{endpoint}/v3/kv/range", b'{"key":"bGFyZ2U="}', context=context
        ) as answer:
            assert answer.read().endswith(b'"count":"1"}')


@pytest.mark.parametrize("port", ["client", "peer"])
def test_both_sides_learn_why_a_certificate_is_refused(secured, authority, user, tmp_path, port):
    """The caller has no certificate, one of another CA, or an expired one. It gets an alert, and the node logs why."""
    name = {"client": "n1", "peer": "n2"}[port]
    for files, alert, logged in (
        (None, "CERTIFICATE_REQUIRED", "peer did not return a certificate"),
        (Authority(tmp_path).issue(NODE_NAME), "UNKNOWN_CA", "unable to get local issuer certificate"),
        (authority.issue("old", valid_for=timedelta(days=-1)), "CERTIFICATE_EXPIRED", "certificate has expired"),
    ):
        with (
            pytest.raises(ssl.SSLError, match=alert),
            connect(getattr(secured, port)[name], context_of(user.ca, files)) as refused,
        ):
            refused.recv(1)
        secured.wait_logged(name, logged)


def test_the_sdk_says_why_it_is_refused(secured, user):
    with (
        raftkv.Client(secured.client["n3"], tls=raftkv.TLS(ca=user.ca), timeout=2) as client,
        pytest.raises(raftkv.Unavailable, match="certificate required"),
    ):
        client.get("k")


def test_a_client_cannot_pass_for_a_peer(secured, user):
    with connect(secured.peer["n1"], context_of(user.ca, user)) as refused:
        assert refused.recv(1) == b""
    secured.wait_logged("n1", "the common name 'alice' is not allowed here")


def test_plain_text_is_refused_and_tls_1_2_is_enough(secured, user):
    with pytest.raises(urllib.error.HTTPError) as refused:
        urllib.request.urlopen(f"http://{secured.client['n1']}/version")
    with refused.value as answer:
        assert b"use https://" in answer.read()
    context = context_of(user.ca, user)
    context.maximum_version = ssl.TLSVersion.TLSv1_2
    with connect(secured.client["n1"], context) as old:
        assert old.version() == "TLSv1.2"


@pytest.mark.system
def test_etcdctl_finds_all_members_over_tls(secured, user):
    flags = [
        f"--cacert={user.ca}",
        f"--cert={user.cert}",
        f"--key={user.key}",
        "--command-timeout=30s",
        "--dial-timeout=30s",
    ]
    command = ["etcdctl", f"--endpoints=https://{secured.client['n1']}", *flags, "endpoint", "status", "--cluster"]
    assert subprocess.run(command, capture_output=True, text=True, check=True).stdout.count("https://") == 3


def test_a_node_joins_over_tls(secured, user):
    with client_of(secured.endpoints, user) as client:
        advice = command(secured.client["n1"], user, "member", "add", "n4", "--peer", secured.peer["n4"])
        assert f"--listen-peer https://{secured.peer['n4']}" in advice
        assert "--join https://" in advice
        secured.start("n4", f"--join=https://{secured.client['n1']}", *secured.files.node_arguments())
        until(lambda: any(each.name == "n4" and not each.is_learner for each in client.cluster.members()))
        (added,) = [each for each in client.cluster.members() if each.name == "n4"]
        assert list(added.peer_urls) == [f"https://{secured.peer['n4']}"]
        client.cluster.remove(added.id)
        secured.kill("n4")


def test_changed_files_serve_new_connections_and_old_ones_go_on(tmp_path):
    """The certificate file is replaced before the key file. The node keeps the old pair until both files match.

    The new certificate is valid for only 29 days, so the node's warning `certificate_expires` shows that it was loaded.
    """
    authority = Authority(tmp_path / "certificates")
    files = authority.issue("first")
    renewed = authority.issue("second", valid_for=timedelta(days=29))

    def presented():
        """Return the common name that the node shows to a new connection."""
        with connect(nodes.client["n1"], context_of(files.ca)) as connection:
            return connection.getpeercert()["subject"][0][0][1]

    with Nodes(tmp_path, 1) as nodes:
        nodes.start("n1", f"--cert-file={files.cert}", f"--key-file={files.key}")
        nodes.wait_logged("n1", "node_started")
        with connect(nodes.client["n1"], context_of(files.ca)) as old:
            old.sendall(b"GET /version HTTP/1.1\r\nHost: a\r\n\r\n")
            assert b"etcdserver" in old.recv(4096)
            shutil.copy(renewed.cert, files.cert)
            nodes.wait_logged("n1", "this is not the key of")
            assert presented() == "first"
            assert "certificate_expires" not in nodes.log("n1")
            shutil.copy(renewed.key, files.key)
            nodes.wait_logged("n1", "certificate_expires")
            assert presented() == "second"
            old.sendall(b"GET /version HTTP/1.1\r\nHost: a\r\n\r\n")
            assert b"etcdserver" in old.recv(4096)


def test_a_peer_with_a_certificate_for_another_name_is_not_called_even_in_plain_text(tmp_path):
    files = Authority(tmp_path / "certificates").issue(NODE_NAME, hosts=["other.example"])
    with Nodes(tmp_path, 2) as nodes:
        for name in nodes.names:
            nodes.start(name, *files.node_arguments(), "--allow-plaintext")
        nodes.wait_logged("n1", "certificate is not valid for '127.0.0.1'")
        assert "peer_connected" not in nodes.log("n1")


@pytest.mark.system
def test_a_node_that_others_can_reach_says_so(tmp_path):
    """A node that listens on all addresses without TLS warns once in its log and once in `raftkv status`.

    It runs in a network namespace of its own, so that no other machine can really reach it.
    """
    script = """ip link set lo up
    "$0" -m raftkv node --name n1 --data-dir "$1" --listen-client 0.0.0.0:2379 &
    "$0" -m raftkv get k --timeout 60s && "$0" -m raftkv status
    kill $! && wait"""
    unshare = ["unshare", "--map-root-user", "--net", "sh", "-c", script, sys.executable, tmp_path / "n1"]
    environment = {**os.environ, "RAFTKV_ENDPOINTS": "127.0.0.1:2379"}
    lines = subprocess.check_output(unshare, stderr=subprocess.STDOUT, text=True, env=environment).splitlines()
    warnings = [line for line in lines if "clients reach 0.0.0.0:2379 without TLS and authentication" in line]
    # One warning is the log's event `node_exposed`, and the other is the command's.
    assert sorted("node_exposed" in line for line in warnings) == [False, True], lines


def test_a_bad_file_ends_the_start_before_anything_is_made(tmp_path, user):
    flags = ["--name=n1", f"--data-dir={tmp_path / 'n1'}", f"--cert-file={user.cert}", f"--key-file={user.cert}"]
    done = run_raftkv("node", *flags, code=2)
    assert f"--key-file: '{user.cert}': no private key" in done.stderr
    assert not (tmp_path / "n1").exists()


# The test starts nine nodes, one after another.
@pytest.mark.slow
@pytest.mark.timeout(300)
def test_a_cluster_moves_to_tls_while_it_takes_writes(tmp_path):
    """A first rolling restart adds TLS beside plain text, and a second ends plain text. No write fails or repeats."""
    authority = Authority(tmp_path / "certificates")
    flags = authority.issue(NODE_NAME).node_arguments()
    user = authority.issue("alice")

    def restart_all(client, *flags):
        """Restart each node with `flags` while `client` writes, and return the number of acknowledged writes."""
        stop = threading.Event()

        def write():
            count = 0
            while not stop.wait(0.02):
                client.put("counter", "")
                count += 1
            return count

        with ThreadPoolExecutor() as pool:
            writer = pool.submit(write)
            try:
                for name in nodes.names:
                    nodes.stop(name)
                    nodes.start(name, *flags)
                    with client_of([nodes.client[name]], user) as restarted:
                        restarted.get("counter")
            finally:
                stop.set()
        return writer.result()

    with Nodes(tmp_path, 3) as nodes:
        for name in nodes.names:
            nodes.start(name)
        with raftkv.Client(nodes.endpoints, timeout=60) as plain:
            until(lambda: all(member.client_urls for member in plain.cluster.members()))
            written = restart_all(plain, *flags, "--allow-plaintext")
        shown = command(nodes.client["n1"], user, "endpoint", "status", "--cluster")
        assert all(endpoint in shown for endpoint in nodes.endpoints)
        with client_of(nodes.endpoints, user) as client:
            written += restart_all(client, *flags)
            assert client.get("counter").version == written
            until(lambda: all(each.peer_urls[0].startswith("https://") for each in client.cluster.members()))
