"""The SDK and the commands over TLS, against a real etcd that asks for client certificates."""

from __future__ import annotations

import asyncio
import json
import re
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

import pytest

from raftkv.client import TLS, AsyncClient, Client, ConfigError, Unavailable
from raftkv.local.certificates import Authority, CertificateFiles
from raftkv.local.layout import TLS_FOLDER
from tests.support.clusters import Etcdctl, running_cluster
from tests.support.commands import environment, run_raftkv

pytestmark = [pytest.mark.full, pytest.mark.system, pytest.mark.integration]


@dataclass(frozen=True)
class TlsEtcd:
    """An etcd that speaks TLS only, and the files of a client."""

    endpoint: str
    tls: TLS
    ca: Path
    cert: Path
    key: Path

    @property
    def flags(self) -> tuple[str, ...]:
        return f"--cacert={self.ca}", f"--cert={self.cert}", f"--key={self.key}"


@pytest.fixture(scope="module")
def secured(tmp_path_factory: pytest.TempPathFactory) -> Iterator[TlsEtcd]:
    """One member that holds ready=yes, and whose certificate is valid for 127.0.0.1 and localhost."""
    with running_cluster("etcd", tmp_path_factory.mktemp("tls"), 1, tls=True) as etcd:
        files = CertificateFiles.named(etcd.local.directory / TLS_FOLDER, "root")
        with Client(f"https://{etcd.endpoints[0]}", tls=etcd.local.tls, timeout=60) as client:
            client.put("ready", "yes")
        yield TlsEtcd(etcd.endpoints[0], etcd.local.tls, files.ca, files.cert, files.key)


async def test_everything_goes_over_tls(secured: TlsEtcd) -> None:
    async with AsyncClient(secured.endpoint, tls=secured.tls, timeout=30) as client:
        await client.put("k", "v")
        item = await client.get("k")
        assert item is not None
        assert item.text == "v"
        async with client.watch("w") as watch, client.lock("l") as lock:
            await client.put("w", "1", guards=[lock.guard()])
            assert (await anext(watch)).value == b"1"
        async with client.lease(30) as lease:
            assert lease.id in await client.leases()
        async with client.election("e").campaign("me"):
            leader = await client.election("e").leader()
            assert leader is not None
            assert leader.value == b"me"
    etcdctl = Etcdctl((f"https://{secured.endpoint}",), secured.flags)
    assert await asyncio.to_thread(etcdctl, "get", "k", "--print-value-only") == "v\n"


