"""The SDK and the commands connect by the same rules: certificates, proxies, causes of failure, and new members.

The nodes are real processes. `Nodes` has a `client` and a `peer` address for each name, and nothing listens at `spare`.
"""

import asyncio
import base64
import ipaddress
import shutil
import subprocess
from datetime import UTC, datetime, timedelta

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519

import raftkv
from raftkv.local.certificates import Authority
from raftkv.local.status import Probe
from tests.support.commands import RAFTKV
from tests.support.nodes import Nodes
from tests.support.waiting import until

pytestmark = pytest.mark.integration


def issue(name, key, issuer_name, issuer_key, *, is_ca):
    """Return a PEM certificate for 127.0.0.1 and the name cluster.test."""
    subject, issuer = (x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, each)]) for each in (name, issuer_name))
    now = datetime.now(UTC)
    day = timedelta(days=1)
    builder = x509.CertificateBuilder(
        issuer, subject, key.public_key(), x509.random_serial_number(), now - day, now + day
    )
    hosts = [x509.IPAddress(ipaddress.ip_address("127.0.0.1")), x509.DNSName("cluster.test")]
    builder = builder.add_extension(x509.BasicConstraints(is_ca, None), critical=True)
    builder = builder.add_extension(x509.SubjectAlternativeName(hosts), critical=False)
    return builder.sign(issuer_key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM)


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    """One node that holds k=v and requires client certificates. Its own certificate files are unusual but valid.

    It has an Ed25519 key in one file with its certificate, with CRLF line ends. `ca` has only the intermediate CA,
    below a comment that is not ASCII. `users` is the CA of the clients, `user` is a certificate of it, and `tls` has
    working settings.
    """
    directory = tmp_path_factory.mktemp("tls")
    root, middle = (ec.generate_private_key(ec.SECP256R1()) for _ in range(2))
    leaf = ed25519.Ed25519PrivateKey.generate()
    key = leaf.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    pem = directory / "node.pem"
    pem.write_bytes((key + issue("node", leaf, "middle", middle, is_ca=False)).replace(b"\n", b"\r\n"))
    with Nodes(directory, 1) as nodes:
        nodes.ca = directory / "middle.pem"
        nodes.ca.write_bytes("# Müller GmbH\n".encode() + issue("middle", middle, "root", root, is_ca=True))
        nodes.users = Authority(directory / "users")
        nodes.user = user = nodes.users.issue("alice", hosts=())
        nodes.start(
            "n1", f"--cert-file={pem}", f"--key-file={pem}", "--client-cert-auth", f"--trusted-ca-file={user.ca}"
        )
        nodes.tls = raftkv.TLS(ca=nodes.ca, cert=user.cert, key=user.key)
        with raftkv.Client(nodes.endpoints, tls=nodes.tls, timeout=60) as client:
            client.put("k", "v")
        yield nodes


