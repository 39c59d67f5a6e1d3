"""`raftkv node` takes a setting from its flags, its environment, its file or the default, in that order.

A wrong setting is named, and gives exit code 2. No node runs: the tests replace `node.run`, which receives the
configuration and the warnings (`doubts`).
"""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Sequence
from dataclasses import fields
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from raftkv.cli.node.command import command
from raftkv.server import node
from raftkv.server.settings.config import NodeConfig


@pytest.fixture
def started(monkeypatch: pytest.MonkeyPatch) -> list[NodeConfig]:
    """The configuration of each node that the command would have started."""
    seen: list[NodeConfig] = []

    def run(config: NodeConfig, doubts: Sequence[str], notes: Sequence[str]) -> int:
        seen.append(config)
        return 0

    monkeypatch.setattr(node, "run", run)
    return seen


def call(*arguments: object, **environment: str) -> Result:
    return CliRunner().invoke(command, [str(each) for each in arguments], env=environment)


def test_flags_win_over_the_environment_over_the_file_over_defaults(started: list[NodeConfig], tmp_path: Path) -> None:
    file = tmp_path / "node.toml"
    file.write_text(
        'name = "file"\ndata-dir = "here"\nheartbeat_ms = 40\nelection_ms = 600\nmax_txn_ops = 7\n'
        '[initial_cluster]\nflag = "127.0.0.1:2380"\nother = "127.0.0.1:2480"\n'
    )
    result = call(
        "--config", file, "--name", "flag", "--election-ms", 800, RAFTKV_ELECTION_MS="700", RAFTKV_HEARTBEAT_MS="20"
    )
    assert result.exit_code == 0, result.output
    (config,) = started
    assert config.name == "flag"
    assert config.election_ms == 800
    assert config.heartbeat_ms == 20
    assert config.max_txn_ops == 7
    assert config.data_dir == Path("here")
    assert list(config.initial_cluster) == ["flag", "other"]
    # This is the default, 1.5 MiB.
    assert config.max_request_bytes == 1_572_864


@pytest.mark.parametrize("arguments", [("--data-dir", ""), ("--data-dir=",), ("--config", "node.toml")])
def test_an_empty_data_dir_is_refused(started, tmp_path, monkeypatch, arguments):
    """An unset shell variable must not select the working directory."""
    monkeypatch.chdir(tmp_path)
    Path("node.toml").write_text('data-dir = ""')
    result = call("--name", "n1", *arguments)
    assert result.exit_code == 2
    assert started == []
    assert "'--data-dir': must not be empty" in result.output
    assert call("--name", "n1", "--data-dir", ".").exit_code == 0
    assert [config.data_dir for config in started] == [Path()]


def test_names_of_etcds_flags_are_understood_but_not_advertised(started: list[NodeConfig], tmp_path: Path) -> None:
    result = call(
        *("--name", "n1", "--data-dir", tmp_path, "--listen-client-urls", "http://127.0.0.1:3379"),
        *("--listen-peer-urls", "http://127.0.0.1:3380", "--initial-cluster", "n1=http://127.0.0.1:3380"),
        *("--advertise-client-urls", "http://localhost:3379", "--heartbeat-interval", 100, "--election-timeout", 1000),
        *("--snapshot-count", 50, "--initial-cluster-state", "new", "--quota-backend-bytes", 1 << 30),
        *("--watch-progress-notify-interval", "1m30s"),
    )
    assert result.exit_code == 0, result.output
    (config,) = started
    assert config.listen_client == "127.0.0.1:3379"
    assert config.advertise_client == "localhost:3379"
    assert config.heartbeat_ms == 100
    assert config.election_ms == 1000
    assert config.snapshot_entries == 50
    assert config.watch_progress_notify_interval == 90.0
    assert "listen-client-urls" not in call("--help").output


@pytest.mark.parametrize(
    ("text", "seconds"),
    [("10m0s", 600), ("500ms", 0.5), ("2", 2), ("1h1m1.5s", 3661.5), ("1 m", 0), ("-5s", 0)],
)
def test_a_time_has_a_unit(started: list[NodeConfig], tmp_path: Path, text: str, seconds: float) -> None:
    """A duration is read alike from a flag, a variable and the file. `seconds` is 0 if the text must be refused."""
    file = tmp_path / "node.toml"
    file.write_text(f'watch-progress-notify-interval = "{text}"')
    arguments = ("--name", "n1", "--data-dir", tmp_path)
    results = [
        call(*arguments, "--watch-progress-notify-interval", text),
        call(*arguments, RAFTKV_WATCH_PROGRESS_NOTIFY_INTERVAL=text),
        call(*arguments, "--config", file),
    ]
    assert [each.watch_progress_notify_interval for each in started] == [seconds] * (3 if seconds else 0)
    for result in results:
        assert result.exit_code == (0 if seconds else 2)
        assert seconds or "such as 5s or 500ms" in result.output


def test_every_setting_is_a_flag_with_help() -> None:
    """The help shows a flag for each setting, except for those that are marked as hidden."""
    shown = call("--help").output
    for each in fields(NodeConfig):
        assert (f"--{each.name.replace('_', '-')}" in shown) != each.metadata.get("hidden", False), each.name


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ((), "Missing option '--name'"),
        (("--name", "n1"), "Missing option '--data-dir'"),
        (("--name", "n1", "--data-dir", "d", "--nmae", "x"), "--name"),
        (("--name", "n1", "--data-dir", "d", "--tick-ms", "soon"), "'--tick-ms'"),
        (("--name", "n 1", "--data-dir", "d"), "--name: 'n 1' must be"),
        (("--name", "n1", "--data-dir", "d", "--election-ms", "60"), "--election-ms: 60 must be at least"),
        (("--name", "n1", "--data-dir", "d", "--initial-cluster", "n1"), "--initial-cluster: 'n1' must be NAME="),
        (("--name", "n1", "--data-dir", "d", "--listen-client", "https://h:1"), "--listen-client: 'https://h:1': TLS"),
        (("--name", "n1", "--data-dir", "d", "--config", "no-such-file"), "no-such-file"),
        (("--name", "n1", "--data-dir", "d", "extra"), "extra"),
    ],
)
def test_bad_usage_is_code_2_and_starts_nothing(
    started: list[NodeConfig], arguments: tuple[str, ...], message: str
) -> None:
    result = call(*arguments)
    assert result.exit_code == 2
    assert message in result.output
    assert "Traceback" not in result.output
    assert started == []


