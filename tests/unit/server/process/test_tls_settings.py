"""Settings and files of TLS that a node refuses, and what it says of ports that others can reach."""

from datetime import timedelta

import pytest
from cryptography.hazmat.primitives import serialization

from raftkv.local.certificates import Authority
from raftkv.server.errors import ConfigError
from raftkv.server.process.tls import NodeTls
from raftkv.server.settings.config import NodeConfig

CLIENTS = {"cert_file": "c", "key_file": "k"}
PEERS = {"peer_cert_file": "c", "peer_key_file": "k", "peer_trusted_ca_file": "a"}
PUBLIC = {"listen_client": "127.0.0.1:1,192.0.2.1:1"}


def config(**settings):
    return NodeConfig(name="n1", data_dir="unused", **settings)


@pytest.mark.parametrize(
    ("settings", "field", "text"),
    [
        ({"cert_file": "c"}, "key_file", "--cert-file needs it"),
        ({**CLIENTS, "client_cert_auth": True}, "trusted_ca_file", "--client-cert-auth needs it"),
        ({**PEERS, "peer_trusted_ca_file": ""}, "peer_trusted_ca_file", "missing"),
        ({**CLIENTS, "listen_peer": "https://a:1"}, "listen_peer", "needs --peer-cert-file"),
        ({**CLIENTS, "listen_client": "http://a:1,http://b:1"}, "listen_client", "use https://"),
        ({**CLIENTS, "listen_client": "https://a:1,http://a:1"}, "listen_client", "the ports must differ"),
        ({**PEERS, "listen_peer": "https://a:1,http://b:1"}, "listen_peer", "use https://"),
        ({"listen_metrics_urls": "https://a:1"}, "listen_metrics_urls", "needs --cert-file"),
        ({**CLIENTS, "client_crl_file": "r"}, "trusted_ca_file", "--client-crl-file needs it"),
        ({**CLIENTS, "client_cert_allowed_hostname": "h"}, "trusted_ca_file", "missing"),
        ({"peer_crl_file": "r"}, "peer_cert_file", "--peer-crl-file needs it"),
        ({"tls_min_version": "TLS1.3", "tls_max_version": "TLS1.2"}, "tls_max_version", "at least"),
        ({"cipher_suites": "AES128-SHA"}, "cipher_suites", "use Go's names"),
        ({"cipher_suites": "TLS_RSA_WITH_RC4_128_SHA"}, "cipher_suites", "not supported"),
        ({"cipher_suites": "TLS_AES_128_GCM_SHA256", "tls_max_version": "TLS1.2"}, "cipher_suites", "no suite"),
        ({"listen_metrics": "127.0.0.1:2379"}, "listen_metrics", "another port"),
        ({"cors": "https://a.example/page"}, "cors", "without a path"),
    ],
)
def test_settings_that_do_not_fit(settings, field, text):
    """The error blames the setting `field`, and contains `text`."""
    with pytest.raises(ConfigError, match=text) as refused:
        config(**settings)
    assert refused.value.field == field


def test_files_that_cannot_be_used(tmp_path):
    authority = Authority(tmp_path)
    good, old = authority.issue("good"), authority.issue("old", valid_for=timedelta(days=-1))
    key = serialization.load_pem_private_key(good.key.read_bytes(), None)
    encryption = serialization.BestAvailableEncryption(b"word")
    (tmp_path / "locked").write_bytes(
        key.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, encryption)
    )
    (tmp_path / "short").write_bytes(good.cert.read_bytes()[:200])
    for cert_file, key_file, text in (
        (old.cert, old.key, "cert_file: the certificate expired on"),
        (good.cert, old.key, "key_file: this is not the key of"),
        (good.cert, tmp_path / "locked", "the key is encrypted"),
        (good.cert, tmp_path / "none", "key_file: cannot read"),
        (good.cert, good.key.read_text(), "key_file: this is the content of a PEM file, not its path$"),
        (tmp_path / "short", good.key, "truncated certificate"),
    ):
        with pytest.raises(ConfigError, match=text):
            NodeTls(config(cert_file=str(cert_file), key_file=str(key_file)))


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_files_that_were_saved_on_windows(tmp_path, encoding):
    files = Authority(tmp_path).issue("node")
    for path in (files.ca, files.cert, files.key):
        path.write_text(path.read_text(), encoding=encoding, newline="\r\n")
    tls = NodeTls(config(cert_file=str(files.cert), key_file=str(files.key), trusted_ca_file=str(files.ca)))
    assert len(tls.client_port.context().get_ca_certs()) == 1


@pytest.mark.parametrize(
    ("settings", "has_auth", "exposure"),
    [
        ({}, False, ""),
        (PUBLIC, False, "clients reach 192.0.2.1:1 without TLS and authentication"),
        (PUBLIC, True, "clients reach 192.0.2.1:1 without TLS"),
        (PUBLIC | CLIENTS, False, "clients reach 192.0.2.1:1 without authentication"),
        (PUBLIC | CLIENTS, True, ""),
        (PUBLIC | CLIENTS | {"trusted_ca_file": "a"}, False, ""),
        ({"listen_peer": "192.0.2.1:2"} | PEERS, False, ""),
        ({"listen_peer": "192.0.2.1:2", "allow_plaintext": True} | PEERS, True, "peers reach 192.0.2.1:2 without TLS"),
    ],
)
def test_exposure(settings, has_auth, exposure):
    """`exposure` describes the ports that other machines can reach without protection, and is otherwise empty.

    `has_auth` says that passwords are required. A trusted CA makes the node require client certificates instead.
    """
    assert config(**settings).exposure(has_auth) == exposure
