"""With --listen-client-http-urls, a real node serves gRPC and HTTP at separate addresses."""

from __future__ import annotations

import contextlib
import http.client
import ssl
import subprocess

import grpc
import pytest

from raftkv._pb.kv_pb2 import RangeRequest, RangeResponse
from raftkv.local.certificates import cluster_certificates
from tests.support.clusters import get_json
from tests.support.commands import NODE
from tests.support.ports import own_port
from tests.support.waiting import until

pytestmark = pytest.mark.integration


def status_of(port, context, path, body=None):
    """Send an HTTP request, with TLS if there is a `context`, and return the status of the answer."""
    if context is None:
        connection = http.client.HTTPConnection("127.0.0.1", port, timeout=30)
    else:
        connection = http.client.HTTPSConnection("127.0.0.1", port, timeout=30, context=context)
    with contextlib.closing(connection):
        connection.request("POST" if body else "GET", path, body)
        return connection.getresponse().status


def test_each_address_serves_its_own_protocol(tmp_path):
    """The port `client` serves only gRPC. `secure` serves only HTTPS with a client certificate, and `plain` HTTP."""
    node, user = cluster_certificates(tmp_path / "tls", "127.0.0.1")
    client, secure, plain, peer = (own_port() for _ in range(4))
    flags = [
        *("--name=a", f"--data-dir={tmp_path / 'data'}", f"--listen-peer-urls=http://127.0.0.1:{peer}"),
        f"--listen-client-urls=https://127.0.0.1:{client}",
        f"--listen-client-http-urls=https://127.0.0.1:{secure},http://127.0.0.1:{plain}",
        *(f"--cert-file={node.cert}", f"--key-file={node.key}", f"--trusted-ca-file={node.ca}"),
    ]
    anonymous, known = (ssl.create_default_context(cafile=user.ca) for _ in range(2))
    known.load_cert_chain(user.cert, user.key)
    credentials = grpc.ssl_channel_credentials(user.ca.read_bytes(), user.key.read_bytes(), user.cert.read_bytes())

    def get(port):
        """Read the key "k" by gRPC."""
        with grpc.secure_channel(f"127.0.0.1:{port}", credentials) as channel:
            call = channel.unary_unary("/etcdserverpb.KV/Range", response_deserializer=RangeResponse.FromString)
            return call(RangeRequest(key=b"k", serializable=True).SerializeToString(), timeout=30)

    with (tmp_path / "log").open("wb") as log:
        process = subprocess.Popen([*NODE, *flags], stdout=log, stderr=log)
    try:
        until(lambda: get_json(f"127.0.0.1:{plain}", "/health").get("health") == "true")
        assert [status_of(secure, known, path) for path in ("/version", "/metrics")] == [200, 200]
        until(lambda: status_of(secure, known, "/v3/kv/put", '{"key": "aw=="}') == 200)
        assert get(client).count == 1
        with pytest.raises(grpc.RpcError, match="serves HTTP, but not gRPC"):
            get(secure)
        # HTTP on the gRPC port, HTTPS without a certificate, and plain HTTP on the TLS port all fail in some way.
        for port, context in ((client, known), (secure, anonymous), (secure, None)):
            with contextlib.suppress(OSError, http.client.HTTPException):
                assert status_of(port, context, "/version") != 200
    finally:
        process.kill()
        process.wait()
