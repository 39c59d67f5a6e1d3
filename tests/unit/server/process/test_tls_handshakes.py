"""Each TLS setting, and each kind of replaced file, as the other side of a real handshake sees it."""

import asyncio
import contextlib
import ipaddress
import ssl
from datetime import UTC, datetime, timedelta

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from structlog.testing import capture_logs

from raftkv.rpc.server import Server
from raftkv.server.environment import Environment
from raftkv.server.errors import ConfigError
from raftkv.server.http import probes
from raftkv.server.http.router import HttpRouter
from raftkv.server.process import tls as tls_module
from raftkv.server.process.tls import NodeTls
from raftkv.server.settings import cipher_suites
from raftkv.server.settings.config import NodeConfig
from tests.support.waiting import eventually

TLS_1_2, TLS_1_3 = ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3
CLIENT_AUTH, SERVER_AUTH = x509.ExtendedKeyUsageOID.CLIENT_AUTH, x509.ExtendedKeyUsageOID.SERVER_AUTH


def day(number):
    return datetime.now(UTC) + timedelta(days=number)


class Certificate:
    """A key and a certificate, saved as NAME.key and NAME.pem. The file also has any intermediate CA.

    `days` is the period of validity relative to today. Without an issuer, the certificate is self-signed.
    `usages` is the extended key usage, if any.
    """

    def __init__(
        self,
        directory,
        name,
        issuer=None,
        *,
        is_ca=False,
        days=(-1, 90),
        hosts=("127.0.0.1",),
        usages=(),
        constraints=None,
    ):
        self.key = ec.generate_private_key(ec.SECP256R1())
        self.serial = x509.random_serial_number()
        self.subject = x509.Name.from_rfc4514_string(f"CN={name}")
        signer = issuer or self
        names = [x509.IPAddress(ipaddress.ip_address(h)) if h[0].isdigit() else x509.DNSName(h) for h in hosts]
        builder = x509.CertificateBuilder(
            signer.subject, self.subject, self.key.public_key(), self.serial, *map(day, days)
        )
        builder = builder.add_extension(constraints or x509.BasicConstraints(is_ca, None), critical=True)
        builder = builder.add_extension(x509.SubjectAlternativeName(names), critical=False)
        if usages:
            builder = builder.add_extension(x509.ExtendedKeyUsage(usages), critical=False)
        self.pem = builder.sign(signer.key, hashes.SHA256()).public_bytes(Encoding.PEM)
        self.chain = self.pem + issuer.chain if issuer else b""
        self.file = directory / f"{name}.pem"
        self.key_file = directory / f"{name}.key"
        self.file.write_bytes(self.chain or self.pem)
        self.key_file.write_bytes(self.key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))


class Ports:
    """A CA, and real servers that use a node's TLS and require a client certificate from that CA.

    `own` is the server's certificate, with the common name "node". `user` is the default client's, named "user".
    """

    def __init__(self, directory):
        self.directory = directory
        self.servers = []
        self.crl = directory / "crl"
        self.ca = Certificate(directory, "ca", is_ca=True)
        self.own = self.issue("node")
        self.user = self.issue("user")

    def issue(self, name, issuer=None, **details):
        return Certificate(self.directory, name, issuer or self.ca, **details)

    def revoke(self, *certificates, encoding=Encoding.PEM):
        """Write a revocation list with exactly these certificates. It is past its date of renewal, which is allowed."""
        entries = [x509.RevokedCertificateBuilder(each.serial, day(-2)).build() for each in certificates]
        builder = x509.CertificateRevocationListBuilder(self.ca.subject, day(-2), day(-1), [], entries)
        self.crl.write_bytes(builder.sign(self.ca.key, hashes.SHA256()).public_bytes(encoding))

    def node_tls(self, own, **settings):
        files = {"cert_file": own.file, "key_file": own.key_file, "trusted_ca_file": self.ca.file}
        files |= {f"peer_{name}": path for name, path in files.items()}
        return NodeTls(NodeConfig(name="n1", data_dir="unused", **{k: str(v) for k, v in (files | settings).items()}))

    async def serve(self, side="client", **settings):
        """Start a server with the TLS of the node's "client" or "peer" port. Later sessions connect to this server."""
        self.tls = self.node_tls(self.own, **settings)
        server = Server({})
        self.servers.append(server)
        server.tls = getattr(self.tls, f"{side}_port")
        HttpRouter({"/version": probes.version}, None, ()).attach(server)
        self.number = await server.bind("127.0.0.1:0")
        await server.start()

    def reload(self):
        """Make the node read its TLS files again, and return what it logs."""
        with capture_logs() as events:
            for port in self.tls.ports:
                port.reload()
        return str(events)

    async def session(self, user=None, version=None, ciphers=None):
        """Return the TLS session if a request is answered, and None otherwise."""
        user = user or self.user
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.load_verify_locations(self.ca.file)
        context.load_cert_chain(user.file, user.key_file)
        if version:
            context.minimum_version = context.maximum_version = version
        if ciphers:
            context.set_ciphers(ciphers)
        with contextlib.suppress(OSError):
            reader, writer = await asyncio.open_connection("127.0.0.1", self.number, ssl=context)
            try:
                session = writer.get_extra_info("ssl_object")
                writer.write(b"GET /version HTTP/1.1\r\nHost: a\r\n\r\n")
                return session if b" 200 " in await reader.readline() else None
            finally:
                writer.transport.abort()
        return None

    async def served_serial(self):
        return int((await self.session()).getpeercert()["serialNumber"], 16)


