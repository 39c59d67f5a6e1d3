"""A real CoreDNS answers from the records in the store, which is a cluster of raftkv or of etcd.

CoreDNS reads the addresses of web.shop.test from the keys under /skydns/test/shop/web/.
"""

from __future__ import annotations

import json
from pathlib import Path

import dns.exception
import dns.message
import dns.query
import dns.rcode
import pytest

from tests.compat.servers import running_server
from tests.support.clusters import Cluster, Etcdctl
from tests.support.ports import own_port
from tests.support.waiting import until

pytestmark = [pytest.mark.full, pytest.mark.integration, pytest.mark.system]

COREFILE = """
shop.test:{port} {{
    bind 127.0.0.1
    errors
    etcd {{
        endpoint {endpoints}
    }}
}}
"""


def look_up(name: str, port: int) -> set[str]:
    """The name's addresses, or else the response code. Empty while the server is down."""
    try:
        response = dns.query.tcp(dns.message.make_query(name, "A"), "127.0.0.1", port=port, timeout=10)
    except ConnectionError, dns.exception.Timeout:
        return set()
    return {str(record) for records in response.answer for record in records} or {dns.rcode.to_text(response.rcode())}


def test_records_are_answered_until_they_are_deleted(raftkv_or_etcd: Cluster, etcdctl: Etcdctl, tmp_path: Path) -> None:
    port = own_port()
    endpoints = " ".join(f"http://{endpoint}" for endpoint in raftkv_or_etcd.endpoints)
    (tmp_path / "Corefile").write_text(COREFILE.format(port=port, endpoints=endpoints))
    etcdctl("put", "/skydns/test/shop/web/one", json.dumps({"host": "192.0.2.1"}))
    with running_server("coredns", tmp_path):
        until(lambda: look_up("web.shop.test", port) == {"192.0.2.1"})
        etcdctl("put", "/skydns/test/shop/web/two", json.dumps({"host": "192.0.2.2"}))
        until(lambda: look_up("web.shop.test", port) == {"192.0.2.1", "192.0.2.2"})
        etcdctl("del", "--prefix", "/skydns/test/shop/web/")
        until(lambda: look_up("web.shop.test", port) == {"NXDOMAIN"})
