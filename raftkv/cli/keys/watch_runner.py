"""Implements the `watch` command on top of the client SDK's watch, and prints the events.

The SDK normally converts protobuf events into its own event objects. The etcdctl-compatible output needs every protobuf
field, so this module subclasses the SDK's stream and batch classes to keep the original messages.
"""

from __future__ import annotations

import dataclasses
import itertools
from collections.abc import Awaitable, Callable, Iterator, Sequence
from typing import Any

import click

from raftkv._pb import common_pb2, watch_pb2
from raftkv.cli.common.calls import create_client, run_coroutine
from raftkv.cli.common.options import Settings
from raftkv.cli.printing import fields, output
from raftkv.cli.printing.answers import print_answer
from raftkv.client import Compacted, RaftkvError, WatchBatch
from raftkv.client.for_cli import WATCH_ID, Watch, WatchStream, context_of

EVENT_TYPES = {common_pb2.Event.PUT: "PUT", common_pb2.Event.DELETE: "DELETE"}


@dataclasses.dataclass(frozen=True, slots=True)
class _MessageBatch(WatchBatch):
    """A batch of events that also carries the original protobuf messages."""

    messages: tuple[common_pb2.Event, ...] = ()
    header: common_pb2.ResponseHeader = dataclasses.field(default_factory=common_pb2.ResponseHeader)


class _MessageStream(WatchStream):
    """A watch stream that produces `_MessageBatch` objects."""

    # The header of the most recent response, with or without events.
    header = common_pb2.ResponseHeader()

    def on_response(self, response: watch_pb2.WatchResponse) -> None:
        self.header = response.header

    def make_batch(
        self, events: Sequence[common_pb2.Event], revision: int, header: common_pb2.ResponseHeader
    ) -> WatchBatch:
        batch = super().make_batch(events, revision, header)
        return _MessageBatch(batch.events, batch.revision, tuple(events), header)


OnEvent = Callable[[common_pb2.Event, common_pb2.ResponseHeader], Awaitable[None]]
"""Called after each event is printed."""


def run_watch(settings: Settings, request: watch_pb2.WatchCreateRequest, *, show_progress: bool) -> None:
    """Print events until interrupted. SDK errors propagate to the caller."""
    run_coroutine(show_events(settings, request, show_progress))


async def show_events(
    settings: Settings, request: watch_pb2.WatchCreateRequest, show_progress: bool, on_event: OnEvent | None = None
) -> None:
    """Print events until interrupted, calling `on_event` after each event. SDK errors propagate to the caller."""
    # Always request progress notifications, even if they are not printed. They advance the revision from which the
    # watch resumes after a reconnect. Without them, an idle watch might try to resume from a compacted revision.
    request.progress_notify = request.keep_resumable = True
    # A constant watch ID suffices, because each SDK stream carries only one watch.
    request.watch_id = WATCH_ID
    async with create_client(settings) as client:
        # The stream needs two of the client's internals: its connection pool and its key prefix (`namespace`).
        context = context_of(client)
        stream = _MessageStream(context.pool_slot, context.namespace, request)
        try:
            async with Watch(context.pool_slot, stream, settings.timeout_s, show_progress) as watch:
                async for batch in watch.batches():
                    assert isinstance(batch, _MessageBatch), "_MessageStream must produce only _MessageBatch objects"
                    show(batch.messages, batch.header, settings, revision=batch.revision)
                    if on_event is not None:
                        for event in batch.messages:
                            await on_event(event, batch.header)
        except Compacted as error:
            document = _response_json([], stream.header, error.compact_revision)
            print_answer(settings.output, simple=[], json=document, fields=fields.format_header(stream.header))
            raise _with_hint(error) from error


def _with_hint(error: Compacted) -> click.ClickException | RaftkvError:
    """Return an error that suggests a valid --rev, or `error` itself if the compaction revision is unknown."""
    if not error.compact_revision:
        return error
    return click.ClickException(
        f"{error.message}: watch from --rev {error.compact_revision} on, or read the current data with 'raftkv get'"
    )


def show(
    events: Sequence[common_pb2.Event], header: common_pb2.ResponseHeader, settings: Settings, *, revision: int
) -> None:
    """Show one response of the watch as etcdctl does. A response without events is a progress notification.

    `revision` is the revision up to which the watch has received all events.
    """
    progress = [] if events else [f"progress notify: {revision}"]
    rows = (_table_row(event, settings.hex) for event in events)
    print_answer(
        settings.output,
        simple=progress or _event_lines(events, settings.hex),
        json=_response_json(events, header),
        fields=itertools.chain(progress, fields.format_watch(header, events)),
        table=(("EVENT", "KEY", "VALUE", "REVISION", "BEFORE"), rows) if events else None,
    )


def _response_json(
    events: Sequence[common_pb2.Event], header: common_pb2.ResponseHeader, compact_revision: int = 0
) -> dict[str, Any]:
    # For `watch`, etcdctl serializes its Go client's WatchResponse struct rather than the protobuf message. That struct
    # has different field names and includes empty fields.
    return {
        "Header": header,
        "Events": list(events),
        "CompactRevision": compact_revision,
        "Canceled": bool(compact_revision),
        "Created": False,
    }


def _event_lines(events: Sequence[common_pb2.Event], hex_: bool) -> Iterator[bytes]:
    """Yield for each event its type, any previous key and value, and the new key and value."""
    kvs = [[event.prev_kv, event.kv] if event.HasField("prev_kv") else [event.kv] for event in events]
    keys_and_values = output.kv_lines(itertools.chain.from_iterable(kvs), hex_=hex_)
    for event, its_kvs in zip(events, kvs, strict=True):
        yield EVENT_TYPES[event.type].encode()
        yield from itertools.islice(keys_and_values, 2 * len(its_kvs))


def _table_row(event: common_pb2.Event, hex_: bool) -> tuple[str, ...]:
    """Return the event as a row of the table."""
    return (
        # `expired` marks a deletion caused by the expiry of the key's lease.
        "EXPIRE" if event.expired else EVENT_TYPES[event.type],
        output.printable_text(event.kv.key, hex_=hex_),
        output.printable_text(event.kv.value, hex_=hex_),
        str(event.kv.mod_revision),
        output.printable_text(event.prev_kv.value, hex_=hex_) if event.HasField("prev_kv") else "",
    )
