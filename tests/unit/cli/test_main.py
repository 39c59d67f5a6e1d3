"""The `raftkv` command itself: help, exit codes, shared options, imports.

`run` runs a command in this process, and `run_raftkv` in a new one. No cluster is running.
"""

from __future__ import annotations

import importlib.util
import re
import subprocess
import sys
from pathlib import Path

import click
import pytest
from click.testing import CliRunner

from raftkv import cli
from raftkv.cli.common.options import Settings, client_command, client_options, output_option, resolve_output_format
from raftkv.cli.common.tls import PARAMETERS, resolve_tls_settings
from tests.support.commands import run_raftkv
from tests.unit.cli.running import run

HEAVY = (
    "grpc",
    "google.protobuf",
    "asyncio",
    "rich",
    "structlog",
    "plyvel_next",
    "raftkv.client",
    "raftkv.server",
    "raftkv._pb",
)


@pytest.mark.slow
@pytest.mark.parametrize("arguments", [["--help"], ["--version"], ["put", "--help"], ["cluster", "--help"], ["nosuch"]])
def test_help_imports_nothing_heavy(arguments: list[str]) -> None:
    code = (
        "import sys; from raftkv.cli import run; run(sys.argv[1:]);"
        f"print([m for m in {HEAVY!r} if m in sys.modules], file=sys.stderr)"
    )
    # The help of `cluster` is allowed to import asyncio.
    if arguments[0] == "cluster":
        code = code.replace("'asyncio', ", "")
    shown = subprocess.run(
        [sys.executable, "-c", code, *arguments], capture_output=True, text=True, timeout=30, check=True
    )
    assert shown.stderr.splitlines()[-1] == "[]"


@pytest.mark.slow
@pytest.mark.parametrize("name", ["put", "watch", "lock", "snapshot save", "lease revoke", "member list"])
def test_a_commands_own_options_stand_before_the_shared_ones(name: str) -> None:
    # In a process of its own: click caches a command's help option, without -h if another test calls it directly.
    shown = run_raftkv(*name.split(), "-h", code=0).stdout
    _, own, shared = re.split("^Options:|^Connection and output:", shown, flags=re.MULTILINE)
    assert "--help" in own
    assert "--endpoints" not in own
    assert all(option in shared for option in ("--endpoints", "--output", "--timeout", "--hex", "--cacert"))


def test_every_command_of_the_overview_is_there_and_has_help() -> None:
    """The overview comes from a table, so that it needs no imports. Each row must lead to a real command."""
    context = click.Context(cli.cli)
    for name, (_, place, text) in cli._COMMANDS.items():
        module = f"raftkv.cli.{place.partition(':')[0]}"
        assert importlib.util.find_spec(module) is not None, module
        found = cli.cli.get_command(context, name)
        assert isinstance(found, click.Command), name
        assert found.help, name
        assert text.endswith(".")


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        (["nosuch"], "no such command 'nosuch'."),
        (["statsu"], "no such command 'statsu'. Did you mean 'status'?"),
        (["put"], "Missing argument 'KEY'"),
        (["put", "k", "v", "--ignore-value"], "--ignore-value keeps the key's value"),
        (["put", "k", "v", "--lease", "xyz"], "'xyz' is not a lease id"),
        (["get", "a", "--prefx"], "--prefix"),
        (["get", "a", "b", "--prefix"], "--prefix takes one key; leave out the range end 'b'"),
        (["get", "a", "--prefix", "--from-key"], "are mutually exclusive"),
        (["get", "a", "--limit", "-1"], "-1 is not in the range"),
        (["get", "a", "-o", "yaml"], "'yaml' is not one of"),
        (["get", "a", "--timeout", "0"], "'0' is not a duration above 0"),
        (["get", "a", "--timeout", "5 apples"], "'5 apples' is not a duration above 0"),
        (["get", "a", "--endpoints", ","], "must list at least one endpoint"),
        (["get", "a", "--endpoints", "h:port"], "port 'port' is not a number from 1 to 65535"),
        (["compact", "0"], "0 is not in the range"),
        (["compact", str(1 << 63)], "is not in the range"),
        (["hash", "--rev", str(1 << 63)], "is not in the range"),
        (["cluster", "up", "-n", "0"], "0 is not in the range"),
        (["cluster", "kill"], "Missing argument 'TARGET'"),
    ],
)
def test_bad_usage_has_exit_code_2_and_says_what_is_wrong(arguments: list[str], text: str) -> None:
    shown = run(*arguments)
    assert shown.returncode == 2, shown.stderr
    assert text in shown.stderr
    assert "Traceback" not in shown.stderr
    assert shown.stdout == ""


def test_the_process_exits_with_that_code() -> None:
    assert "no such command" in run_raftkv("nosuch", code=2).stderr


