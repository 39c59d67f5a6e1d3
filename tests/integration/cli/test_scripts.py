"""`raftkv` in scripts: unset variables, empty pipes, backups that go elsewhere than into a file, writes in doubt.

The commands run against one real node. They exit with 1 for a failure, with 2 for bad usage, and with 3 if a write may
or may not have taken effect. `AnswerLost` is a proxy that lets nothing come back once certain bytes have passed to the
node, and then sets its event `happened`.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import resource
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from raftkv import Client
from raftkv.local import LocalCluster
from tests.support.commands import RAFTKV, ask_raftkv, call_raftkv, environment, run_raftkv
from tests.support.proxies import AnswerLost
from tests.support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.timeout(300)]


def raftkv_environment(endpoint: str) -> dict[str, str]:
    return environment(RAFTKV_ENDPOINTS=endpoint, RAFTKV_TIMEOUT="60s")


@pytest.fixture(scope="module")
def endpoint() -> Iterator[str]:
    with LocalCluster(1) as cluster:
        yield cluster.endpoints[0]


@pytest.fixture(scope="module")
def client(endpoint: str) -> Iterator[Client]:
    with Client(endpoint, timeout=60) as client:
        yield client


def run(endpoint: str, *words: str, **how: Any) -> tuple[int, bytes, str]:
    """Run a command in a new process, with an empty stdin by default. Return its exit code, stdout and stderr."""
    done = run_raftkv(*words, text=False, env=raftkv_environment(endpoint), **how)
    return done.returncode, done.stdout or b"", done.stderr.decode()


# ---- missing arguments and empty stdin ----


def test_a_value_that_was_not_given_overwrites_nothing(endpoint: str) -> None:
    assert run(endpoint, "put", "db", "precious") == (0, b"OK\n", "")
    code, out, error = run(endpoint, "put", "db")
    assert code == 2
    assert out == b""
    assert "nothing was written. To write an empty value: raftkv put KEY ''" in error
    assert run(endpoint, "put", "db", input=b"")[0] == 2
    assert run(endpoint, "get", "db", "--raw") == (0, b"precious", "")


@pytest.mark.parametrize(
    ("words", "given", "value"),
    [
        ([""], b"", b""),
        (["-"], b"", b""),
        (["-"], b"a\n", b"a\n"),
        ([], b"a\0\xff\n\n", b"a\0\xff\n\n"),
    ],
)
def test_a_value_that_was_given_is_written(
    endpoint: str, client: Client, words: list[str], given: bytes, value: bytes
) -> None:
    """`words` follow `put KEY`, and `given` is stdin. An empty value needs an explicit "" or "-"."""
    client.put("given", "before")
    assert run(endpoint, "put", "given", *words, input=given) == (0, b"OK\n", "")
    assert run(endpoint, "get", "given", "--raw") == (0, value, "")


def test_an_empty_transaction_and_an_empty_member_are_refused(endpoint: str) -> None:
    code, out, error = run(endpoint, "txn")
    assert code == 2
    assert out == b""
    assert "stdin is empty" in error
    assert run(endpoint, "txn", input=b"\n\n\n")[:2] == (0, b"SUCCESS\n")
    for words in ("member remove", "member promote", "member replace", "move-leader", "member add --peer 127.0.0.1:1"):
        code, _, error = ask_raftkv(endpoint, *words.split(), "")
        assert code == 2, words
        assert "must not be empty" in error, words


def test_key_commands_that_succeed_load_neither_grpc_nor_the_whole_sdk(endpoint: str) -> None:
    code = """
import sys
from raftkv.cli import run
for command in ("put light 1", "get light", "get light --prefix", "del light"):
    assert run(command.split()) == 0