@pytest.mark.parametrize(
    ("content", "message"),
    [
        ("elction_ms = 5", "unknown key 'elction_ms'; did you mean 'election_ms'?"),
        ("[members]\nx = 1", "unknown key 'members'"),
        ("name = 5", "name must be a string, not 5"),
        ('tick_ms = "fast"', "tick_ms must be a number, not 'fast'"),
        ("tick_ms = true", "tick_ms must be a number, not True"),
        ("name = [", "is not valid TOML"),
        ('name = "\xff"'.encode("latin-1"), "cannot be read"),
        ("tick_ms = 5000", "--tick-ms: 5000 must be from 1 to 1000"),
    ],
)
def test_a_file_that_is_wrong_is_named_with_its_key(
    started: list[NodeConfig], tmp_path: Path, content: str | bytes, message: str
) -> None:
    file = tmp_path / "node.toml"
    file.write_bytes(content if isinstance(content, bytes) else content.encode())
    result = call("--config", file, "--name", "n1", "--data-dir", tmp_path / "data")
    assert result.exit_code == 2
    assert message in result.output
    assert started == []


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_a_file_may_come_from_windows(started: list[NodeConfig], tmp_path: Path, encoding: str) -> None:
    file = tmp_path / "node.toml"
    file.write_bytes('name = "n1"\r\ndata_dir = "data"\r\n'.encode(encoding))
    assert call("--config", file).exit_code == 0
    assert started[0].name == "n1"


def test_a_misspelt_variable_stops_the_first_start_and_no_other(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """A new node would form its own cluster by mistake, so it refuses to start. A node with data only warns."""
    told: list[Sequence[str]] = []
    monkeypatch.setattr(node, "run", lambda _, doubts, notes: told.append(doubts) or 0)
    arguments = ("--name", "n1", "--data-dir", tmp_path)
    misspelt = {"RAFTKV_INITIALCLUSTER": "n1=127.0.0.1:2380,n2=127.0.0.1:2381"}
    refused = call(*arguments, **misspelt)
    assert refused.exit_code == 2
    assert "did you mean RAFTKV_INITIAL_CLUSTER?" in refused.output
    assert told == []
    # An unknown variable that resembles no setting gives only a warning.
    assert call(*arguments, RAFTKV_VERSION="1").exit_code == 0
    # A node that has a log already knows its cluster.
    (tmp_path / "log").mkdir()
    assert call(*arguments, **misspelt).exit_code == 0
    about_version, about_cluster = ("".join(doubts) for doubts in told)
    assert "RAFTKV_VERSION" in about_version
    assert "INITIALCLUSTER" not in about_version
    assert "RAFTKV_VERSION" not in about_cluster
    assert "INITIALCLUSTER" in about_cluster


def test_a_missing_setting_is_told_with_the_variable_that_was_meant(started: list[NodeConfig]) -> None:
    shown = call("--data-dir", "d", ETCD_NODE_NAME="n1", RAFTKV_NODENAME="n1").output
    assert "Missing option '--name'" in shown
    assert "'ETCD_NODE_NAME' is not a setting of etcd" in shown
    assert "'RAFTKV_NODENAME' is not a raftkv variable" in shown


def test_the_exit_code_is_the_nodes(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(node, "run", lambda *_: 1)
    assert call("--name", "n1", "--data-dir", tmp_path).exit_code == 1


def test_a_node_does_not_run_without_its_assertions(tmp_path: Path) -> None:
    done = subprocess.run(
        [sys.executable, "-O", "-m", "raftkv", "node", "--name", "n1", "--data-dir", str(tmp_path / "d")],
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert done.returncode == 1
    assert "python -O" in done.stderr
    assert "Traceback" not in done.stderr
    assert not (tmp_path / "d").exists()


@pytest.mark.parametrize(
    "field", [each for each in fields(NodeConfig) if "etcd" in each.metadata], ids=lambda f: f.name
)
def test_the_second_spelling_of_a_flag_leads_to_its_own_key(monkeypatch, tmp_path, field):
    """etcd's name for a setting works only as a flag. In the file or in a RAFTKV_ variable, it gets a suggestion."""
    told = []
    spelling = field.metadata["etcd"]
    monkeypatch.setattr(node, "run", lambda _, doubts, notes: told.extend(doubts) or 0)
    (tmp_path / "node.toml").write_text(f'{spelling} = "1"')
    assert f"did you mean {field.name!r}?" in call("--config", tmp_path / "node.toml").output
    result = call("--name", "n1", "--data-dir", tmp_path, **{f"RAFTKV_{spelling.replace('-', '_').upper()}": "1"})
    assert f"did you mean RAFTKV_{field.name.upper()}?" in result.output + "".join(told)


def test_a_second_spelling_stops_no_start_that_used_to_work(started, tmp_path):
    """A RAFTKV_ variable with etcd's name for a setting is ignored, and must not keep a new node from starting."""
    assert call("--name", "n1", "--data-dir", tmp_path, RAFTKV_SNAPSHOT_COUNT="5").exit_code == 0
