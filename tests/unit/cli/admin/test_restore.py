"""`snapshot status` and `snapshot restore`: output formats, errors, and cleanup after a failure.

`run` runs the real command in this process.
"""

from __future__ import annotations

import json
import os
import pty
import re
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from raftkv._pb.kv_pb2 import PutRequest
from raftkv.raft.types import ConfState, SnapshotMeta
from raftkv.state.backups.restoring import BUMP_MAX, BUMP_MIN
from raftkv.state.layout.keys import STATE_KEY, StateHeader
from tests.support.commands import call_raftkv, environment
from tests.unit.cli.running import run
from tests.unit.state.driver import Driver
from tests.unit.storage.backups import write_backup

META = SnapshotMeta(9, 2, ConfState((7,)))


def write(path: Path, values: int = 3, value_bytes: int = 10) -> Path:
    """Write the backup of a state with `values` keys. By default, it is at revision 42 and has 1,056 bytes."""
    driver = Driver()
    driver.apply(*(PutRequest(key=b"%08d" % number, value=b"v" * value_bytes) for number in range(values)))
    driver.store.write([(STATE_KEY, StateHeader(9, 2, max(42, driver.machine.revision), -1, 0).encode())], ())
    return write_backup(path, driver.store.view(), META)


# Code that writes a backup into a named pipe.
FEED = "pathlib.Path({name!r}).write_bytes(pathlib.Path({file!r}).read_bytes())"


def run_process(
    *arguments: object, prelude: str = "", stdin: str = "", **variables: str
) -> subprocess.CompletedProcess[str]:
    """Run the command in a new interpreter, after the Python code `prelude`. Latin-1 lets `stdin` carry any bytes."""
    code = f"import sys\n{prelude}\nfrom raftkv.cli import main; main(sys.argv[1:])"
    return subprocess.run(
        [sys.executable, "-c", code, *map(str, arguments)],
        input=stdin,
        capture_output=True,
        encoding="latin-1",
        env=environment(**variables),
        timeout=60,
        check=False,
    )


def options(data_dir: Path, name: str = "n1", members: str = "n1=127.0.0.1:1,n2=127.0.0.1:2") -> list[object]:
    """Return the three options that a restore requires."""
    return ["--name", name, "--data-dir", data_dir, "--initial-cluster", members]


def test_status_in_its_forms(tmp_path: Path) -> None:
    file = write(tmp_path / "backup")
    size = file.stat().st_size
    # A backup ends with its SHA-256, and the status shows the first four bytes of it.
    number = int.from_bytes(file.read_bytes()[-32:-28], "big")
    assert run("snapshot", "status", file).stdout == f"{number:x}, 42, 3, 1.1 kB\n"
    shown = run("-o", "json", "snapshot", "status", file)
    assert json.loads(shown.stdout) == {"hash": number, "revision": 42, "totalKey": 3, "totalSize": size}
    table = run("snapshot", "status", file, "-w", "table").stdout.splitlines()
    assert [cell.strip() for cell in table[1].split("|")[1:-1]] == ["HASH", "REVISION", "TOTAL KEYS", "TOTAL SIZE"]
    assert [cell.strip() for cell in table[3].split("|")[1:-1]] == [f"{number:x}", "42", "3", "1.1 kB"]
    lines = run("snapshot", "status", file, RAFTKV_OUTPUT="fields").stdout
    assert lines == f'"Hash" : {number}\n"Revision" : 42\n"Keys" : 3\n"Size" : {size}\n'


@pytest.mark.slow
def test_a_backup_may_come_from_a_pipe(tmp_path: Path) -> None:
    """Both commands read stdin ("-") and a named pipe like a file. A truncated stream leaves no directory behind."""
    file = write(tmp_path / "backup")
    told = run("snapshot", "status", file).stdout
    os.mkfifo(tmp_path / "pipe")
    data = file.read_bytes().decode("latin-1")
    for name in ("-", str(tmp_path / "pipe")):
        feeding = "" if name == "-" else f"import threading, pathlib\nthreading.Thread(target=lambda: {FEED}).start()"
        feeding = feeding.format(name=name, file=str(file))
        assert run_process("snapshot", "status", name, prelude=feeding, stdin=data).stdout == told
        done = run_process("snapshot", "restore", name, *options(tmp_path / "a" / "data"), prelude=feeding, stdin=data)
        assert done.stdout.endswith("(revision of the backup: 42)\n"), done.stderr
        shutil.rmtree(tmp_path / "a")
    cut = run_process("snapshot", "restore", "-", *options(tmp_path / "a" / "data"), stdin=data[:-100])
    assert cut.returncode == 1
    assert cut.stdout == ""
    assert cut.stderr == "Error: -: invalid backup size (956 bytes): the file is truncated or has extra data\n"
    assert sorted(path.name for path in tmp_path.iterdir()) == ["backup", "pipe"]