@pytest.mark.slow
def test_a_failed_call_has_exit_code_1_and_one_line() -> None:
    shown = run_raftkv("--endpoints", "127.0.0.1:1", "--timeout", "300ms", "get", "a")
    assert shown.returncode == 1
    assert shown.stdout == ""
    assert shown.stderr.startswith("Error: no endpoint could be reached: 127.0.0.1:1")
    assert shown.stderr.count("\n") == 1


PEM = "-----BEGIN CERTIFICATE-----\n"
SECURE = "https://127.0.0.1:1"


@pytest.mark.parametrize(
    ("arguments", "variables", "text"),
    [
        (["--cacert", "nosuch"], {}, "Invalid value for --cacert: cannot read 'nosuch': No such file or directory"),
        (["--cacert", "."], {}, "Invalid value for --cacert: cannot read '.': Is a directory"),
        (["--cacert", "empty"], {}, "Invalid value for --cacert: 'empty': no certificate in PEM format was found"),
        (
            ["--cert", "pem"],
            {},
            "Invalid value for --key: missing: a certificate and its private key must be given together",
        ),
        (["--key", "pem"], {}, "Invalid value for --cert: missing"),
        (
            ["--cert", "pem", "--key", "pem"],
            {},
            "Invalid value for --key: 'pem': no private key in PEM format was found",
        ),
        (["--key", ""], {}, "Invalid value for '--key': is empty"),
        ([], {"RAFTKV_CACERT": "nosuch", "ETCDCTL_CACERT": "pem"}, "Invalid value for RAFTKV_CACERT: cannot read"),
        ([], {"ETCDCTL_CERT": "pem", "ETCDCTL_KEY": "nosuch"}, "Invalid value for ETCDCTL_KEY: cannot read 'nosuch'"),
        (
            ["--cacert", "pem", "--endpoints", "http://127.0.0.1:1"],
            {},
            "--cacert is for TLS, but the endpoint http://127.0.0.1:1 does not use TLS",
        ),
        (["--endpoints", "http://127.0.0.1:1,https://127.0.0.1:2"], {}, "is an endpoint without TLS"),
    ],
)
@pytest.mark.parametrize("before", [True, False])
def test_an_error_in_a_file_for_tls_names_its_flag(
    arguments: list[str],
    variables: dict[str, str],
    text: str,
    before: bool,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The error names the flag or variable that gave the file, whether the flag stands before or after the command."""
    (tmp_path / "pem").write_text(PEM)
    (tmp_path / "empty").touch()
    words = [*arguments, "get", "a"] if before else ["get", "a", *arguments]
    monkeypatch.chdir(tmp_path)
    shown = run(*words, **variables)
    assert shown.returncode == 2
    assert shown.stdout == ""
    assert text in shown.stderr.replace("\n", " ")
    assert "Traceback" not in shown.stderr


def test_when_tls_is_used(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """TLS is used if an endpoint has https://, or if a TLS file is given and the endpoint does not say http://."""
    monkeypatch.chdir(tmp_path)
    for name in ("CACERT", "CERT", "KEY"):
        monkeypatch.delenv(f"RAFTKV_{name}", raising=False)
        monkeypatch.delenv(f"ETCDCTL_{name}", raising=False)
    given = dict.fromkeys(PARAMETERS)
    (tmp_path / "pem").write_text(PEM)
    assert resolve_tls_settings(["127.0.0.1:1"], given) is None
    assert resolve_tls_settings(["http://127.0.0.1:1"], given) is None
    by_scheme = resolve_tls_settings([SECURE], given)
    assert by_scheme is not None
    assert by_scheme.tls.ca is None
    assert by_scheme.environment == {}
    flagged = resolve_tls_settings(["127.0.0.1:1"], {**given, "tls_cacert": "pem"})
    assert flagged is not None
    assert flagged.tls.ca == PEM.encode()
    # A command that raftkv starts inherits the settings, with an explicit scheme and an absolute path.
    settings = Settings(endpoints=("127.0.0.1:1",), output="simple", timeout_s=1, hex=False, tls_settings=flagged)
    assert settings.child_environment(["127.0.0.1:1"]) == {
        "RAFTKV_ENDPOINTS": SECURE,
        "RAFTKV_CACERT": str(tmp_path / "pem"),
    }
    # A variable, unlike a flag, is not given for this command alone, so with http:// it is ignored instead of refused.
    monkeypatch.setenv("ETCDCTL_CACERT", "pem")
    assert resolve_tls_settings(["127.0.0.1:1"], given) is not None
    assert resolve_tls_settings(["http://127.0.0.1:1"], given) is None


@pytest.mark.parametrize(
    ("arguments", "variables", "endpoint"),
    [
        ([], {"RAFTKV_ENDPOINTS": "127.0.0.1:2", "ETCDCTL_ENDPOINTS": "127.0.0.1:3"}, "127.0.0.1:2"),
        ([], {"ETCDCTL_ENDPOINTS": "http://127.0.0.1:3"}, "127.0.0.1:3"),
        (["--endpoints", "127.0.0.1:4"], {"RAFTKV_ENDPOINTS": "127.0.0.1:2"}, "127.0.0.1:4"),
        ([], {"XDG_STATE_HOME": "/nonexistent"}, "127.0.0.1:2379"),
    ],
)
def test_where_endpoints_come_from(
    arguments: list[str], variables: dict[str, str], endpoint: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The flag wins over RAFTKV_ENDPOINTS, which wins over ETCDCTL_ENDPOINTS. Without a local cluster, 2379 is last."""
    from raftkv.cli.common.options import TLS_PARAMETERS, resolve_endpoints_and_tls

    for name in ("RAFTKV_ENDPOINTS", "ETCDCTL_ENDPOINTS", "RAFTKV_CLUSTER_DIR"):
        monkeypatch.delenv(name, raising=False)
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    (found,), _ = resolve_endpoints_and_tls(
        {"endpoints": arguments[1] if arguments else None, **dict.fromkeys(TLS_PARAMETERS)}
    )
    assert found.removeprefix("http://") == endpoint


@pytest.mark.parametrize("name", ["call", "file"])
@pytest.mark.parametrize(
    ("before", "after", "output"),
    [
        (["-o", "json"], [], "json"),
        ([], ["-o", "json"], "json"),
        (["-o", "simple"], ["-o", "json"], "json"),
        ([], [], "table"),
    ],
)
def test_a_flag_on_either_side_of_the_name_comes_before_the_variable(
    name: str, before: list[str], after: list[str], output: str
) -> None:
    """`before` and `after` surround the name of a subcommand. The later flag wins, and RAFTKV_OUTPUT comes last.

    `call` stands for a command that calls a cluster, and `file` for one that has only the output option.
    """

    @click.group()
    @client_options
    def group() -> None: ...

    @group.command()
    @client_command
    def call(settings: Settings) -> None:
        click.echo(f"{settings.output} {settings.timeout_s}")

    @group.command()
    @output_option
    def file(output: str | None) -> None:
        # This command has no timeout, and prints the expected one only so that both commands share the assertion.
        click.echo(f"{resolve_output_format(output)} 1.0")

    variables = {"RAFTKV_OUTPUT": "table", "RAFTKV_TIMEOUT": "7s", "RAFTKV_ENDPOINTS": "127.0.0.1:1"}
    shown = CliRunner(env=variables).invoke(group, ["--timeout", "1s", *before, name, *after])
    assert shown.output == f"{output} 1.0\n"


def test_status_without_a_cluster_is_an_error(tmp_path: object) -> None:
    shown = run_raftkv("cluster", "status", "--dir", str(tmp_path))
    assert shown.returncode == 1
    assert "no cluster is running in" in shown.stderr


def test_a_detached_cluster_that_cannot_start_says_why(tmp_path: Path) -> None:
    shown = run_raftkv("cluster", "up", "--detach", "-n", "5", "--base-port", "65530", "--dir", str(tmp_path))
    assert shown.returncode == 1
    assert shown.stdout == ""
    assert shown.stderr == "Error: base_port: 65530 leaves no room for the nodes' ports below 65536\n"


@pytest.mark.slow
def test_a_command_that_is_taken_for_the_name_of_a_lock_gives_a_warning() -> None:
    """`raftkv lock $UNSET -- true` holds a lock with the name 'true', and runs nothing.

    The warning appears only if the name is that of a program.
    """
    shown = run_raftkv("--endpoints", "127.0.0.1:1", "--timeout", "300ms", "lock", "--wait", "100ms", "--", "true")
    assert shown.returncode == 1
    assert shown.stderr.startswith("Warning: 'true' is used as NAME and will not be run, because no NAME precedes --\n")
    shown = run_raftkv(
        "--endpoints", "127.0.0.1:1", "--timeout", "300ms", "lock", "--wait", "100ms", "--", "no command"
    )
    assert "Warning" not in shown.stderr


def test_a_write_in_doubt_has_exit_code_3() -> None:
    """An error after which the write may have taken effect gives 3, a bad setting 2, and any other error 1."""
    from raftkv.client.errors import Closed, ConfigError, NoLeader, OutcomeUnknown

    closed = Closed("under way")
    closed.perhaps_done = True
    codes = [(OutcomeUnknown("?"), 3), (closed, 3), (Closed("before"), 1), (NoLeader("none"), 1), (ConfigError("x"), 2)]
    for error, code in codes:
        assert cli._exit_code(error) == code
    assert cli._exit_code(ValueError("a fault")) == 1
