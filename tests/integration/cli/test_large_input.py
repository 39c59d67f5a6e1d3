"""Commands refuse a wrong, huge file with a short message, and still accept the largest input that a node does."""

from __future__ import annotations

import contextlib
import resource
import subprocess
from pathlib import Path

import pytest

from raftkv import Client
from tests.support.clusters import running_cluster
from tests.support.commands import RAFTKV, environment, run_raftkv
from tests.support.ports import own_port

pytestmark = [pytest.mark.integration, pytest.mark.timeout(600)]

MIB = 1 << 20
full = pytest.mark.full


@pytest.mark.parametrize(
    ("words", "start", "filler", "code", "text"),
    [
        ("put key", b"", b"\xff", 1, "more than 64 MiB"),
        pytest.param("import", b'{"items":[', b'{"key":"a","value":"b"},', 1, "up to 96 MiB", marks=full),
        pytest.param("import", b"{", b'"name":"text",', 1, "up to 96 MiB", marks=full),
        pytest.param("import", b'{"key":"a","value":"', b"a", 1, "up to 96 MiB", marks=full),
        pytest.param("txn", b"", b"a", 2, "over 96 MiB", marks=full),
        pytest.param("txn", b"", b'mod("k") = "0"\n', 2, "over 100,000 lines", marks=full),
        pytest.param("node --config /dev/stdin", b"", b"a", 2, "larger than 1 MiB", marks=full),
        pytest.param("get key --cacert /dev/stdin", b"", b"a", 2, "larger than 64 MiB", marks=full),
        pytest.param("node --config-file /dev/stdin", b"", b"a", 2, "larger than 1 MiB", marks=full),
    ],
)
def test_endless_input_is_refused_at_a_stated_limit(
    words: str, start: bytes, filler: bytes, code: int, text: str, tmp_path: Path
) -> None:
    """The command has 1 GiB of memory, and its stdin never ends. No node is running."""
    with subprocess.Popen(
        [*RAFTKV, *words.split()],
        stdin=subprocess.PIPE,
        stderr=subprocess.PIPE,
        bufsize=0,
        cwd=tmp_path,
        env=environment(RAFTKV_ENDPOINTS=f"127.0.0.1:{own_port()}"),
        preexec_fn=lambda: resource.setrlimit(resource.RLIMIT_AS, (1024 * MIB, 1024 * MIB)),
    ) as process:
        with contextlib.suppress(BrokenPipeError):
            process.stdin.write(start)
            while True:
                process.stdin.write(filler * 100_000)
        error = process.stderr.read().decode()
    assert process.returncode == code, error
    assert text in error
    assert len(error) < 1000


@full
def test_the_largest_values_pass_through_every_command(tmp_path: Path) -> None:
    """The export has two values of nearly 64 MiB. One is in base64, and the other takes six characters for a byte."""
    values = {"binary": b"\xff" * (64 * MIB - 1000), "escaped": b"\x01" * (64 * MIB - 1000)}
    with (
        running_cluster("raftkv", tmp_path, 1, arguments=("--max-request-bytes", str(64 * MIB))) as cluster,
        Client(cluster.endpoints, timeout=200) as client,
    ):
        env = environment(RAFTKV_ENDPOINTS=cluster.endpoints[0], RAFTKV_TIMEOUT="200s")
        run_raftkv("put", "old/binary", input=values["binary"], text=False, env=env, code=0)
        run_raftkv("txn", input=b'\nput old/escaped "%s"\n' % values["escaped"], text=False, env=env, code=0)
        run_raftkv("export", "old/", tmp_path / "export", env=env, code=0)
        run_raftkv("import", tmp_path / "export", "--prefix", "old/", "--to", "new/", env=env, code=0)
        (tmp_path / "export").unlink()
        # The comparison comes first, because pytest would try to print the difference.
        are_equal = [client.get(f"new/{name}").value == value for name, value in values.items()]
        assert are_equal == [True, True]
