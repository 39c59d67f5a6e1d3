"""The command `watch`, with etcdctl's options and output."""

from __future__ import annotations

import click

from raftkv.cli.common.completers import complete_keys
from raftkv.cli.common.hints import refuse_options_after_command
from raftkv.cli.common.options import ClientCommand, Int64, Settings, client_command
from raftkv.cli.common.ranges import parse_key_range

_ADVICE = "a command to be run goes after --: watch KEY [RANGE_END] -- COMMAND …"


class WatchCommand(ClientCommand):
    """Treats the arguments after `--` as a child command to run for each event.

    A KEY that starts with "-" needs an additional `--`, as in `watch -- -key -- COMMAND`. The child command then
    starts after the second `--`.
    """

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Split off the child command, then let click parse the remaining arguments."""
        refuse_options_after_command(ctx, args, own_arguments=2, advice=_ADVICE)
        watch_args, command = self._split(ctx, args)
        try:
            unparsed = super().parse_args(ctx, watch_args)
        except click.UsageError as error:
            if command or not error.message.startswith("Got unexpected extra argument"):
                raise
            raise click.UsageError(f"{error.message}; {_ADVICE}", ctx) from None
        ctx.params["command"] = tuple(command)
        return unparsed

    def collect_usage_pieces(self, ctx: click.Context) -> list[str]:
        """Append the child command to click's usage line."""
        return [*super().collect_usage_pieces(ctx), "[-- COMMAND...]"]

    def _split(self, ctx: click.Context, args: list[str]) -> tuple[list[str], list[str]]:
        """Return (arguments for `watch`, child command line)."""
        if "--" not in args:
            return args, []
        separator = args.index("--")
        if not self._has_key_argument(ctx, args[:separator]):
            # The first `--` only introduces KEY. A child command needs a second `--`.
            if "--" not in args[separator + 1 :]:
                return args, []
            separator = args.index("--", separator + 1)
        if separator == len(args) - 1:
            raise click.UsageError("COMMAND is missing: nothing follows --", ctx)
        return args[:separator], args[separator + 1 :]

    def _has_key_argument(self, ctx: click.Context, args: list[str]) -> bool:
        """Return whether `args` contains the positional KEY argument."""
        values_by_name, _, _ = self.make_parser(ctx).parse_args(list(args))
        return isinstance(values_by_name.get("key"), str)


@click.command(cls=WatchCommand)
@click.argument("key", shell_complete=complete_keys)
@click.argument("range_end", required=False, shell_complete=complete_keys)
@click.option("--prefix", is_flag=True, help="All keys that begin with KEY.")
@click.option("--from-key", is_flag=True, help="All keys greater than or equal to KEY, in byte order.")
@click.option(
    "--rev",
    type=Int64(0),
    default=0,
    help="The first revision to show; 0 shows only new changes.",
)
@click.option("--prev-kv", is_flag=True, help="Also show the previous key and value.")
@click.option(
    "--filter",
    "filters",
    type=click.Choice(["noput", "nodelete"], case_sensitive=False),
    multiple=True,
    help="Omit put or delete events.",
)
@click.option("--progress-notify", is_flag=True, help="Periodically show the revision that the watch has reached.")
@client_command
def watch(
    settings: Settings,
    key: str,
    range_end: str | None,
    prefix: bool,
    from_key: bool,
    rev: int,
    prev_kv: bool,
    filters: tuple[str, ...],
    progress_notify: bool,
    command: tuple[str, ...],
) -> int:
    """Show changes of a key, or of the range from KEY up to RANGE_END, until Ctrl-C.

    The watch survives node failures without skipping, repeating or reordering events. It exits with code 1 if the
    history that it needs has been compacted, and reports the oldest available revision. Table output shows a key whose
    lease has expired as EXPIRE. For a key that starts with a dash, write `raftkv watch -- -KEY -- COMMAND`.

    COMMAND runs once per change, sequentially and without stdin. As with etcdctl, its environment contains
    ETCD_WATCH_EVENT_TYPE ("PUT" or "DELETE"), ETCD_WATCH_KEY and ETCD_WATCH_VALUE, all double-quoted with Go's escapes.
    ETCD_WATCH_REVISION is the cluster's revision when the change was delivered, so several changes may share it.

    The watch exits with code 1 if COMMAND fails or a value is too large for a variable (128 KiB on Linux), and with 126
    or 127 if COMMAND cannot be run. Signal N is forwarded to COMMAND and its subprocesses, which are stopped as under
    `raftkv lock` with a grace period of 5 seconds. The watch then exits with 128+N. SIGUSR1, SIGUSR2 and SIGQUIT go to
    COMMAND alone, and the watch goes on if COMMAND succeeds. Between commands, SIGUSR1 and SIGUSR2 are ignored.

    Unlike etcdctl, this command never leaves COMMAND behind after a signal, has no interactive mode, and does not
    print `progress notify` with `-o json`.
    """
    if len(set(filters)) == 2:
        raise click.UsageError("--filter noput and --filter nodelete together leave nothing to show; choose one")
    if command:
        from raftkv.cli.processes.child import check_command

        # If the command is not executable, `check_command` prints an error and returns 126 or 127, like a shell.
        exit_code = check_command(command[0])
        if exit_code:
            return exit_code
    start, end = parse_key_range(key, range_end, prefix=prefix, from_key=from_key)

    from raftkv._pb import watch_pb2

    request = watch_pb2.WatchCreateRequest(
        key=start,
        range_end=end,
        start_revision=rev,
        prev_kv=prev_kv,
        filters=[watch_pb2.WatchCreateRequest.FilterType.Value(name.upper()) for name in set(filters)],
    )
    if command:
        from raftkv.cli.keys.watch_exec import run_for_each_event

        return run_for_each_event(settings, request, command, show_progress=progress_notify)
    from raftkv.cli.keys.watch_runner import run_watch

    run_watch(settings, request, show_progress=progress_notify)
    return 0
