"""The commands in raftkv's messages exist, survive a shell, and reach the cluster that the message is about.

`run` runs a real command in this process. No cluster runs: tests that need the supervisor of a local cluster replace
`control.ask_cluster`, which sends it a request.
"""

from __future__ import annotations

import ast
import os
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path

import click
import pytest

from raftkv import cli
from raftkv.cli.common.errors import print_error
from raftkv.cli.common.hints import with_connection
from raftkv.cli.common.options import ClientCommand, client_command
from raftkv.cli.local.cluster import cluster
from raftkv.common.user_text import shell_word
from raftkv.local import control
from raftkv.local.errors import ClusterNotRunning, ClusterRunning, LocalClusterError, TopologyMismatch
from raftkv.local.status import NodeRow
from tests.support import ROOT
from tests.support.commands import cli_runner
from tests.support.ports import own_port
from tests.unit.cli.running import run

ODD_NAMES = ["two  spaces", "it's $HOME *", "a`id`b!x\\", "tab\tline\n\x1b[2J", "caf\udce9\xa0"]


def pasted(command: str) -> list[str]:
    """The words that a shell makes of a command."""
    words = subprocess.run(["bash", "-c", f"printf '%s\\0' {command}"], capture_output=True, check=True).stdout
    return [os.fsdecode(word) for word in words.split(b"\0")[:-1]]


def commands_in_the_source() -> Iterator[str]:
    """Yield each raftkv command that a string of the product or of the dashboard's views quotes, without `raftkv`."""
    for path in (ROOT / "raftkv").rglob("*.py"):
        for node in ast.walk(ast.parse(path.read_text())):
            if isinstance(node, ast.JoinedStr):
                text = "".join(part.value if isinstance(part, ast.Constant) else " VALUE" for part in node.values)
                yield from re.findall(r"`raftkv ([^`]+)`", text)
            elif isinstance(node, ast.Constant) and isinstance(node.value, str):
                yield from re.findall(r"`raftkv ([^`]+)`", node.value)
            elif isinstance(node, ast.Call) and ast.unparse(node.func).endswith("command_text"):
                yield from (f"cluster {word.value}" for word in node.args[:1] if isinstance(word, ast.Constant))
    for path in (ROOT / "raftkv/dashboard/static/views").glob("*.js"):
        yield from re.findall(r'"raftkv ([^"]+)"', path.read_text())


def unknown_words(text: str) -> list[str]:
    """The subcommands and options in a command line that raftkv does not have."""
    command: click.Command | None = cli.cli
    words = text.partition(" -- ")[0].split()
    while isinstance(command, click.Group) and words and words[0][0].islower():
        name = words.pop(0)
        if (command := command.get_command(click.Context(command), name)) is None:
            return [name]
    options = {"--help", "--version", *(name for each in command.params for name in each.opts + each.secondary_opts)}
    return [word for word in words if re.match("--?[a-z]", word) and word.partition("=")[0] not in options]


@pytest.mark.slow
def test_every_command_in_a_message_or_a_guess_exists() -> None:
    """A guess is the command that raftkv suggests for an unknown one, such as `put` for `set`."""
    guesses = [*cli.cli.guesses.values(), *(f"cluster {name}" for name in cluster.guesses.values())]
    commands = {*commands_in_the_source(), *guesses}
    # These two assertions show that the search finds commands, and that the check detects mistakes.
    assert {"cluster heal", "alarm disarm", "lease grant 30"} <= commands
    assert unknown_words("cluster begin") + unknown_words("get k --perfix") == ["begin", "--perfix"]
    assert {command: words for command in commands if (words := unknown_words(command))} == {}


@pytest.mark.parametrize("name", ODD_NAMES)
def test_an_error_gives_the_command_for_its_own_directory(name: str, tmp_path: Path, capsys) -> None:
    directory = tmp_path / name
    assert shell_word(directory).isprintable()
    for error, words in (
        (ClusterNotRunning(directory), ["up"]),
        (ClusterRunning(directory, 7), ["down"]),
        (TopologyMismatch(directory, "nodes", 3, 5), ["down", "--remove"]),
    ):
        # The text is encoded as stderr would encode it.
        print_error(str(error).encode(errors="backslashreplace").decode())
        command = re.findall("`(raftkv cluster [^`]*)`", capsys.readouterr().err)[-1]
        assert pasted(command) == ["raftkv", "cluster", *words, "--dir", str(directory)]


def test_a_remedy_gets_the_connection_flags_but_no_password(monkeypatch: pytest.MonkeyPatch) -> None:
    """A made-up command `advise` prints three commands. Each gets the user's connection flags, without the password.

    A flag that the command already has stays. `recover` connects to nothing, and gets no flags.
    """

    @click.command(cls=ClientCommand)
    @client_command
    def advise(settings: object) -> None:
        click.echo(with_connection("`raftkv member remove n3` `raftkv doctor --user root` `raftkv recover OLD`"))

    monkeypatch.setitem(cli._COMMANDS, "advise", ("", "", ""))
    monkeypatch.setattr(cli.LazyGroup, "get_command", lambda *_: advise)
    monkeypatch.setattr("raftkv.common.process_title.set_title", lambda title: None)
    words = ["--endpoints", "127.0.0.1:1", "--user", "me:secret", "advise", "--endpoints", "[::1]:2"]
    assert cli_runner().invoke(cli.cli, words).stdout == (
        "`raftkv member remove n3 --endpoints '[::1]:2' --user me` "
        "`raftkv doctor --user root --endpoints '[::1]:2'` `raftkv recover OLD`\n"
    )


