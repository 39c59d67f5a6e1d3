"""The `raftkv` command.

Exit codes: 0 done, 1 the operation failed (the reason is one line on stderr), 2 wrong usage, 3 a write may be done or
not, 130 interrupted. `lock NAME -- COMMAND` ends with COMMAND's exit code.
The module of a command is imported only when the command is used, so that `raftkv --help` answers at once.
"""

from __future__ import annotations

import os
import sys
from importlib import import_module
from importlib.util import find_spec
from typing import Any, NoReturn

import click

from raftkv import __version__, standard_streams
from raftkv.cli import environment
from raftkv.cli.errors import print_error
from raftkv.cli.options import SuggestingGroup, client_options, write_options

# name: (section, module:attribute, help line). The help lines are here so that showing them imports nothing.
_COMMANDS = {
    "put": ("Keys and values", "kv:put", "Write a key."),
    "get": ("Keys and values", "kv:get", "Read a key, a range or a prefix."),
    "del": ("Keys and values", "kv:delete", "Delete a key, a range or a prefix."),
    "txn": ("Keys and values", "txn:txn", "Run one transaction, read from stdin."),
    "compact": ("Keys and values", "kv:compact", "Forget the history before a revision."),
    "watch": ("Keys and values", "watch:watch", "Show changes of keys as they happen."),
    "lease": ("Coordination", "lease:lease", "Leases: grant, revoke, keep-alive, timetolive, list."),
    "lock": ("Coordination", "lock:lock", "Hold a lock, or run a command under it."),
    "elect": ("Coordination", "lock:elect", "Stand in an election, or see who leads."),
    "auth": ("Access", "auth:auth", "Authentication: enable, disable, status."),
    "user": ("Access", "auth:user", "Users: add, get, list, passwd, grant-role, revoke-role, delete."),
    "role": ("Access", "auth:role", "Roles: add, get, list, grant-permission, revoke-permission, delete."),
    "quota": ("Access", "quota:quota", "Limit the keys and bytes under a prefix: set, list, delete."),
    "dashboard": ("Cluster", "dashboard:command", "Show the cluster live in a browser."),
    "status": ("Cluster", "endpoint:status", "Show the state of each endpoint."),
    "health": ("Cluster", "endpoint:health", "Check that each endpoint can serve."),
    "trace": ("Cluster", "trace:trace", "Show where the time of one put or get goes."),
    "hash": ("Cluster", "endpoint:hashkv", "Compare the content hash of each endpoint."),
    "endpoint": ("Cluster", "endpoint:endpoint", "The same three, as etcdctl spells them."),
    "member": ("Cluster", "member:member", "Show the members."),
    "move-leader": ("Cluster", "member:move_leader", "Hand leadership to another member."),
    "alarm": ("Cluster", "maintenance:alarm", "List or clear alarms."),
    "defrag": ("Cluster", "maintenance:defrag", "Give unused disk space back."),
    "snapshot": ("Cluster", "maintenance:snapshot", "Back the whole state up: save, status, restore."),
    "recover": ("Cluster", "restore:recover", "Form a cluster anew when a majority is lost for good."),
    "demo": ("On this machine", "demo:command", "Watch five nodes lose their leader three times."),
    "cluster": (
        "On this machine",
        "cluster:cluster",
        "Run a cluster here: up, status, kill, partition, heal, restart, upgrade, logs, down.",
    ),
    "sim": ("On this machine", "sim:command", "Learn Raft and Paxos in a browser, in simulated time."),
    "chaos": ("On this machine", "chaos:chaos", "Play faults while clients work, and get a verdict."),
    "node": ("On this machine", "node:command", "Run one node."),
    "completion": ("On this machine", "completion:command", "Print the lines that make a shell complete commands."),
    "version": ("On this machine", "version:version", "Print the versions of raftkv and of what it runs on."),
}
# Commands that run nodes, read their data, write locked files or send signals. Windows has no way to do that.
_NOT_ON_WINDOWS = {"lock", "elect", "snapshot", "recover", "demo", "chaos", "dashboard", "sim", "cluster", "node"}
PERHAPS_DONE = 3  # the exit code if it is unknown whether a write was done
_ALIASES = {"compaction": "compact", "delete": "del"}  # other names that are accepted too, but not in the help


