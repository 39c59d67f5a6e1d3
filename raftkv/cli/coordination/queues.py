"""The `queues` commands, which show, retry and remove the items of `raftkv.recipes.Queue` and `PriorityQueue`."""

from __future__ import annotations

import contextlib
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any, Literal, get_args

import click

from raftkv.cli.common.completers import complete_queues
from raftkv.cli.common.errors import EXIT_PARTLY_WRITTEN, print_error
from raftkv.cli.common.options import Int64, Settings, SuggestingGroup, client_command
from raftkv.cli.common.ranges import argument_bytes
from raftkv.cli.common.user_input import read_stdin_value
from raftkv.cli.coordination import queue_reports as reports
from raftkv.cli.coordination.recipe_calls import with_client

if TYPE_CHECKING:
    from raftkv.client import AsyncClient, RaftkvError
    from raftkv.recipes import ItemInfo, Queue, QueueCounts
    from raftkv.recipes.for_cli import FoundQueue

# The states of an item, in the order in which they need an operator's attention.
State = Literal["dead", "claimed", "delayed", "waiting"]
STATES: tuple[State, ...] = get_args(State)
# The most items that one call of `Queue.items` returns.
PAGE_ITEMS = 1000
SHOWN_ITEMS = 10


class QueuesGroup(SuggestingGroup):
    """The `queues` command group and its aliases. Without a command, it runs `list`."""

    aliases = {"ls": "list", "rm": "remove"}  # noqa: RUF012
    guesses = {"requeue": "retry", "del": "remove", "delete": "remove", "purge": "remove", "info": "show"}  # noqa: RUF012

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Look up the command. An unknown one may be the name of a queue, so say how to show that."""
        try:
            return super().resolve_command(ctx, args)
        except click.UsageError as error:
            ctx.fail(f"{error.message} To see a queue's items, run `raftkv queues show NAME`.")

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Insert `list` if the arguments are only options, as in `queues -o json`."""
        starts_with_word = bool(args) and not args[0].startswith("-")
        chooses = {*self.commands, *self.aliases, *ctx.help_option_names}.intersection(args)
        return super().parse_args(
            ctx, args if starts_with_word or chooses or ctx.resilient_parsing else ["list", *args]
        )


@click.group(cls=QueuesGroup)
def queues() -> None:
    """Show work queues, and retry or remove their items. Without a command, list the queues.

    If a queue's client uses a namespace, the queue's name begins with that namespace. A queue exists while it has an
    item, a dead letter or an idle worker.

    Control characters are escaped, even in a pipe, so that each queue or item takes one line. For the exact texts, use
    `-o json`. It prints times in ISO 8601, and has `name_base64` or `value_base64` for bytes that are not UTF-8.
    """


def _not_empty(ctx: click.Context, param: click.Parameter, value: str | None) -> str | None:
    """Reject an argument that is given but empty, because it may come from an unset shell variable."""
    if value == "":
        raise click.BadParameter("must not be empty", ctx, param)
    return value


name_argument = click.argument("name", callback=_not_empty, shell_complete=complete_queues)
id_argument = click.argument("id", required=False, callback=_not_empty)
kind_option = click.option(
    "--kind", type=click.Choice(["queue", "priority-queue"]), help="Choose between two queues with the same name."
)
revision_option = click.option(
    "--rev",
    "revision",
    type=Int64(least=1),
    help="With --all-dead, leave out the items that died after this revision, which `show` prints.",
)
force_option = click.option("--force", is_flag=True, help="Take a claimed item away from its worker.")


@queues.command("list")
@click.argument("prefix", default="", shell_complete=complete_queues)
@client_command
def list_(settings: Settings, prefix: str) -> None:
    """List the queues, or those whose names begin with PREFIX.

    An item is waiting for a worker, claimed by one, delayed, or dead. Give a PREFIX if the cluster has many other keys,
    or if you have permission to read only some keys.
    """
    from raftkv.client import PermissionDenied
    from raftkv.recipes.for_cli import find_queues, in_batches

    async def read(client: AsyncClient) -> list[tuple[FoundQueue, QueueCounts]]:
        async def count(found: FoundQueue) -> tuple[FoundQueue, QueueCounts]:
            return found, await found.open(client).counts()

        return await in_batches(count, await find_queues(client, argument_bytes(prefix)))

    try:
        listed = with_client(settings, read)
    except PermissionDenied as error:
        advice = "name a prefix that this user may read in full: `raftkv queues list PREFIX`"
        raise click.ClickException(f"{error.message}; {advice}") from None
    if not listed:
        click.echo(f"no queue's name begins with {prefix!r}" if prefix else "there are no queues", err=True)
    reports.print_queues(settings, listed)


