"""A real Traefik reads its routes from a cluster of raftkv or of etcd, and follows their changes with a watch."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.compat.servers import running_server
from tests.support.clusters import Cluster, Etcdctl, get_json
from tests.support.ports import own_port
from tests.support.waiting import until

pytestmark = [pytest.mark.full, pytest.mark.integration, pytest.mark.system]


def test_a_route_is_served_changed_and_removed(raftkv_or_etcd: Cluster, etcdctl: Etcdctl, tmp_path: Path) -> None:
    address = f"127.0.0.1:{own_port()}"
    settings = {
        "routers/shop/rule": "Path(`/old`)",
        "routers/shop/service": "shop",
        "routers/shop/middlewares/0": "version",
        # The backend is the store's own page /version, which saves a web server.
        "middlewares/version/replacePath/path": "/version",
        "services/shop/loadBalancer/servers/0/url": f"http://{raftkv_or_etcd.endpoints[0]}",
    }
    for key, value in settings.items():
        etcdctl("put", f"traefik/http/{key}", value)

    def served() -> list[str]:
        """Return the paths that Traefik forwards to the backend. `get_json` is empty for an error or a 404."""
        return [path for path in ("/old", "/new") if "etcdserver" in get_json(address, path)]

    with running_server(
        "traefik",
        tmp_path,
        "--global.checkNewVersion=false",
        "--global.sendAnonymousUsage=false",
        f"--entryPoints.web.address={address}",
        f"--providers.etcd.endpoints={','.join(raftkv_or_etcd.endpoints)}",
        "--providers.providersThrottleDuration=10ms",
    ):
        until(lambda: served() == ["/old"])
        etcdctl("put", "traefik/http/routers/shop/rule", "Path(`/new`)")
        until(lambda: served() == ["/new"])
        etcdctl("del", "--prefix", "traefik/http/routers/")
        until(lambda: served() == [])
