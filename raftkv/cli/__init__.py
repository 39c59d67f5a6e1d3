"""The `raftkv` command.

Exit codes: 0 success, 1 failure (with a one-line reason on stderr), 2 usage error, 3 the outcome of a write is unknown,
4 the condition of a put does not hold, 130 interrupted. `lock NAME -- COMMAND` exits with COMMAND's exit code.

A command's module is imported only when the command is used, so that `raftkv --help` is fast.
"""

from __future__ import annotations

import io
import logging
import os
import sys
from importlib import import_module
from typing import Any, NoReturn

import click

from raftkv import __version__
from raftkv.cli.common import environment, several_clusters
from raftkv.cli.common.errors import print_error, refuse_on_windows
from raftkv.cli.common.options import SuggestingGroup, client_options, write_options
from raftkv.common import journal, process_title, standard_streams

# Command name -> (help section, "module:attribute" of the command, help line). The help lines are kept here so that
# `raftkv --help` need not import the commands.
_COMMANDS = {
    "put": ("Keys and values", "keys.kv:put", "Write a key."),
    "get": ("Keys and values", "keys.kv:get", "Read a key, a range or a prefix."),
    "ls": ("Keys and values", "keys.ls:ls", "List the keys and folders in a folder."),
    "del": ("Keys and values", "keys.kv:delete", "Delete a key, a range or a prefix."),
    "history": ("Keys and values", "keys.history:history", "List the past changes of a key."),
    "txn": ("Keys and values", "keys.txn:txn", "Run one transaction, read from stdin."),
    "compact": ("Keys and values", "keys.kv:compact", "Discard the history before a revision."),
    "watch": ("Keys and values", "keys.watch:watch", "Show changes to keys as they happen."),
    "export": ("Keys and values", "keys.transfer:export", "Write the keys under a prefix as JSON Lines."),
    "import": ("Keys and values", "keys.transfer:import_", "Load keys exported from raftkv, etcd or Consul."),
    "jobs": ("Coordination", "coordination.jobs:jobs", "Jobs: list, show, run, pause, resume, remove, check."),
    "queues": ("Coordination", "coordination.queues:queues", "Work queues: list, show, retry, remove."),
    "lease": ("Coordination", "coordination.lease:lease", "Leases: grant, revoke, keep-alive, timetolive, list."),
    "lock": ("Coordination", "coordination.lock:lock", "Hold a lock, or run a command under it."),
    "locks": ("Coordination", "coordination.locks:locks", "List the locks with their holders and waiters."),
    "elect": ("Coordination", "coordination.lock:elect", "Campaign in an election, or observe its leader."),
    "cron": ("Coordination", "coordination.cron:cron", "Run a command on a schedule, on one of several machines."),
    "auth": ("Access", "admin.auth:auth", "Authentication: enable, disable, status."),
    "user": ("Access", "admin.auth:user", "Users: add, get, list, passwd, grant-role, revoke-role, delete."),
    "role": ("Access", "admin.auth:role", "Roles: add, get, list, grant-permission, revoke-permission, delete."),
    "quota": ("Access", "admin.quota:quota", "Limit the keys and bytes under a prefix: set, list, delete."),
    "dashboard": ("Cluster", "local.dashboard:command", "Show the cluster live in a browser."),
    "doctor": ("Cluster", "admin.doctor:doctor", "Find problems and risks, and say how to fix them."),
    "status": ("Cluster", "admin.endpoint:status", "Show the state of each endpoint."),
    "health": ("Cluster", "admin.endpoint:health", "Check the health of each endpoint."),
    "trace": ("Cluster", "admin.trace:trace", "Show where one put or get spends its time."),
    "bench": ("Cluster", "admin.bench:bench", "Measure throughput and latency: put, get, txn, lock, watch."),
    "hash": ("Cluster", "admin.endpoint:hashkv", "Compare the content hash of each endpoint."),
    "endpoint": ("Cluster", "admin.endpoint:endpoint", "Run status, health or hashkv with etcdctl's syntax."),
    "member": ("Cluster", "admin.member:member", "List, add, remove and replace members."),
    "move-leader": ("Cluster", "admin.member:move_leader", "Transfer leadership to another member."),
    "alarm": ("Cluster", "admin.maintenance:alarm", "List or clear alarms."),
    "defrag": ("Cluster", "admin.maintenance:defrag", "Reclaim unused disk space."),
    "snapshot": ("Cluster", "admin.maintenance:snapshot", "Full backups: save, status, restore, export, confirm."),
    "recover": ("Cluster", "admin.restore:recover", "Rebuild a cluster that has permanently lost its quorum."),
    "lost-writes": ("Cluster", "admin.lost_writes:command", "Export the writes that a LOST_WRITES alarm names."),
    "demo": ("On this machine", "local.demo:command", "Watch five nodes lose their leader three times."),
    "cluster": (
        "On this machine",
        "local.cluster:cluster",
        "Run a cluster here: up, status, kill, start, partition, heal, upgrade, logs, down.",
    ),
    "sim": ("On this machine", "local.sim:command", "Learn Raft and Paxos in a browser, in simulated time."),
    "chaos": ("On this machine", "local.chaos:chaos", "Inject faults under load and check the results."),
    "node": ("On this machine", "node.command:command", "Run one node."),
    "completion": ("On this machine", "completion:command", "Print a shell completion script."),
    "version": ("On this machine", "version:version", "Print the versions of raftkv and its dependencies."),
}
# Commands that run or control nodes, read their data, or stop a child with signals. These need POSIX system calls.
_NOT_ON_WINDOWS = {"cron", "recover", "lost-writes", "demo", "chaos", "dashboard", "sim", "cluster", "node"}
EXIT_OUTCOME_UNKNOWN = 3
# These command names are accepted, but are not listed in the help.
_ALIASES = {"compaction": "compact", "delete": "del"}
# Maps each command to the words that users of other key-value stores may type instead. raftkv only suggests the command
# and does not run it, because the arguments may differ.
_GUESSED_AS = {
    "put": "set write add create update insert store",
    "get": "read cat show fetch",
    "del": "rm remove unset",
    "ls": "list keys scan dir",
    "history": "versions revisions undo",
    "status": "info",
    "cluster status": "leader nodes ps",
    "lock": "unlock release",
    "health": "ping check",
    "member list": "members",
    "lease list": "leases",
    "snapshot save": "backup",
    "snapshot restore": "restore",
    "dashboard": "ui web",
    "cluster up": "server serve start run up init agent",
    "cluster down": "stop down shutdown",
    **{f"cluster {name}": name for name in ("kill", "restart", "pause", "resume", "heal", "partition", "upgrade")},
    "cluster logs": "logs log",
}
_NOTES_ON_GUESSES = {
    "cluster status": "For a cluster on other machines, `raftkv doctor` lists the members and their roles.",
    "lock": "A lock is released when its holder exits, for example on Ctrl-C. `raftkv locks` lists the holders.",
}