# The test starts about thirty processes.
@pytest.mark.timeout(300)
def test_commands_over_tls(secured: TlsEtcd, tmp_path: Path) -> None:
    names = {"CACERT": str(secured.ca), "CERT": str(secured.cert), "KEY": str(secured.key)}
    flags = secured.flags
    endpoint = f"--endpoints=https://{secured.endpoint}"

    def raftkv(*arguments: str, **variables: str) -> tuple[int, str, str]:
        """Run a command with these variables, and return its exit code, stdout and stderr."""
        done = run_raftkv("--timeout", "30s", *arguments, env=environment(**variables))
        return done.returncode, done.stdout, done.stderr

    assert raftkv("put", "cli", "1", endpoint, *flags) == (0, "OK\n", "")
    # Variables with either prefix can name the files, and flags override them.
    for prefix in ("RAFTKV_", "ETCDCTL_"):
        variables = {f"{prefix}{name}": path for name, path in names.items()}
        shown = raftkv("get", "cli", **variables, **{f"{prefix}ENDPOINTS": f"https://{secured.endpoint}"})
        assert shown == (0, "cli\n1\n", "")
        assert raftkv(*flags, endpoint, "get", "cli", **{f"{prefix}CACERT": "nosuch"}) == shown
    for words in ("status", "status --cluster", "health", "hash", "lease list", "member list", "defrag"):
        code, _, error = raftkv(*words.split(), endpoint, *flags)
        assert code == 0, words
        assert error == "", words
    code, out, _ = raftkv("lease", "grant", "100", "-o", "json", endpoint, *flags)
    assert code == 0
    lease = f"{json.loads(out)['ID']:x}"
    assert raftkv("lease", "keep-alive", "--once", lease, endpoint, *flags)[0] == 0
    assert raftkv("lease", "revoke", lease, endpoint, *flags)[0] == 0
    assert raftkv("snapshot", "save", str(tmp_path / "snap"), endpoint, *flags)[0] == 0
    # A child of `lock` or `watch` inherits the TLS settings. `lock` returns its exit code, and `watch` fails with it.
    script = f"{sys.executable} -m raftkv get cli --print-value-only; exit 9"
    assert raftkv("lock", "l", endpoint, *flags, "--", "sh", "-c", script) == (9, "1\n", "")
    code, out, error = raftkv("watch", "cli", "--rev", "1", endpoint, *flags, "--", "sh", "-c", script)
    assert code == 1, error
    assert out == "PUT\ncli\n1\n1\n", error
    # Without the CA, each command fails with the reason, and the backup leaves no partial file.
    with ThreadPoolExecutor() as pool:
        commands = ("get cli", "status", "snapshot save nothing")
        for code, out, error in pool.map(lambda words: raftkv(*words.split(), endpoint, "--timeout", "4s"), commands):
            assert code == 1, error
            assert out == "", error
            assert "its certificate was rejected" in error, error
    assert not Path("nothing.part").exists()


async def test_the_bytes_of_the_files_do_as_well(secured: TlsEtcd) -> None:
    """`TLS` accepts the content of the files in place of their paths, and does not show the key."""
    tls = TLS(
        ca=secured.ca.read_bytes(), cert=secured.cert.read_bytes(), key=secured.key.read_bytes(),
        server_name="localhost",
    )  # fmt: skip
    assert "PRIVATE" not in repr(tls)
    async with AsyncClient(secured.endpoint, tls=tls, timeout=30) as client:
        assert await client.get("ready") is not None


async def refusal(secured: TlsEtcd, tls: TLS | None) -> str:
    """Assert that a put with these settings fails without hanging, and return the error's text."""
    began = time.monotonic()
    async with AsyncClient(secured.endpoint, tls=tls, timeout=4) as client:
        with pytest.raises(Unavailable) as caught:
            await client.put("k", "v")
    assert time.monotonic() - began < 20
    return str(caught.value)


async def test_what_does_not_fit_is_refused(secured: TlsEtcd, tmp_path: Path) -> None:
    other = Authority(tmp_path).issue("client")
    rejected = "its certificate was rejected"
    unreachable = "no endpoint could be reached"
    # Each case has the client's settings, and a pattern for the error.
    cases = {
        "a server of another authority": (TLS(ca=other.ca, cert=secured.cert, key=secured.key), rejected),
        "a server of no public authority": (TLS(cert=secured.cert, key=secured.key), rejected),
        "a server of another name": (TLS(ca=secured.ca, server_name="other.test"), "other.test|Hostname Verification"),
        "a client of another authority": (TLS(ca=secured.ca, cert=other.cert, key=other.key), unreachable),
        "a client without a certificate": (TLS(ca=secured.ca), unreachable),
        "plain text": (None, unreachable),
    }
    # The cases run together, because each waits for its whole timeout.
    texts = await asyncio.gather(*(refusal(secured, tls) for tls, _ in cases.values()))
    for (case, (_, expected)), text in zip(cases.items(), texts, strict=True):
        assert re.search(expected, text), case
    assert f"{unreachable}: {secured.endpoint}" in texts[0]


def test_a_scheme_must_fit(secured: TlsEtcd) -> None:
    with pytest.raises(ConfigError, match="needs TLS"):
        Client(f"https://{secured.endpoint}")
    with pytest.raises(ConfigError, match="without TLS"):
        Client(f"http://{secured.endpoint}", tls=secured.tls)