@queues.command()
@name_argument
@id_argument
@click.option("--state", type=click.Choice(STATES), help="List only the items in this state.")
@click.option(
    "--limit", type=Int64(least=0), help=f"List this many items of each state; 0 means all.  [default: {SHOWN_ITEMS}]"
)
@click.option("--after", metavar="ID", callback=_not_empty, help="With --state, continue the list after this item.")
@click.option("--raw", is_flag=True, help="With ID, write only the item's value, byte for byte.")
@kind_option
@client_command
def show(settings: Settings, name: str, id: str | None, kind: str | None, raw: bool, **paging: Any) -> None:
    """Show a queue's items, or the item ID in full.

    The dead letters come first, and then the claimed, delayed and waiting items. Each row has the item's last failure.
    Long values and errors are cut short, except with an ID or `-o json`.

    A note on stderr says how to continue a list that --limit has cut off. In JSON, `more` has the ID to pass to --after
    for each such state.
    """
    if id is None:
        if raw:
            raise click.UsageError("--raw needs the ID of an item")
        return _show_items(settings, name, kind, **paging)
    for option, value in paging.items():
        if value is not None:
            raise click.UsageError(f"--{option} applies to a list of items; leave it out, or leave out ID")
    info = _call(settings, name, kind, lambda _, queue: queue.info(argument_bytes(id)))
    if info is None:
        raise _no_such_item(name, id)
    if raw:
        return click.echo(info.item.data, nl=False)
    return reports.print_item(settings, info)


@queues.command()
@name_argument
@id_argument
@click.option("--all-dead", is_flag=True, help="Retry all dead letters.")
@revision_option
@click.option("--value", callback=_not_empty, help='Replace the value of the item ID. "-" reads the value from stdin.')
@force_option
@kind_option
@client_command
def retry(settings: Settings, name: str, id: str | None, value: str | None, force: bool, **options: Any) -> int:
    """Put the item ID, or all dead letters, back in the queue.

    An item moves to the end of the queue in one transaction. It keeps its priority and gets a new ID, and its
    deliveries are counted anew.
    """
    _check_choice(id, {"--value": value is not None, "--force": force}, options["all_dead"], options["revision"])
    if id is None:
        return _change_dead(settings, name, options["kind"], options["revision"], "retried")
    correction = {} if value is None else {"value": _corrected_value(value)}
    new_id = _change_item(
        settings, name, options["kind"], id, lambda queue: queue.retry(argument_bytes(id), force=force, **correction)
    )
    reports.print_retried(settings, argument_bytes(id), new_id)
    return 0


@queues.command()
@name_argument
@id_argument
@click.option("--all-dead", is_flag=True, help="Delete all dead letters.")
@revision_option
@force_option
@kind_option
@client_command
def remove(settings: Settings, name: str, id: str | None, force: bool, **options: Any) -> int:
    """Delete the item ID, or all dead letters.

    This also works while the cluster is out of space.
    """
    _check_choice(id, {"--force": force}, options["all_dead"], options["revision"])
    if id is None:
        return _change_dead(settings, name, options["kind"], options["revision"], "removed")
    _change_item(settings, name, options["kind"], id, lambda queue: queue.remove(argument_bytes(id), force=force))
    reports.print_removed(settings, argument_bytes(id))
    return 0


def _show_items(
    settings: Settings, name: str, kind: str | None, *, state: State | None, limit: int | None, after: str | None
) -> None:
    if after is not None and state is None:
        raise click.UsageError("--after needs --state, because the items of each state are listed separately")
    items_max = SHOWN_ITEMS if limit is None else limit or None

    async def read(found: FoundQueue, queue: Queue) -> reports.Listing:
        listing = reports.Listing(found, await queue.counts())
        for each in STATES if state is None else (state,):
            items, has_more = await _read_items(queue, each, argument_bytes(after or ""), items_max)
            listing.items.extend(items)
            if has_more:
                listing.more[each] = items[-1].id
        return listing

    reports.print_listing(settings, _call(settings, name, kind, read))


async def _read_items(queue: Queue, state: State, after: bytes, limit: int | None) -> tuple[list[ItemInfo], bool]:
    """Return the first `limit` items in `state` that follow `after`, and whether there are more."""
    items: list[ItemInfo] = []
    while limit is None or len(items) <= limit:
        size = PAGE_ITEMS if limit is None else min(PAGE_ITEMS, limit + 1 - len(items))
        page = await queue.items(state, after=items[-1].id if items else after, limit=size)
        items += page
        if len(page) < size:
            return items, False
    return items[:limit], True