@pytest.fixture
async def ports(tmp_path):
    ports = Ports(tmp_path)
    yield ports
    for server in ports.servers:
        await server.stop(0)


both_sides = pytest.mark.parametrize("side", ["client", "peer"])


@both_sides
@pytest.mark.parametrize(
    ("settings", "versions"),
    [
        ({}, [TLS_1_2, TLS_1_3]),
        ({"tls_min_version": "TLS1.3"}, [TLS_1_3]),
        ({"tls_max_version": "TLS1.2"}, [TLS_1_2]),
        ({"cipher_suites": "TLS_AES_128_GCM_SHA256"}, [TLS_1_3]),
    ],
)
async def test_versions(ports, side, settings, versions):
    """A port accepts exactly these `versions`. A list with only suites of TLS 1.3 turns TLS 1.2 off."""
    await ports.serve(side, **settings)
    assert [each for each in (TLS_1_2, TLS_1_3) if await ports.session(version=each)] == versions


@both_sides
async def test_cipher_suites(ports, side):
    await ports.serve(side, cipher_suites="TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305,TLS_RSA_WITH_3DES_EDE_CBC_SHA")
    assert (await ports.session(version=TLS_1_2)).cipher()[0] == "ECDHE-ECDSA-CHACHA20-POLY1305"
    assert not await ports.session(version=TLS_1_2, ciphers="ECDHE+AESGCM")


@both_sides
async def test_an_allowed_common_name_may_contain_spaces(ports, side):
    await ports.serve(side, **{f"{side}_cert_allowed_cn": "other, etcd user"})
    assert await ports.session(ports.issue("etcd user"))
    assert not await ports.session(ports.issue("stranger"))
    assert not await ports.session(ports.user)


async def test_an_exact_common_name_does_not_admit_its_words(ports):
    await ports.serve("peer", peer_cert_allowed_cn="other, etcd user", peer_cert_exact_cn=True)
    assert await ports.session(ports.issue("etcd user"))
    assert await ports.session(ports.issue("other"))
    assert not await ports.session(ports.user)


@pytest.mark.parametrize("names", ["node other", "node;other", "node\nother"])
async def test_a_node_refuses_a_list_in_which_no_comma_separates_its_own_name(ports, names):
    with pytest.raises(ConfigError, match="lacks this node's name 'node'; write 'node,other'"):
        ports.node_tls(ports.own, peer_cert_allowed_cn=names)
    # The name is a word of another name here, but it is also listed by itself.
    await ports.serve("peer", peer_cert_allowed_cn=f"{names},node")
    assert await ports.session(ports.own)