class LazyGroup(SuggestingGroup):
    """The group of all commands. It imports each command on demand."""

    aliases = _ALIASES
    notes = _NOTES_ON_GUESSES
    guesses = {guess: command for command, guesses in _GUESSED_AS.items() for guess in guesses.split()}  # noqa: RUF012

    def list_commands(self, ctx: click.Context) -> list[str]:
        """Return the names of all commands, in the order in which the help shows them."""
        return list(_COMMANDS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        """Import the command."""
        entry = _COMMANDS.get(self.aliases.get(cmd_name, cmd_name))
        if entry is None:
            return None
        if cmd_name in _NOT_ON_WINDOWS:
            refuse_on_windows(cmd_name)
        _, location, _ = entry
        module, _, attribute = location.partition(":")
        command: click.Command = getattr(import_module(f"raftkv.cli.{module}"), attribute)
        return command

    def shell_complete(self, ctx: click.Context, incomplete: str) -> list[Any]:
        """Return completions for commands and options, without importing the commands."""
        from click.shell_completion import CompletionItem

        commands = [CompletionItem(name, help=text) for name, (_, _, text) in _COMMANDS.items()]
        return [
            *(item for item in commands if item.value.startswith(incomplete)),
            *click.Command.shell_complete(self, ctx, incomplete),
        ]

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write the commands and then the options to the help text."""
        self.format_commands(ctx, formatter)
        write_options(self, ctx, formatter)

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write the commands to the help text by section, without importing them."""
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
    # `main` hid all arguments from `ps`. Restore only the command's name, as in "raftkv put".
    process_title.show_command(click.get_current_context().invoked_subcommand or "")


def main(arguments: list[str] | None = None) -> NoReturn:
    """Run the CLI and exit with its code."""
    standard_streams.reopen_closed_streams()
    standard_streams.complete_partial_writes()
    standard_streams.adapt_to_windows()
    standard_streams.allow_any_file_name()
    # Keep the SDK's log messages off stderr. A command reports its own errors, in one line.
    logging.getLogger("raftkv").addHandler(logging.NullHandler())
    if arguments is None:
        # The arguments may contain keys and passwords, which `ps` must not show.
        process_title.hide_arguments()
    sys.exit(run(arguments))


def run(arguments: list[str] | None = None) -> int:
    """Run the CLI and return its exit code."""
    # Strip the quotes that an env file may have left in environment variables.
    environment.unquote_values()
    # The shell sets this variable to ask for completions, or for its completion script.
    if "_RAFTKV_COMPLETE" in os.environ:
        from raftkv.cli import completion

        # A value such as "bash_complete" asks for completions, and not for the completion script.
        if os.environ[completion.VARIABLE].endswith("_complete"):
            completion.print_completions(cli)  # exits the process
    try:
        # click returns the exit code if the command sets one, and otherwise the command's return value. Without
        # `windows_expand_args=False`, click would expand $, %, ~ and * in keys and values on Windows.
        with several_clusters.watching():
            outcome: Any = cli.main(arguments, prog_name="raftkv", standalone_mode=False, windows_expand_args=False)
        sys.stdout.flush()
        return outcome if isinstance(outcome, int) else 0
    except click.UsageError as error:
        error.show(usage := io.StringIO())
        click.echo(journal.as_error(usage.getvalue()), err=True, nl=False)
        return 2
    except click.ClickException as error:
        print_error(error.format_message())
        return 1
    except click.Abort, KeyboardInterrupt:
        # If Ctrl-C has interrupted an `exec`, such as the one that defines a dataclass, Python remembers the interrupt
        # and would kill itself with SIGINT instead of exiting with 130. Another `exec` clears that state.
        exec("")
        return 130
    except Exception as error:
        # Show an unhandled error to the user as one line, not as a traceback.
        is_reader_gone = standard_streams.is_broken_pipe(error)
        standard_streams.drop_unwritable_output()
        if is_reader_gone:
            return 1
        if os.environ.get("RAFTKV_DEBUG"):
            raise
        print_error(_format_error(error))
        return _exit_code(error)


def _exit_code(error: Exception) -> int:
    """Return the exit code for an error. Class names are compared, because importing the SDK's errors is slow."""
    names = {cls.__name__ for cls in type(error).__mro__} if _is_raftkv_error(error) else set()
    # The SDK's `Closed` error sets `perhaps_done` if the client was closed during a write that may have been applied.
    if "OutcomeUnknown" in names or getattr(error, "perhaps_done", False):
        return EXIT_OUTCOME_UNKNOWN
    return 2 if type(error).__name__ == "ConfigError" else 1


def _format_error(error: Exception) -> str:
    """Format the error as one line for the user."""
    if _is_raftkv_error(error) or isinstance(error, OSError):
        return str(error)
    return f"{type(error).__name__}: {error} (set RAFTKV_DEBUG=1 for a traceback)"


def _is_raftkv_error(error: Exception) -> bool:
    """Return whether the class of the error, or one of its base classes, is defined in raftkv."""
    return any(cls.__module__.startswith("raftkv.") for cls in type(error).__mro__)
