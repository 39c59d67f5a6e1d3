"""A state file can outlive its supervisor. Another process may have the supervisor's pid by then.

The supervisor's record in cluster.json therefore has its "pid" and also "born", the boot and the time at which it
began. `of_this_process` makes such a record. During an upgrade, the record also names a "successor".
"""

from __future__ import annotations

import os
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from raftkv.common.supervisor_record import is_alive, of_this_process
from raftkv.local.layout import Layout, nodes_from_port
from raftkv.local.running import running_endpoints


def test_this_process_is_alive() -> None:
    assert is_alive(of_this_process(None))


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux says when a process began")
def test_another_process_with_the_same_pid_is_not_the_supervisor() -> None:
    assert not is_alive({**of_this_process(None), "born": "another-boot/1"})


def test_a_process_that_has_ended_is_not_alive_but_its_successor_may_be() -> None:
    ended = subprocess.Popen([sys.executable, "-c", ""])
    ended.wait()
    gone = {**of_this_process(None), "pid": ended.pid}
    assert not is_alive(gone)
    assert is_alive({**gone, "successor": of_this_process(None)})


def test_an_older_versions_record_counts_while_its_socket_answers(tmp_path: Path, monkeypatch) -> None:
    """A record without "born" cannot be trusted by its pid, so the supervisor's control socket decides."""
    # The whole path may be too long for a socket.
    monkeypatch.chdir(tmp_path)
    path = Path("s")
    old = {"pid": os.getpid(), "socket": str(path)}
    assert not is_alive(old)
    with socket.socket(socket.AF_UNIX) as control:
        control.bind(str(path))
        control.listen()
        assert is_alive(old)


def test_commands_ask_only_a_cluster_that_runs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The state file gives endpoints only if it is intact and its supervisor is alive."""
    # The quotes are those that a .env file can leave.
    monkeypatch.setenv("RAFTKV_CLUSTER_DIR", f'"{tmp_path}"')
    layout = Layout(tmp_path, "127.0.0.1", nodes_from_port(2379, 1))
    layout.save(of_this_process(None))
    assert (tmp_path / "cluster.json").stat().st_mode & 0o777 == 0o600
    assert running_endpoints() == ["127.0.0.1:2379"]
    layout.save({**of_this_process(None), "pid": 1, "born": "another-boot/1"})
    assert running_endpoints() == []
    for damaged in (
        '{"version": 1',
        "",
        "[]",
        '{"version": 9}',
        '{"version": 1, "host": "h", "nodes": [], "supervisor": 3}',
    ):
        (tmp_path / "cluster.json").write_text(damaged)
        assert running_endpoints() == []


def test_without_a_home_no_cluster_runs(monkeypatch: pytest.MonkeyPatch) -> None:
    def nobody() -> Path:
        raise RuntimeError("Could not determine home directory.")

    for name in ("RAFTKV_CLUSTER_DIR", "XDG_STATE_HOME"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr(Path, "home", nobody)
    assert running_endpoints() == []