async def run(*words):
    process = await asyncio.create_subprocess_exec(*RAFTKV, *words, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
    output, _ = await process.communicate()
    return process.returncode, output.decode()


async def test_commands_and_the_supervisor_take_the_certificates_that_the_sdk_takes(node):
    flags = (
        f"--endpoints={node.client['n1']}",
        f"--cacert={node.ca}",
        f"--cert={node.user.cert}",
        f"--key={node.user.key}",
    )
    async with raftkv.AsyncClient(node.endpoints, tls=node.tls, timeout=60) as client:
        lease = await client.grant_lease(600)
    for words in (["get", "k"], ["status"], ["health"], ["lease", "keep-alive", "--once", f"{lease.id:x}"]):
        code, output = await run(*words, *flags, "--timeout=60")
        assert code == 0, output
    # A local cluster's supervisor asks its nodes for their status with this probe.
    probe = Probe(node.client["n1"], node.tls)
    assert (await probe.status(60)).leader
    probe.close()


async def test_every_kind_of_call_names_why_it_cannot_connect(node):
    expired = node.users.issue("old", valid_for=timedelta(days=-1))

    async def expect(cause, address, tls):
        async with raftkv.AsyncClient(address, tls=tls, timeout=0.3) as client:
            # This call waits until the first attempt to connect has failed.
            (status,) = await client.cluster.status(timeout=60)
            assert cause in status.error
            for call in (client.put("k", "v"), client.range("a", "z"), client.watch("k").__aenter__(), client.lease(5)):
                with pytest.raises(raftkv.Unavailable, match=cause):
                    await call

    await asyncio.gather(
        # The cases are a closed port, plain text to TLS, TLS to plain text, a wrong CA, and an expired client.
        expect("Connection refused", node.spare, None),
        expect("may require TLS", node.client["n1"], None),
        expect("not speak TLS", node.peer["n1"], node.tls),
        expect("its certificate was rejected", node.client["n1"], raftkv.TLS(ca=node.user.ca)),
        expect("certificate expired", node.client["n1"], raftkv.TLS(ca=node.ca, cert=expired.cert, key=expired.key)),
    )


def test_a_renewed_certificate_is_used_without_a_new_client(node, caplog):
    """The client's expired certificate is replaced, and then its key. It keeps the old pair until both match."""
    files = node.users.issue("renewed", valid_for=timedelta(days=-1))
    with raftkv.Client(node.endpoints, tls=raftkv.TLS(ca=node.ca, cert=files.cert, key=files.key)) as client:
        with pytest.raises(raftkv.Unavailable):
            client.get("k", timeout=0.3)
        shutil.copy(node.user.cert, files.cert)
        until(lambda: "keeping the previous TLS files" in caplog.text)
        shutil.copy(node.user.key, files.key)
        assert client.get("k", timeout=60).text == "v"


async def test_the_sdk_and_the_commands_go_through_the_same_proxy(node, monkeypatch):
    """The name cluster.test does not resolve, so only the test's HTTP proxy can lead to the node.

    The proxy requires the login me:a/b, and forwards every tunnel to the node.
    """
    requests = []
    tunnels = set()

    async def copy(reader, writer):
        try:
            while data := await reader.read(1 << 16):
                writer.write(data)
        finally:
            writer.close()

    async def tunnel(reader, writer):
        tunnels.add(asyncio.current_task())
        requests.append(await reader.readuntil(b"\r\n\r\n"))
        if base64.b64encode(b"me:a/b") not in requests[-1]:
            writer.write(b"HTTP/1.1 407 Proxy Authentication Required\r\n\r\n")
            return writer.close()
        from_node, to_node = await asyncio.open_connection(*node.client["n1"].split(":"))
        writer.write(b"HTTP/1.1 200 OK\r\n\r\n")
        return await asyncio.gather(copy(reader, to_node), copy(from_node, writer), return_exceptions=True)

    async with await asyncio.start_server(tunnel, "127.0.0.1", 0) as server:
        address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        monkeypatch.setenv("no_grpc_proxy", "other.test")
        monkeypatch.setenv("grpc_proxy", f"http://me:a%2Fb@{address}")
        async with raftkv.AsyncClient("cluster.test:2379", tls=node.tls, timeout=60) as client:
            await client.put("through", "a proxy")
        assert all(request.startswith(b"CONNECT cluster.test:2379 HTTP/1.1\r\n") for request in requests)
        status = ("status", "--endpoints=cluster.test:2379", f"--cacert={node.ca}", "--timeout=60")
        code, output = await run(*status, f"--cert={node.user.cert}", f"--key={node.user.key}")
        assert code == 0, output
        monkeypatch.setenv("grpc_proxy", f"http://{address}")
        assert "the proxy answered '407 Proxy Authentication Required'" in (await run(*status))[1]
        await asyncio.wait(tunnels)


def test_clients_follow_the_members_as_far_as_they_were_told_to(tmp_path):
    """Three clients are given only n1, which n2 then replaces as the only member.

    With discover="all", a client adds n2 at once. By default, it adds n2 only when n1 is gone. With "none", it never
    does.
    """
    with Nodes(tmp_path, 1) as nodes:
        old = nodes.client["n1"]
        new = nodes.client["n2"]
        nodes.start("n1")
        with (
            raftkv.Client(old, timeout=60) as default,
            raftkv.Client(old, timeout=60, discover="all") as eager,
            raftkv.Client(old, timeout=60, discover="none") as fixed,
            default.watch("k") as watch,
        ):
            eager.put("k", "1")
            fixed.get("k")
            nodes.start("n2", "--join", old)
            until(lambda: eager.endpoints == (old, new))
            until(lambda: not any(member.is_learner for member in eager.cluster.members()))
            default.cluster.move_leader("n2")
            # The default client has learned n2's address, but does not use it yet.
            until(lambda: new in default.async_client._context.pool.members._advertised)
            assert default.endpoints == (old,)
            eager.cluster.remove("n1")
            nodes.kill("n1")
            default.put("k", "2")
            assert [watch.get(60).value for _ in range(2)] == [b"1", b"2"]
            assert default.endpoints == (old, new)
            with pytest.raises(raftkv.Unavailable):
                fixed.get("k", timeout=0.5)


def test_a_client_does_not_follow_into_a_cluster_that_was_founded_again(tmp_path):
    """The client is given n2, and learns the address of n1. Both die, and a new cluster starts at n1's address."""
    with Nodes(tmp_path, 1) as nodes:
        nodes.start("n1")
        nodes.start("n2", "--join", nodes.client["n1"])
        with raftkv.Client(nodes.client["n2"], timeout=60) as client:
            client.put("k", "v")
            until(lambda: nodes.client["n1"] in client.async_client._context.pool.members._advertised)
            nodes.kill("n1")
            nodes.kill("n2")
            shutil.rmtree(tmp_path / "n1")
            nodes.start("n1")
            with raftkv.Client(nodes.client["n1"], timeout=60) as other:
                other.put("k", "another cluster's")
            with pytest.raises(raftkv.Unavailable):
                client.get("k", timeout=3)