def _check_choice(id: str | None, item_options: dict[str, bool], all_dead: bool, revision: int | None) -> None:
    """Require either an ID or --all-dead, each with only its own options. `item_options` says which are given."""
    if id is None and not all_dead:
        raise click.UsageError("give the ID of an item, which `raftkv queues show NAME` lists, or --all-dead")
    if id is not None and all_dead:
        raise click.UsageError("ID and --all-dead are mutually exclusive; choose one")
    if id is not None and revision is not None:
        raise click.UsageError("--rev applies only to --all-dead")
    for option, is_given in item_options.items():
        if is_given and all_dead:
            raise click.UsageError(f"{option} applies to one item; give its ID instead of --all-dead")


def _corrected_value(value: str) -> bytes:
    if value != "-":
        return argument_bytes(value)
    # An empty stdin probably means that the previous command of a pipe has failed.
    if not (content := read_stdin_value("--value")):
        raise click.UsageError("--value must not be empty, but stdin is; nothing was changed")
    return content


def _change_item[T](
    settings: Settings, name: str, kind: str | None, id: str, change: Callable[[Queue], Awaitable[T]]
) -> T:
    from raftkv.client import ConditionFailed

    async def call(_: FoundQueue, queue: Queue) -> T:
        try:
            return await change(queue)
        except ConditionFailed as error:
            if error.code == "ITEM_CLAIMED":
                advice = "wait until it has finished, or pass --force to take the item away"
                raise click.ClickException(f"a worker is processing the item {id!r}; {advice}") from None
            if error.code == "NO_SUCH_ITEM":
                raise _no_such_item(name, id) from None
            raise

    return _call(settings, name, kind, call)


def _change_dead(
    settings: Settings, name: str, kind: str | None, revision: int | None, verb: Literal["retried", "removed"]
) -> int:
    """Retry or remove the items that were dead at `revision`, and return the exit code."""
    from raftkv.client import RaftkvError

    async def call(_: FoundQueue, queue: Queue) -> int:
        before = await queue.counts()
        change = queue.retry_dead if verb == "retried" else queue.remove_dead
        try:
            count = await change(revision=min(revision or before.revision, before.revision))
        except RaftkvError as error:
            if await _is_untouched(queue, before, error):
                raise
            print_error(f"{error}; some dead letters may have been {verb}, so run the command again for the rest")
            return EXIT_PARTLY_WRITTEN
        reports.print_changed_dead(settings, verb, count)
        # The change is done, so a failure to count must not fail the command.
        with contextlib.suppress(RaftkvError):
            if left := (await queue.counts()).dead:
                click.echo(f"Dead letters that are newer or claimed remain: {left:,}.", err=True)
        return 0

    return _call(settings, name, kind, call)


async def _is_untouched(queue: Queue, before: QueueCounts, error: RaftkvError) -> bool:
    """Return whether `error` has refused the first transaction of a change of all dead letters."""
    from raftkv.client import OutcomeUnknown, RaftkvError

    with contextlib.suppress(RaftkvError):
        return not isinstance(error, OutcomeUnknown) and (await queue.counts()).dead == before.dead
    return False


def _call[T](settings: Settings, name: str, kind: str | None, action: Callable[[FoundQueue, Queue], Awaitable[T]]) -> T:
    """Find the one queue that `name` and `kind` select, and return the result of `action` for it."""
    from raftkv.recipes.for_cli import find_queues

    async def call(client: AsyncClient) -> T:
        # Search only the keys of the recipes with this name, because the user may not be allowed to read others.
        candidates = await find_queues(client, argument_bytes(f"{name}/.{kind}/" if kind else f"{name}/."))
        match [each for each in candidates if each.name == argument_bytes(name)]:
            case [found]:
                return await action(found, found.open(client))
            case []:
                raise click.ClickException(f"the {kind or 'queue'} {name!r} is empty or does not exist")
        raise click.ClickException(f"two queues are called {name!r}; pass --kind queue or --kind priority-queue")

    return with_client(settings, call)


def _no_such_item(name: str, id: str) -> click.ClickException:
    reason = (
        "it may have been finished, retried or removed" if "/" in id else "an ID includes the part before its slash"
    )
    return click.ClickException(f"the queue {name!r} has no item {id!r}; {reason}")