async def test_the_corrected_list_keeps_other_names_with_spaces(ports):
    with pytest.raises(ConfigError, match="write 'etcd peer,node,other'"):
        ports.node_tls(ports.own, peer_cert_allowed_cn="etcd peer,node other")


@pytest.mark.parametrize("allowed", ["", "München", "München,etcd peer"])
async def test_a_node_starts_with_a_subject_in_latin_1(ports, allowed):
    """OpenSSL writes such a T61String with `string_mask=default`, but `cryptography` cannot decode it."""
    own = ports.issue("Munchen")
    der = ssl.PEM_cert_to_DER_cert(own.pem.decode()).replace(b"\x0c\x07Munchen", b"\x14\x07M\xfcnchen")
    assert b"M\xfcnchen" in der
    own.file.write_text(ssl.DER_cert_to_PEM_cert(der))
    assert ports.node_tls(own, peer_cert_allowed_cn=allowed).ports


async def test_a_certificate_with_unreadable_extensions_needs_a_list_of_peers(ports, caplog):
    """OpenSSL accepts a path length in a certificate that is no CA, but `cryptography` reads none of its extensions."""
    constraints = x509.UnrecognizedExtension(x509.ExtensionOID.BASIC_CONSTRAINTS, bytes.fromhex("3003020100"))
    odd = ports.issue("odd", usages=[CLIENT_AUTH, SERVER_AUTH], constraints=constraints)
    with pytest.raises(ConfigError, match=r"extensions cannot be read \(path_length.* --peer-cert-allowed-cn"):
        ports.node_tls(odd)
    ports.node_tls(odd, peer_cert_allowed_cn="odd")
    await ports.serve("peer")
    assert not await ports.session(odd)
    await eventually(lambda: "its extensions cannot be read" in caplog.text)
    await ports.serve("peer", peer_cert_allowed_cn="odd")
    assert await ports.session(odd)


async def test_the_peer_port_refuses_a_certificate_that_is_only_for_clients(ports, caplog):
    await ports.serve("peer")
    assert not await ports.session(ports.issue("shop", usages=[CLIENT_AUTH]))
    await eventually(lambda: "its extended key usage lacks serverAuth" in caplog.text)
    # The manual and kubeadm give a node both usages.
    assert await ports.session(ports.issue("n2", usages=[CLIENT_AUTH, SERVER_AUTH]))
    assert await ports.session(ports.issue("n3", usages=()))


@pytest.mark.parametrize(
    ("side", "settings"),
    [("client", {}), ("peer", {"peer_cert_allowed_cn": "shop"}), ("peer", {"peer_cert_allowed_hostname": "127.0.0.1"})],
)
async def test_the_client_port_and_a_list_of_peers_need_no_usage_for_servers(ports, side, settings):
    await ports.serve(side, **settings)
    assert await ports.session(ports.issue("shop", usages=[CLIENT_AUTH]))


async def test_a_damaged_certificate_in_the_chain_is_rejected_with_a_reason(ports, caplog):
    ports.revoke(ports.user)
    await ports.serve(client_crl_file=ports.crl)
    spare = ssl.PEM_cert_to_DER_cert(ports.issue("spare", hosts=("abcdef",)).pem.decode())
    damaged = ssl.DER_cert_to_PEM_cert(spare.replace(b"abcdef", b"ab\xff\xfeef"))
    ports.user.file.write_bytes(ports.user.chain + damaged.encode())
    assert not await ports.session()
    await eventually(lambda: "cannot be decoded" in caplog.text)


def test_openssl_knows_every_suite():
    for name in cipher_suites._TLS_1_2_SUITES:
        ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER).set_ciphers(cipher_suites.openssl_ciphers(name))


async def test_a_node_dials_with_its_own_settings(ports):
    """A dialling node enforces its own minimum version and its own revocation list."""
    await ports.serve("peer", tls_max_version="TLS1.2")
    address = f"127.0.0.1:{ports.number}"
    (await ports.node_tls(ports.user).dial_peer(address, 30)).abort("done")
    with pytest.raises(OSError):
        await ports.node_tls(ports.user, tls_min_version="TLS1.3").dial_peer(address, 30)
    ports.revoke(ports.own)
    with pytest.raises(OSError, match="is revoked"):
        await ports.node_tls(ports.user, peer_crl_file=ports.crl).dial_peer(address, 30)