@pytest.mark.slow
def test_progress_is_shown_only_on_a_terminal(tmp_path: Path) -> None:
    file = write(tmp_path / "backup")
    for words in (["status", file], ["restore", file, *options(tmp_path / "data")]):
        ours, theirs = pty.openpty()
        code = "import sys; from raftkv.cli import main; main(sys.argv[1:])"
        done = subprocess.run(
            [sys.executable, "-c", code, "snapshot", *map(str, words)],
            stdout=subprocess.PIPE,
            stderr=theirs,
            env=environment(TERM="xterm"),
            check=True,
            timeout=60,
        )
        os.close(theirs)
        shown = os.read(ours, 10_000)
        os.close(ours)
        # The progress line begins by clearing its row, says "...ing … 0 B", and is cleared at the end.
        assert shown.startswith(b"\r\x1b[K")
        assert "ing … 0 B" in shown.decode()
        assert shown.endswith(b"\r\x1b[K")
        assert b"\x1b" not in done.stdout
    assert run("snapshot", "status", file).stderr == ""


def test_restore_says_what_it_made(tmp_path: Path) -> None:
    file = write(tmp_path / "backup")
    data_dir = tmp_path / "data"
    done = run("snapshot", "restore", file, *options(data_dir))
    assert done.returncode == 0
    assert done.stderr == ""
    assert done.stdout.startswith(f"Restored n1 at {data_dir}: member ")
    # The first leader chooses the new revision, so the output must name no other than the backup's.
    assert re.search(r"member \w+ of cluster \w+ \(revision of the backup: 42\)\n$", done.stdout)


@pytest.mark.parametrize(("bump", "is_ahead"), [(10**12, False), (BUMP_MAX, True)])
def test_restore_warns_if_a_bump_passes_the_clock(tmp_path: Path, bump: int, is_ahead: bool) -> None:
    file = write(tmp_path / "backup")
    done = run("snapshot", "restore", file, *options(tmp_path / "data"), f"--bump-revision={bump}")
    assert done.returncode == 0
    assert ("ahead of this machine's clock" in done.stderr) == is_ahead


def test_settings_come_from_the_environment_of_a_node(tmp_path: Path) -> None:
    file = write(tmp_path / "backup")
    data_dir = tmp_path / "data"
    variables = {
        "RAFTKV_NAME": "n2",
        "RAFTKV_DATA_DIR": str(data_dir),
        "RAFTKV_INITIAL_CLUSTER": "n1=127.0.0.1:1,n2=127.0.0.1:2",
        "RAFTKV_INITIAL_CLUSTER_TOKEN": "another",
    }
    mine = run("snapshot", "restore", file, **variables)
    assert mine.stdout.startswith(f"Restored n2 at {data_dir}: ")
    same = run("snapshot", "restore", file, *options(tmp_path / "2", "n2"), "--initial-cluster-token", "another")
    # The rest of the report has the IDs that are derived from the members and the token.
    assert same.stdout.partition(": ")[2] == mine.stdout.partition(": ")[2]


@pytest.mark.parametrize(
    ("changed", "text"),
    [
        (["--name", "n3"], "--name: 'n3' is not in --initial-cluster: n1, n2; did you mean"),
        (["--initial-cluster", "n1"], "--initial-cluster: 'n1' must be NAME=host:port"),
        (["--initial-cluster", "n1=127.0.0.1:x"], "--initial-cluster: '127.0.0.1:x' must be host:port"),
        (["--initial-cluster", ","], "--initial-cluster: names no member"),
        (["--bump-revision", "5"], f"--bump-revision: 5 must be from {BUMP_MIN} to"),
        (["--bump-revision", "x"], "Invalid value for '--bump-revision'"),
        (["--keep-revision"], "--keep-revision: applies only to a snapshot of etcd"),
        (["--keep-revision", f"--bump-revision={2 * BUMP_MIN}"], "--keep-revision: contradicts --bump-revision"),
        (["--initial-cluster-token", ""], "--initial-cluster-token: must have 1 to 256 characters"),
    ],
)
def test_bad_usage_names_the_flag(tmp_path: Path, changed: list[str], text: str) -> None:
    file = write(tmp_path / "backup")
    done = run("snapshot", "restore", file, *options(tmp_path / "data"), *changed)
    assert done.returncode == 2
    assert text in done.stderr
    assert list(tmp_path.iterdir()) == [file]


