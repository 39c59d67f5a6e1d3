"""The `lock` and `elect` commands. They support etcdctl's options and output, plus a few extra options.

`@client_command` passes the shared options, such as --endpoints, to a command as `settings`.
"""

from __future__ import annotations

import shutil
from typing import Any

import click

from raftkv.cli.common.errors import refuse_on_windows
from raftkv.cli.common.hints import refuse_options_after_command, with_connection
from raftkv.cli.common.options import ClientCommand, Duration, Settings, TimeToLive, client_command
from raftkv.cli.common.ranges import argument_bytes

_ADVICE = "a command with options of its own goes after --: lock NAME -- COMMAND …"


class LockCommand(ClientCommand):
    """Detects two common mistakes: a missing NAME, and a missing `--` before COMMAND."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Parse the arguments. Refuse them if COMMAND would lose a word, and warn if NAME seems to be missing."""
        refuse_options_after_command(ctx, args, own_arguments=1, advice=_ADVICE)
        unparsed = super().parse_args(ctx, list(args))
        if ctx.resilient_parsing or "--" not in args:
            return unparsed
        # click drops the first `--`, so `lock NAME git checkout -- FILE` would run another command than it shows.
        if len(ctx.params["command"]) > len(args[args.index("--") + 1 :]):
            raise click.UsageError(f"-- would not reach COMMAND; {_ADVICE}", ctx)
        # If $NAME is unset, `lock $NAME -- COMMAND` becomes `lock -- COMMAND`. COMMAND is then taken as the lock's
        # name, and nothing is run. Suspect this mistake if the only word after `--` names an installed program.
        # Warn instead of failing, because `lock -- NAME` is valid usage.
        if args[-2:-1] == ["--"] and not ctx.params["command"] and shutil.which(args[-1]):
            text = f"Warning: {args[-1]!r} is used as NAME and will not be run, because no NAME precedes --"
            click.echo(text, err=True)
        return unparsed


_ttl_option = click.option(
    "--ttl",
    type=TimeToLive(),
    default="10s",
    show_default=True,
    help="The lock or leadership expires if it is not renewed for this long. The cluster enforces a minimum.",
)


def _check_name(ctx: click.Context, param: click.Parameter, value: str) -> bytes:
    """Return NAME as bytes. Reject a name that is empty or consists only of slashes."""
    name = argument_bytes(value)
    if not name.strip(b"/"):
        raise click.BadParameter("must not be empty or consist only of slashes", ctx, param)
    return name


