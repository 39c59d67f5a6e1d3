"""A real Vault keeps its secrets and its lock for high availability in a cluster of raftkv or of etcd."""

from __future__ import annotations

import contextlib
import http.client
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.compat.servers import running_server
from tests.support.clusters import Cluster, Etcdctl, get_json
from tests.support.ports import own_port
from tests.support.waiting import until

pytestmark = [pytest.mark.full, pytest.mark.integration, pytest.mark.system]

STAY_ON_THIS_MACHINE = {
    "OPTOUT_LICENSE_REPORTING": "true",
    # As soon as it is loaded, Vault's driver for Snowflake would query the clouds' metadata services and start D-Bus.
    "SNOWFLAKE_DISABLE_PLATFORM_DETECTION": "true",
    "DBUS_SESSION_BUS_ADDRESS": "disabled:",
}


class Vault:
    """One Vault server, and calls to it."""

    def __init__(self, folder: Path, endpoints: tuple[str, ...]) -> None:
        self.token = ""
        self._folder = folder
        self._address, cluster_address = (f"127.0.0.1:{own_port()}" for _ in range(2))
        storage = {
            "address": ",".join(f"http://{endpoint}" for endpoint in endpoints),
            "ha_enabled": "true",
            "request_timeout": "30s",
        }
        settings = {
            "storage": {"etcd": storage},
            "listener": {"tcp": {"address": self._address, "cluster_address": cluster_address, "tls_disable": True}},
            "api_addr": f"http://{self._address}",
            "cluster_addr": f"https://{cluster_address}",
            "disable_mlock": True,
        }
        (folder / "vault.json").write_text(json.dumps(settings))

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        with running_server(
            "vault", self._folder, "server", "-config=vault.json", environment=STAY_ON_THIS_MACHINE
        ) as process:
            until(lambda: get_json(self._address, "/v1/sys/seal-status"))
            yield
            process.terminate()
            process.wait(60)

    def unseal(self, key: str) -> None:
        """Returns when this server has the lock and is the active one."""
        self.call("PUT", "sys/unseal", key=key)
        until(lambda: get_json(self._address, "/v1/sys/health"))

    def call(self, method: str, path: str, **fields: object) -> Any:
        with contextlib.closing(http.client.HTTPConnection(self._address, timeout=60)) as connection:
            connection.request(method, f"/v1/{path}", json.dumps(fields), {"X-Vault-Token": self.token})
            with connection.getresponse() as response:
                body = response.read()
        assert response.status in (200, 204), body
        return json.loads(body or "{}")


def test_a_secret_outlasts_a_restart(raftkv_or_etcd: Cluster, etcdctl: Etcdctl, tmp_path: Path) -> None:
    """Vault has no storage but the cluster. After a restart, it takes its lock with a new lease, and has the secret."""

    def locks() -> list[dict[str, Any]]:
        return list(etcdctl.json("get", "--prefix", "/vault/core/lock/").get("kvs", []))

    vault = Vault(tmp_path, raftkv_or_etcd.endpoints)
    with vault.running():
        secrets = vault.call("PUT", "sys/init", secret_shares=1, secret_threshold=1)
        vault.token = secrets["root_token"]
        [key] = secrets["keys"]
        vault.unseal(key)
        [first_lock] = locks()
        vault.call("POST", "sys/mounts/shop", type="kv")
        vault.call("PUT", "shop/till", code="4711")
        assert vault.call("GET", "shop/till")["data"] == {"code": "4711"}
    with vault.running():
        vault.unseal(key)
        [second_lock] = locks()
        assert second_lock["lease"] != first_lock["lease"]
        assert vault.call("GET", "shop/till")["data"] == {"code": "4711"}
        assert vault.call("LIST", "shop/")["data"] == {"keys": ["till"]}