async def test_an_unexpected_error_is_logged_and_costs_one_attempt(ports, monkeypatch):
    await ports.serve("peer")
    address = f"127.0.0.1:{ports.number}"
    environment = Environment.real(ports.node_tls(ports.user))
    with monkeypatch.context() as patched, capture_logs() as lines:
        # Calling None raises a TypeError inside the dial.
        patched.setattr(asyncio.get_running_loop(), "create_connection", None)
        for _ in range(2):
            # The caller gets an OSError, as for any peer that is unreachable.
            with pytest.raises(OSError, match="unexpected TypeError"):
                await environment.dial_peer(address, 30)
    assert [(line["event"], type(line["exc_info"])) for line in lines] == [("internal_error", TypeError)]
    (await environment.dial_peer(address, 30)).abort("done")


@both_sides
async def test_allowed_names(ports, side):
    """An allowed host name is matched with a certificate's alternative names, and not with its common name."""
    await ports.serve(side, **{f"{side}_cert_allowed_hostname": "a.example.org,192.0.2.1"})
    for host, is_allowed in {
        "A.example.org": True,
        "*.example.org": True,
        "192.0.2.1": True,
        "b.example.org": False,
        "*.org": False,
        "192.0.2.2": False,
    }.items():
        assert bool(await ports.session(ports.issue("a.example.org", hosts=[host]))) == is_allowed, host
    await ports.serve(side, **{f"{side}_cert_allowed_cn": "user"})
    assert await ports.session()
    assert not await ports.session(ports.own)


@both_sides
@pytest.mark.parametrize(("encoding", "version"), [(Encoding.PEM, TLS_1_2), (Encoding.DER, TLS_1_3)])
async def test_a_revocation_list_is_used_and_reloaded(ports, side, encoding, version):
    intermediate = ports.issue("intermediate", is_ca=True)
    users = [ports.user, ports.issue("below", intermediate), ports.issue("other")]

    async def admitted():
        return [bool(await ports.session(user, version)) for user in users]

    ports.revoke(ports.user, encoding=encoding)
    await ports.serve(side, **{f"{side}_crl_file": ports.crl})
    assert await admitted() == [False, True, True]
    # The server issues no session tickets, because a resumed session would not show the intermediate CA.
    assert not (await ports.session(users[2], version)).session.has_ticket
    # A new list takes effect although the node's own certificate has become unreadable.
    ports.revoke(intermediate, encoding=encoding)
    ports.own.file.write_text("a bad certificate does not hold the list up")
    ports.reload()
    assert await admitted() == [True, False, True]
    # A truncated list leaves the previous one in force, and a new node does not start with it.
    ports.crl.write_bytes(ports.crl.read_bytes()[:-40])
    assert "not a complete certificate revocation list" in ports.reload()
    assert await admitted() == [True, False, True]
    with pytest.raises(ConfigError, match=f"{side}_crl_file"):
        ports.node_tls(ports.user, **{f"{side}_crl_file": ports.crl})


async def test_an_expired_certificate_that_nobody_needs_is_only_logged(ports):
    ports.own.file.write_bytes(ports.own.pem + ports.issue("cross", is_ca=True, days=(-9, -5)).pem)
    await ports.serve()
    assert await ports.session()
    assert "certificate 2 is valid only from" in ports.reload()
    assert ports.tls.ports[0].expiries["cert_file"] > day(80)


async def test_a_certificate_is_taken_only_once_it_is_valid(ports, monkeypatch):
    """While the node's clock is 0.9 days behind, it keeps its old certificate instead of one from half a day ago."""

    class Yesterday(datetime):
        @classmethod
        def now(cls, tz=None):
            return day(-0.9)

    with monkeypatch.context() as patch:
        patch.setattr(tls_module, "datetime", Yesterday)
        await ports.serve()
        renewed = ports.issue("node", days=(-0.5, 90))
        assert "is not valid before" in ports.reload()
        assert await ports.served_serial() == ports.own.serial
    ports.reload()
    assert await ports.served_serial() == renewed.serial