class LazyGroup(SuggestingGroup):
    """The group of all commands. A command is imported when it is used."""

    aliases = _ALIASES

    def list_commands(self, ctx: click.Context) -> list[str]:
        """The names of all commands, in the order in which the help shows them."""
        return list(_COMMANDS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        """Import the command."""
        entry = _COMMANDS.get(self.aliases.get(cmd_name, cmd_name))
        if entry is None:
            return None
        if cmd_name in _NOT_ON_WINDOWS and find_spec("fcntl") is None:
            text = f"`raftkv {cmd_name}` needs Linux or macOS; on Windows, run it in WSL or Docker"
            raise click.ClickException(text)
        module, _, attribute = entry[1].partition(":")
        command: click.Command = getattr(import_module(f"raftkv.cli.{module}"), attribute)
        return command

    def shell_complete(self, ctx: click.Context, incomplete: str) -> list[Any]:
        """The commands, without importing them."""
        from click.shell_completion import CompletionItem

        commands = [CompletionItem(name, help=text) for name, (_, _, text) in _COMMANDS.items()]
        return [
            *(each for each in commands if each.value.startswith(incomplete)),
            *click.Command.shell_complete(self, ctx, incomplete),
        ]

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """The commands, then the options."""
        self.format_commands(ctx, formatter)
        write_options(self, ctx, formatter)

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """The commands by section, without importing them."""
        sections: dict[str, list[tuple[str, str]]] = {}
        for name, (section, _, text) in _COMMANDS.items():
            sections.setdefault(section, []).append((name, text))
        for section, rows in sections.items():
            with formatter.section(section):
                formatter.write_dl(rows)


@click.group(cls=LazyGroup, context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100})
@click.version_option(__version__, message="raftkv %(version)s")
@client_options
def cli() -> None:
    """A linearizable key-value store that you install with pip.

    Try `raftkv demo`, or start a cluster with `raftkv cluster up` and use it with `raftkv put` and `raftkv get`.
    """


def main(arguments: list[str] | None = None) -> NoReturn:
    """Run the command line and exit with its code."""
    standard_streams.open_missing()
    sys.exit(run(arguments))


def run(arguments: list[str] | None = None) -> int:
    """Run the command line and return its exit code."""
    environment.unquote_values()
    if "_RAFTKV_COMPLETE" in os.environ:  # the shell asks for completions, or for its completion script
        from raftkv.cli import completion

        if os.environ[completion.VARIABLE].endswith("_complete"):
            completion.print_completions(cli)
    try:
        outcome: Any = cli.main(args=arguments, prog_name="raftkv", standalone_mode=False)
        sys.stdout.flush()
        return outcome if isinstance(outcome, int) else 0
    except click.UsageError as error:
        error.show()
        return 2
    except click.ClickException as error:
        print_error(error.format_message())
        return 1
    except (click.Abort, KeyboardInterrupt):
        return 130
    except BrokenPipeError:
        # The program that read the output, such as `head`, has ended. Python flushes stdout at exit, and would report
        # the same error again. So the rest goes to /dev/null.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return 1
    except Exception as error:  # any other error is shown to the user as one line, not as a traceback
        if os.environ.get("RAFTKV_DEBUG"):
            raise
        print_error(_reason(error))
        return _exit_code(error)


def _exit_code(error: Exception) -> int:
    """The exit code for an error. Compares names of classes, because importing the SDK's errors would take time."""
    names = {kind.__name__ for kind in type(error).__mro__} if _is_ours(error) else set()
    if "OutcomeUnknown" in names or getattr(error, "perhaps_done", False):
        return PERHAPS_DONE
    return 2 if type(error).__name__ == "ConfigError" else 1


def _reason(error: Exception) -> str:
    """The error as one line for the user."""
    if _is_ours(error) or isinstance(error, OSError):
        return str(error)
    return f"{type(error).__name__}: {error} (RAFTKV_DEBUG=1 shows where)"


def _is_ours(error: Exception) -> bool:
    """Whether the class of the error, or one of its base classes, is raftkv's."""
    return any(kind.__module__.startswith("raftkv.") for kind in type(error).__mro__)