assert sys.modules.keys().isdisjoint(("grpc", "raftkv.client.results"))
assert run(["get", "light", "--rev", "1000000"]) == 1
"""
    done = subprocess.run(
        [sys.executable, "-c", code], env=raftkv_environment(endpoint), capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
    assert "future revision" in done.stderr


def test_raw_is_one_value_and_nothing_else(endpoint: str) -> None:
    code, out, error = run(endpoint, "get", "nope", "--raw")
    assert code == 1
    assert out == b""
    assert error == "Error: there is no key 'nope'\n"
    for more in (["--prefix"], ["--hex"], ["--keys-only"], ["-o", "json"], ["z"]):
        assert ask_raftkv(endpoint, "get", "a", "--raw", *more)[0] == 2, more


@pytest.mark.parametrize("flag", ["--prefix", "--from-key"])
def test_an_empty_key_deletes_all_keys_only_with_all(endpoint: str, client: Client, flag: str) -> None:
    """The empty key stands for an unset shell variable. A read of all keys needs no further option."""
    client.put("kept", "1")
    code, _, error = ask_raftkv(endpoint, "del", "", flag)
    assert code == 2
    assert "add --all" in error
    assert "kept" in ask_raftkv(endpoint, "get", "", flag, "--keys-only")[1].split()

    # --all only allows the empty key. It does not widen another key, and it does not replace the flag.
    assert ask_raftkv(endpoint, "del", "~", flag, "--all") == (0, "0\n", "")
    assert ask_raftkv(endpoint, "del", "kept", "--all")[0] == 2

    count = client.range("", prefix=True).count
    assert ask_raftkv(endpoint, "del", "", flag, "--all") == (0, f"{count}\n", "")
    assert client.get("kept") is None


@pytest.mark.parametrize("flag", ["--prefix", "--from-key"])
def test_a_transaction_deletes_all_keys_only_with_all(endpoint: str, client: Client, flag: str) -> None:
    txn = ("txn", f"--endpoints={endpoint}", "--timeout=60")
    client.put("kept", "1")
    code, _, error = call_raftkv(*txn, stdin=f'\ndel "" {flag}\n'.encode())
    assert code == 2
    assert b"add --all" in error
    assert client.get("kept") is not None

    assert call_raftkv(*txn, stdin=f'\ndel "" {flag} --all\n'.encode())[0] == 0
    assert client.get("kept") is None


@pytest.mark.parametrize("flag", ["--prefix", "--from-key"])
def test_an_empty_key_grants_all_keys_only_with_all(endpoint: str, client: Client, flag: str) -> None:
    role = f"reader{flag}"
    client.auth.add_role(role)
    code, _, error = ask_raftkv(endpoint, "role", "grant-permission", role, "read", "", flag)
    assert code == 2
    assert "add --all" in error
    assert "<open ended>" not in ask_raftkv(endpoint, "role", "get", role)[1]

    granted = ask_raftkv(endpoint, "role", "grant-permission", role, "read", "", flag, "--all")
    assert granted == (0, f"Role {role} updated\n", "")
    assert "<open ended>" in ask_raftkv(endpoint, "role", "get", role)[1]

    # Taking the permission away is harmless, and needs no --all.
    assert ask_raftkv(endpoint, "role", "revoke-permission", role, "", flag)[0] == 0


def test_a_range_from_an_empty_key_is_granted_only_with_all(endpoint: str, client: Client) -> None:
    client.auth.add_role("up to z")
    grant = ("role", "grant-permission", "up to z", "read", "", "z")
    code, _, error = ask_raftkv(endpoint, *grant)
    assert code == 2
    assert "add --all" in error
    assert ask_raftkv(endpoint, *grant, "--all")[0] == 0


# ---- backups ----


@pytest.fixture
def filled(endpoint: str, client: Client) -> str:
    """An endpoint whose backup is larger than the buffer of a pipe."""
    for number in range(4):
        client.put(f"large/{number}", os.urandom(1 << 20))
    return endpoint


def test_a_backup_goes_where_its_name_leads(filled: str, tmp_path: Path) -> None:
    """Each name leads to stdout. The backup goes into the pipe, or after what the file has, and no link is replaced."""
    (tmp_path / "link").symlink_to("/proc/self/fd/1" if sys.platform == "linux" else "/dev/fd/1")
    for number, name in enumerate(["-", "/dev/stdout", "/dev/fd/1", str(tmp_path / "link")]):
        code, piped, error = run(filled, "snapshot", "save", name)
        assert code == 0, name
        assert error == "", name
        (tmp_path / f"piped{number}").write_bytes(piped)
        with (tmp_path / f"file{number}").open("wb") as target:
            target.write(b"before")
            target.flush()
            assert run(filled, "snapshot", "save", name, stdout=target)[0] == 0
        assert (tmp_path / f"file{number}").read_bytes()[6:] == piped
        assert ask_raftkv(filled, "snapshot", "status", str(tmp_path / f"piped{number}"))[0] == 0
    assert (tmp_path / "link").is_symlink()
    assert Path("/dev/stdout").is_symlink()


def test_a_named_pipe_stays_one(filled: str, tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "pipe")
    with (
        (tmp_path / "piped").open("wb") as target,
        subprocess.Popen(["cat", str(tmp_path / "pipe")], stdout=target) as reader,
    ):
        assert run(filled, "snapshot", "save", str(tmp_path / "pipe")) == (0, b"", "")
        assert reader.wait(60) == 0
    assert (tmp_path / "pipe").is_fifo()
    assert ask_raftkv(filled, "snapshot", "status", str(tmp_path / "piped"))[0] == 0


def test_a_reader_that_goes_away_is_told_of(filled: str) -> None:
    with subprocess.Popen(
        [*RAFTKV, "snapshot", "save", "-"],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        env=raftkv_environment(filled),
    ) as saving:
        assert saving.stdout is not None
        assert saving.stderr is not None
        assert len(os.read(saving.stdout.fileno(), 100)) == 100
        saving.stdout.close()
        assert saving.stderr.read() == b"Error: -: the reader closed the pipe before the backup was complete\n"
        assert saving.wait(60) == 1


def test_an_old_backup_is_only_replaced_when_asked(filled: str, tmp_path: Path) -> None:
    file = tmp_path / "backup"
    file.write_text("old")
    code, _, error = run(filled, "snapshot", "save", str(file))
    assert code == 1
    assert error == f"Error: {file}: already exists and was not overwritten (--overwrite replaces it)\n"
    assert file.read_text() == "old"
    assert run(filled, "snapshot", "save", str(file), "--overwrite")[0] == 0
    assert ask_raftkv(filled, "snapshot", "status", str(file))[0] == 0
    assert list(tmp_path.iterdir()) == [file]


def test_a_full_disk_says_so_and_leaves_nothing(filled: str, tmp_path: Path) -> None:
    def limit() -> None:
        resource.setrlimit(resource.RLIMIT_FSIZE, (1 << 20, 1 << 20))

    file = tmp_path / "backup"
    code, _, error = run(filled, "snapshot", "save", str(file), preexec_fn=limit)
    assert code == 1
    assert error == f"Error: {file}: File too large; nothing was saved\n"
    assert list(tmp_path.iterdir()) == []
    if Path("/dev/full").exists():
        assert "No space left on device" in run(filled, "snapshot", "save", "/dev/full")[2]


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP])
def test_an_interrupted_save_leaves_nothing(number: signal.Signals, tmp_path: Path) -> None:
    """The node accepts connections but never answers, so that the signal arrives during the call."""
    with socket.create_server(("127.0.0.1", 0)) as frozen:
        endpoint = f"127.0.0.1:{frozen.getsockname()[1]}"
        words = [*RAFTKV, "snapshot", "save", str(tmp_path / "backup")]
        frozen.settimeout(60)
        # Not earlier: if Ctrl-C meets the import of a dataclass, Python ends by SIGINT whatever the exit code.
        with subprocess.Popen(words, env=raftkv_environment(endpoint)) as saving, frozen.accept()[0]:
            assert list(tmp_path.iterdir())
            saving.send_signal(number)
            assert saving.wait(60) == 128 + number
        assert list(tmp_path.iterdir()) == []


# ---- writes in doubt ----


NUMBER = b"\x86\xa4\x3c"  # 987654 as protobuf writes it
# Each command, and bytes by which the proxy recognizes its request.
WRITES = {
    "put doubted 1": b"doubted",
    "del doubted": b"doubted",
    "txn": b"doubted",
    "put doubted 1 --guard nobody:1": b"doubted",
    "lease grant 987654": NUMBER,
    "compact 987654": NUMBER,
    "member add doubted --peer 127.0.0.1:1": b"doubted",
    "alarm disarm": b"Maintenance/Alarm",
}


def test_a_write_without_an_answer_has_exit_code_3(endpoint: str) -> None:
    """The node gets the request, but its answer does not arrive: the connection is silent, or closed."""

    def check(words: str, closed: bool, lost: AnswerLost) -> None:
        given = {"input": b"\nput doubted 1\n\n"} if words == "txn" else {}
        code, out, error = run(lost.endpoint, *words.split(), "--timeout", "8s", **given)
        assert lost.happened.is_set() is True, (words, closed, error)
        assert code == 3, (words, closed, error)
        assert out == b"", (words, closed, error)
        assert error.startswith("Error: the write was sent, but its outcome is unknown: "), (words, closed)
        assert error.count("\n") == 1, (words, closed)

    cases = list(itertools.product(WRITES, (True, False)))
    checks = []
    with contextlib.ExitStack() as proxies, ThreadPoolExecutor(len(cases)) as threads:
        # The commands start one at a time, so that none starves, and then wait together.
        for words, closed in cases:
            lost = proxies.enter_context(AnswerLost(endpoint, WRITES[words], closed=closed))
            checks.append(threads.submit(check, words, closed, lost))
            until(lambda lost=lost: lost.happened.is_set() or checks[-1].done())
    for each in checks:
        each.result()


def test_what_was_not_sent_is_not_in_doubt(endpoint: str) -> None:
    # Not one byte comes back, so the connection is never ready for the request.
    with AnswerLost(endpoint, b"", closed=True) as lost:
        code, _, error = run(lost.endpoint, "put", "a", "1", "--timeout", "1s")
        assert code == 1, error