@click.command(cls=LockCommand)
@click.argument("name", callback=_check_name)
@click.argument("command", nargs=-1, type=click.UNPROCESSED, metavar="[-- COMMAND...]")
@_ttl_option
@click.option(
    "--wait",
    "wait_s",
    type=Duration(allow_zero=True),
    help="Give up if the lock is not free within this time; 0 does not wait.  [default: wait without limit]",
)
@click.option(
    "--grace",
    "grace_s",
    type=Duration(),
    default="5s",
    show_default=True,
    help="If the lock is lost, COMMAND gets SIGTERM, and SIGKILL after this time. After a signal, subprocesses may "
    "outlive COMMAND by this time.",
)
@client_command
def lock(
    settings: Settings, name: bytes, command: tuple[str, ...], ttl: float, wait_s: float | None, grace_s: float
) -> int:
    """Hold the lock NAME until Ctrl-C, or while COMMAND runs.

        raftkv lock report --wait 30s -- ./report.sh

    This example waits up to 30 seconds for the lock "report", runs ./report.sh, and releases the lock.

    If the lock is lost, COMMAND gets SIGTERM, and SIGKILL after --grace. That may be too late to stop a write, so pass
    `--guard "$RAFTKV_GUARD"` to put, del and txn inside COMMAND. The cluster then rejects the writes of a former
    holder.

    Environment: besides RAFTKV_GUARD, COMMAND gets RAFTKV_FENCE (a fencing token that increases with each holder),
    RAFTKV_LOCK_KEY and RAFTKV_ENDPOINTS. It also gets etcdctl's ETCD_LOCK_KEY and ETCD_LOCK_REV. ETCD_LOCK_REV is
    always the fencing token, whereas etcdctl may set a later revision.

    With COMMAND, raftkv exits with COMMAND's exit code, or with 128+N if signal N killed COMMAND or interrupted the
    wait for the lock. The exit code is 124 if --wait expired, and 125 if the lock was lost or could not be acquired for
    another reason. If COMMAND cannot be run, raftkv exits with 126 or 127 without requesting the lock.

    Without COMMAND, raftkv prints the lock's key and holds the lock until SIGINT or SIGTERM. It then exits with 0. The
    exit code is 1 if the lock was not acquired or was lost.

    Signals: raftkv forwards SIGTERM, SIGINT and SIGHUP to COMMAND and to all its subprocesses, except those that have
    left its session with `setsid`. Once COMMAND has exited, the remaining subprocesses get SIGTERM if they have not had
    it, and SIGKILL after --grace. raftkv names each killed process on stderr, and then releases the lock. It waits for
    a nested `raftkv lock` to stop its own command, unless the outer lock is lost.

    A forwarded signal leaves out a process group that a program other than a shell, such as supervisord, has made for
    its child. That group gets SIGTERM when the program has exited, or at once if the lock is lost.

    SIGUSR1, SIGUSR2 and SIGQUIT go to COMMAND alone. If COMMAND then dies or fails, its remaining subprocesses are
    stopped in the same way. While raftkv waits to run COMMAND, it ignores SIGUSR1 and SIGUSR2.

    Subprocesses can keep running without the lock if COMMAND exits by itself, or exits with 0 after Ctrl-C, SIGHUP or
    one of those three signals. If raftkv itself is killed, only COMMAND gets SIGTERM, and only on Linux.
    """
    if not command:
        from raftkv.cli.coordination.lock_runner import hold_until_signal

        if name in (b"list", b"ls"):
            note = f"Note: this takes the lock named {name.decode()!r}; `raftkv locks` lists the locks"
            click.echo(with_connection(note), err=True)
        return hold_until_signal(settings, name, ttl_s=ttl, wait_s=wait_s)
    # Windows has no SIGTERM, so COMMAND could not be stopped gracefully if the lock were lost.
    refuse_on_windows("lock NAME -- COMMAND")
    from raftkv.cli.processes.child import check_command

    # `check_command` prints an error and returns a nonzero exit code if the program cannot be run.
    exit_code = check_command(command[0])
    if exit_code:
        return exit_code

    from raftkv.cli.coordination.lock_runner import run_while_held

    return run_while_held(settings, name, command, ttl_s=ttl, wait_s=wait_s, grace_s=grace_s)


@click.command(cls=ClientCommand)
@click.argument("name", callback=_check_name)
@click.argument("value", required=False)
@click.option("-l", "--listen", is_flag=True, help="Show the leader and each leader change, without campaigning.")
@_ttl_option
@client_command
def elect(settings: Settings, name: bytes, value: str | None, listen: bool, **options: Any) -> int:
    """Campaign in the election NAME, and lead until Ctrl-C. VALUE is published to observers while leading.

    Prints the key and the value once elected. Exits with code 1 if leadership is lost.
    """
    if listen and value is not None:
        raise click.UsageError(f"--listen only observes the election; omit VALUE ({value!r})")
    if not listen and value is None:
        raise click.UsageError("VALUE is missing: give the value to publish as leader, or use --listen to observe")

    from raftkv.cli.coordination import lock_runner

    if value is None:
        lock_runner.listen(settings, name)
        return 0
    return lock_runner.lead_until_signal(settings, name, argument_bytes(value), ttl_s=options["ttl"])