@pytest.mark.parametrize(
    ("words", "text"),
    [
        ("set k v", "Did you mean 'put'?"),
        ("server", "Did you mean 'cluster up'?"),
        ("kill leader", "Did you mean 'cluster kill'?"),
        ("leader", "Did you mean 'cluster status'?"),
        ("unlock x", "released when its holder exits"),
        ("help statsu", "Did you mean 'status'?"),
        ("cluster list", "Did you mean 'status'?"),
        ("cluster strat", "Did you mean 'start'?"),
        ("cluster stop", "did you mean `raftkv cluster down`?"),
    ],
)
def test_a_wrong_guess_leads_to_the_command(words: str, text: str) -> None:
    done = run(*words.split())
    assert done.returncode == 2
    assert text in done.stderr


@pytest.mark.parametrize(
    ("words", "command"),
    [("help", ""), ("help cluster start", "cluster start"), ("cluster help", "cluster"), ("help lock x -- y", "lock")],
)
def test_help_shows_the_help_and_runs_nothing(words: str, command: str) -> None:
    done = run(*words.split())
    assert done.returncode == 0
    assert done.stdout == run(*command.split(), "--help").stdout


@pytest.mark.parametrize(
    ("target", "n2_state", "text"),
    [
        ("all", "paused", "resumed n2"),
        ("n2", "paused", "resumed n2"),
        ("n1", "paused", "resumed no node; already running: n1"),
        ("all", "running", "resumed no node; already running: n1, n2"),
        ("all", None, "resumed n1, n2"),  # the supervisor gives no overview
    ],
)
def test_resume_names_only_paused_nodes(target: str, n2_state: str | None, text: str, monkeypatch, tmp_path) -> None:
    """The supervisor lists every target as resumed. The command names only those that were paused, if it can tell."""

    def supervisor(directory: Path, operation: str, **_: object) -> object:
        if operation == "resume":
            return ["n1", "n2"] if target == "all" else [target]
        if n2_state is None:
            raise LocalClusterError("no answer")
        states = {"n1": "running", "n2": n2_state}
        return {"nodes": [NodeRow(name, state, "silent", "", "").as_dict() for name, state in states.items()]}

    monkeypatch.setattr(control, "ask_cluster", supervisor)
    monkeypatch.setattr("raftkv.cli.local.cluster._follow_catch_up", lambda *_: None)
    done = run("cluster", "resume", target, "--dir", tmp_path)
    assert done.returncode == 0
    assert done.stdout == f"{text}\n"


@pytest.mark.parametrize(
    ("words", "lost_word"),
    [
        ("lock x ./missing --output json", "--output"),
        ("lock x df -h /", "-h"),
        ("lock x echo -w hi", "-w"),
        ("lock -ojson x ls -l", "-l"),
        ("lock --ttl 5 x ./missing j.sh --timeout=30 --ttl=60 file", "--timeout"),
        ("lock x ./missing --ttl 5 -- file", "--ttl"),
        ("lock x ./missing checkout -- file", "--"),
        ("cron x @daily df -h", "-h"),
        ("cron x @daily --no-skip-after-change df -h", "-h"),
        ("watch k sh j.sh -h", "-h"),
    ],
)
def test_an_option_after_a_command_without_dashes_is_refused(words: str, lost_word: str) -> None:
    """Without `--`, raftkv would take an option of the user's command for its own."""
    done = run(*words.split())
    assert done.returncode == 2
    assert f"Error: {lost_word} would not reach COMMAND" in done.stderr
    assert "-- COMMAND …" in done.stderr


@pytest.mark.parametrize(
    ("words", "code", "text"),
    [
        ("lock x --ttl 5 --wait 1 --help", 0, "Usage:"),
        ("watch a b --rev 3 --help", 0, "Usage:"),
        ("lock x --ttl 5 -- ./missing -h --output json -- file", 127, "./missing: command not found"),
        ("lock x --ttl 5 ./missing file", 127, "./missing: command not found"),
        ("lock -- -x ./missing -h", 127, "./missing: command not found"),
        ("lock x --tll 5 --wait 1 -- ./missing", 2, "No such option"),
    ],
)
def test_options_in_their_place_are_not_taken_for_those_of_a_command(words: str, code: int, text: str) -> None:
    done = run(*words.split())
    assert done.returncode == code
    assert text in done.stdout + done.stderr


@pytest.mark.slow
@pytest.mark.parametrize("words", ["get a", "status", "lock x -- true"])
def test_only_a_command_without_endpoints_suggests_a_local_cluster(words: str, monkeypatch, tmp_path: Path) -> None:
    address = f"127.0.0.1:{own_port()}"
    monkeypatch.setattr("raftkv.cli.common.options.DEFAULT_ENDPOINT", address)
    monkeypatch.setattr("raftkv.client.connections.local_cluster.DEFAULT_ENDPOINT", address)
    variables = {"RAFTKV_CLUSTER_DIR": str(tmp_path), "RAFTKV_TIMEOUT": "0.2"}
    assert "`raftkv cluster up`" in run(*words.split(), **variables).stderr
    assert "cluster up" not in run("--endpoints", address, *words.split(), **variables).stderr