def test_the_default_bump_is_the_smallest_allowed() -> None:
    assert f"[default: {BUMP_MIN}]" in " ".join(run("snapshot", "restore", "--help").stdout.split())


@pytest.mark.parametrize("flag", ["--name", "--data-dir", "--initial-cluster"])
def test_a_missing_option_is_named(tmp_path: Path, flag: str) -> None:
    words = options(tmp_path / "data")
    place = words.index(flag)
    done = run("snapshot", "restore", write(tmp_path / "backup"), *words[:place], *words[place + 2 :])
    assert done.returncode == 2
    assert f"Missing option '{flag}'" in done.stderr


def test_a_missing_file_is_named(tmp_path: Path) -> None:
    for words in (["status"], ["restore", *options(tmp_path / "data")]):
        done = run("snapshot", words[0], tmp_path / "nothing", *words[1:])
        assert done.returncode == 2
        assert f"File '{tmp_path / 'nothing'}' does not exist" in done.stderr


def test_a_damaged_backup_is_an_error_of_one_line_and_leaves_no_files(tmp_path: Path) -> None:
    file = write(tmp_path / "backup")
    file.write_bytes(file.read_bytes()[:-100])
    told = []
    for words in (["status", file], ["restore", file, *options(tmp_path / "a" / "data")]):
        done = run("snapshot", *words)
        assert done.returncode == 1
        assert done.stdout == ""
        told.append(done.stderr)
    assert told == [f"Error: {file}: invalid backup size (956 bytes): the file is truncated or has extra data\n"] * 2
    assert list(tmp_path.iterdir()) == [file]


@pytest.mark.slow
def test_without_the_server_packages_it_says_how_to_get_them(tmp_path: Path) -> None:
    """The packages of the extra `server` cannot be imported, as after a plain `pip install .`."""
    file = write(tmp_path / "backup")
    missing = "sys.modules.update(fastcrc=None, plyvel=None, plyvel_next=None)\nimport ctypes; ctypes.CDLL = None"
    for words in (["status", file], ["restore", file, *options(tmp_path / "data")]):
        done = run_process("snapshot", *words, prelude=missing)
        assert done.returncode == 1
        assert done.stderr.endswith("`pip install '.[server]'` in the checkout.\n")
        assert len(done.stderr.splitlines()) == 1
    assert list(tmp_path.iterdir()) == [file]


def test_an_empty_data_dir_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    file = write(tmp_path / "backup")
    (tmp_path / "here").mkdir()
    monkeypatch.chdir(tmp_path / "here")
    code, _, error = call_raftkv("snapshot", "restore", file, *options(tmp_path), "--data-dir", "")
    assert code == 2
    assert b"must not be empty" in error


STOPS_HALF_WAY = """
import glob, os, signal, threading, time

def stop():
    while not glob.glob(os.environ["HALF_DONE"]):
        time.sleep(0.001)
    os.kill(os.getpid(), signal.SIGSTOP)

threading.Thread(target=stop, daemon=True).start()
"""


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT, signal.SIGHUP])
def test_a_signal_removes_an_unfinished_restore(tmp_path: Path, number: signal.Signals) -> None:
    # Restoring 120 MB takes a second or more.
    file = write(tmp_path / "backup", values=120, value_bytes=1 << 20)
    words = ["snapshot", "restore", file, *options(tmp_path / "data")]
    code = f"import sys\n{STOPS_HALF_WAY}\nfrom raftkv.cli import main; main(sys.argv[1:])"
    command = [sys.executable, "-c", code, *map(str, words)]
    around = environment(HALF_DONE=str(tmp_path / "data.restoring-*/state-1/*.log"))
    with subprocess.Popen(command, env=around, stderr=subprocess.DEVNULL) as running:
        # The restore stops itself half way. If this test polled for that moment, a busy machine could miss it.
        _, status = os.waitpid(running.pid, os.WUNTRACED)
        assert os.WIFSTOPPED(status)
        running.send_signal(number)
        running.send_signal(signal.SIGCONT)
        assert running.wait(60) == (130 if number is signal.SIGINT else 128 + number)
    assert list(tmp_path.iterdir()) == [file]
