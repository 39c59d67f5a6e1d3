"""Writes the node's logs to stderr without ever blocking the node.

    logging call in any thread  -->  bounded queue  -->  one writer thread  -->  stderr

Lines are human-readable on a terminal, and JSON objects otherwise. A logging call only appends to the queue, so a
paused terminal or an unread pipe blocks only the writer thread. Lines that do not fit into the queue are dropped and
counted, and the count is logged when writing resumes. Blocking is a real risk: in etcd, a blocked log has made reads
hang.

These fields have the same meaning in every line: ts, level, event, node, term, index, peer, name, address, reason,
since and count. A member id, such as `peer`, is hexadecimal, and `member_names` adds the member's name in the field
`name`, `leader_name`, `target_name` or `names`. The module `repeated` explains `since` and `count`. Event names are
short and in snake_case. An unexpected exception is logged as the event `internal_error`.

Logs never contain clients' keys or values, because that data may be confidential. The `exceptions` module removes such
data from exceptions, and `log_loop_errors` removes it from asyncio's error reports.

No line exceeds `LINE_BYTES_MAX`.
"""

from __future__ import annotations

import asyncio
import dataclasses
import logging
import os
import re
import select
import sys
import threading
from collections import deque
from collections.abc import Callable, Mapping, MutableMapping
from enum import Enum
from typing import Any

import msgspec
import structlog

from raftkv.common import journal
from raftkv.server.logs import exceptions
from raftkv.server.logs.member_names import MemberNames
from raftkv.server.observe.tracing import add_trace_id
from raftkv.server.settings.config import NodeConfig

LINE_BYTES_MAX = 16_000
"""The maximum length of a log line. Docker splits lines at 16 KiB, and some other log collectors drop lines of that
length.
"""
TRUNCATION_LENGTHS = (1_000, 100)
"""If a line is too long, each field is truncated to 1,000 characters and, if that is not enough, to 100."""
QUEUE_LINES_MAX = 10_000
FLUSH_S = 1.0
"""`flush` gives up after this long, because stderr may be blocked."""
_FIRST_FIELDS = ("ts", "level", "event", "node", "term", "index", "peer", "name", "address", "reason")
"""The fields that begin a line, in this order. If a line is too long even after truncation, only these are kept."""
# Matches the reprs at the end of asyncio's messages, such as "<Task ...>", which may contain client data.
_QUOTED_OBJECTS = re.compile(r"\s*[(<].*", re.DOTALL)

EventDict = MutableMapping[str, Any]
"""One log line: its fields by name."""
Renderer = Callable[[EventDict], str]
"""Formats an event as one line, without the trailing newline."""


class LogWriter:
    """The queue and the thread that empties it into a file descriptor."""

    def __init__(self, descriptor: int, render: Renderer, lines_max: int = QUEUE_LINES_MAX) -> None:
        self._descriptor = descriptor
        self._render = render
        self._queue: deque[EventDict | threading.Event] = deque()
        """The lines to write, and the markers that `flush` waits for."""
        self._lines_max = lines_max
        self._wake_event = threading.Event()
        # The total number of lines that were dropped because the queue was full.
        self.dropped = 0
        # The value that `dropped` had at the last `log_lines_dropped` warning.
        self._reported_drops = 0
        threading.Thread(target=self._run, name="raftkv-log", daemon=True).start()

    def put(self, event: EventDict) -> None:
        """Enqueue a line, or drop it if the queue is full. This never blocks and is safe to call from any thread."""
        if len(self._queue) >= self._lines_max:
            self.dropped += 1
            return
        self._queue.append(event)
        self._wake_event.set()

    def flush(self, timeout_s: float = FLUSH_S) -> bool:
        """Wait until all lines queued so far have been written. Return False on timeout."""
        flush_marker = threading.Event()
        self._queue.append(flush_marker)
        self._wake_event.set()
        return flush_marker.wait(timeout_s)

    def _run(self) -> None:
        while True:
            self._wake_event.wait()
            self._wake_event.clear()
            while self._queue:
                event = self._queue.popleft()
                if isinstance(event, threading.Event):
                    event.set()
                    continue
                self._write(event)
                dropped = self.dropped
                # Report the drops only once the queue is half empty, so that one overflow causes few warnings.
                if dropped > self._reported_drops and len(self._queue) < self._lines_max // 2:
                    self._write(
                        {"level": "warning", "event": "log_lines_dropped", "count": dropped - self._reported_drops}
                    )
                    self._reported_drops = dropped

    def _write(self, event: EventDict) -> None:
        try:
            line = self._encode_within_limit(event)
        except Exception as error:  # noqa: BLE001
            # A value that cannot be encoded must not end the logging thread.
            line = f"log line lost: {type(error).__name__} in event {event.get('event')!r}\n".encode()
        try:
            while line:
                try:
                    line = line[os.write(self._descriptor, line) :]
                except BlockingIOError:
                    # Another process that shares the terminal or pipe has made it non-blocking.
                    self._wait_until_writable()
        except OSError:
            # stderr is closed, or the pipe no longer has a reader.
            return

    def _wait_until_writable(self) -> None:
        poll = select.poll()
        poll.register(self._descriptor, select.POLLOUT)
        poll.poll()

    def _encode_within_limit(self, event: EventDict) -> bytes:
        line = self._encode(event)
        for length_max in TRUNCATION_LENGTHS:
            if len(line) > LINE_BYTES_MAX:
                line = self._encode({name: _truncate(value, length_max) for name, value in event.items()})
        if len(line) > LINE_BYTES_MAX:
            first_fields = {
                name: _truncate(event[name], TRUNCATION_LENGTHS[-1]) for name in _FIRST_FIELDS if name in event
            }
            line = self._encode({**first_fields, "fields_left_out": len(event) - len(first_fields)})
        return line

    def _encode(self, event: EventDict) -> bytes:
        return self._render(event).encode("utf-8", "backslashreplace") + b"\n"


class _QueueLogger:
    """The logger to which structlog passes finished events."""

    def __init__(self, writer: LogWriter) -> None:
        self._put = writer.put

    def msg(self, event: EventDict) -> None:
        self._put(event)

    debug = info = warning = error = critical = exception = fatal = msg


class _StdlibHandler(logging.Handler):
    """Puts the log lines of libraries (grpc, asyncio) into the same queue."""

    def __init__(self, writer: LogWriter, add_common_fields: Callable[[EventDict], EventDict]) -> None:
        super().__init__()
        self._writer = writer
        self._add_common_fields = add_common_fields

    def emit(self, record: logging.LogRecord) -> None:
        text = record.getMessage()
        if record.name == "asyncio":
            # asyncio quotes tasks and callbacks with their arguments, which may contain client data.
            text = _QUOTED_OBJECTS.sub("", text)
        event: EventDict = {"event": text, "level": record.levelname.lower(), "logger": record.name}
        if record.exc_info:
            event.update(event="internal_error", detail=text, exc_info=record.exc_info)
        self._writer.put(self._add_common_fields(event))


def setup(config: NodeConfig) -> LogWriter:
    """Send this process's logs to stderr, as configured. Call this once, before anything else."""
    global _writer
    console = config.log_format == "console" or (config.log_format == "auto" and sys.stderr.isatty())
    render = console_renderer(sys.stderr.isatty()) if console else render_json
    descriptor = sys.stderr.fileno()
    writer = LogWriter(descriptor, _with_priority(render) if journal.is_connected(descriptor) else render)
    _writer = writer
    shared_processors: list[structlog.typing.Processor] = [
        structlog.processors.TimeStamper(fmt="iso", utc=True, key="ts"),
        # Format `exc_info` in the calling thread, because the writer thread has no access to the traceback.
        exceptions.add_exception_text if console else exceptions.add_exception_fields,
    ]

    def to_queue(logger: object, method: str, event: EventDict) -> tuple[tuple[EventDict], dict[str, Any]]:
        event.setdefault("node", config.name)
        # structlog calls `_QueueLogger` with these positional and keyword arguments.
        return (event,), {}

    level = getattr(logging, config.log_level.upper())
    structlog.configure(
        processors=[
            structlog.contextvars.merge_contextvars,
            add_trace_id,
            member_names,
            structlog.processors.add_log_level,
            *shared_processors,
            to_queue,
        ],
        wrapper_class=structlog.make_filtering_bound_logger(level),
        logger_factory=lambda *_: _QueueLogger(writer),
        # Loggers are not cached, because module-level loggers were created before this call.
        cache_logger_on_first_use=False,
    )

    def add_common_fields(event: EventDict) -> EventDict:
        """Give a library's event the fields that structlog adds to the node's own events."""
        for processor in shared_processors:
            event = processor(None, str(event["level"]), event)  # type: ignore[assignment]
        event.setdefault("node", config.name)
        return event

    root = logging.getLogger()
    root.handlers[:] = [_StdlibHandler(writer, add_common_fields)]
    # Libraries log only warnings and errors. At the debug level, their info lines are included too.
    root.setLevel(max(level, logging.WARNING) if level > logging.DEBUG else logging.INFO)
    logging.captureWarnings(True)
    # Replace Python's default hooks, because they print the messages of an exception and its causes, which may contain
    # client data.
    sys.excepthook = _on_uncaught_exception
    sys.unraisablehook = _on_unraisable_exception
    threading.excepthook = _on_thread_exception
    return writer


def _on_uncaught_exception(_type: type[BaseException], error: BaseException, _traceback: object) -> None:
    structlog.get_logger().error("internal_error", exc_info=error)
    flush()


def _on_unraisable_exception(hook_args: sys.UnraisableHookArgs) -> None:
    """Log an exception that Python ignores, such as one from a finalizer."""
    structlog.get_logger().error("internal_error", detail="an exception was ignored", exc_info=hook_args.exc_value)


def _on_thread_exception(hook_args: threading.ExceptHookArgs) -> None:
    thread = hook_args.thread.name if hook_args.thread else None
    structlog.get_logger().error("internal_error", thread=thread, exc_info=hook_args.exc_value)


def log_loop_errors(loop: asyncio.AbstractEventLoop) -> None:
    """Log errors from the loop's callbacks and unawaited tasks, as `internal_error` events."""

    def on_exception(_: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        task = context.get("task") or context.get("future")
        structlog.get_logger().error(
            "internal_error",
            detail=_QUOTED_OBJECTS.sub("", str(context.get("message", ""))),
            task=task.get_name() if isinstance(task, asyncio.Task) else None,
            exc_info=context.get("exception"),
        )

    loop.set_exception_handler(on_exception)


def flush() -> None:
    """Wait up to `FLUSH_S` for the queued lines to be written. Call this before the process exits."""
    if _writer is not None:
        _writer.flush()


def render_json(event: EventDict) -> str:
    """Return the event as a JSON object, beginning with `_FIRST_FIELDS`."""
    return msgspec.json.encode(_as_json(_ordered(event))).decode()


def console_renderer(colors: bool) -> Renderer:
    """Return a renderer that produces human-readable lines."""
    renderer = structlog.dev.ConsoleRenderer(
        colors=colors, timestamp_key="ts", sort_keys=False, exception_formatter=structlog.dev.plain_traceback
    )

    def render(event: EventDict) -> str:
        return str(renderer(None, "", dict(_ordered(event))))

    return render


def _with_priority(render: Renderer) -> Renderer:
    """Return a renderer that puts the priority prefix of systemd's journal before each line.

    Each line of a traceback needs the prefix, because the journal makes it a separate entry.
    """

    def render_with_priority(event: EventDict) -> str:
        prefix = journal.PREFIXES.get(str(event.get("level")), "")
        return prefix + render(event).replace("\n", f"\n{prefix}")

    return render_with_priority


def _ordered(event: Mapping[str, Any]) -> dict[str, Any]:
    ordered = {name: event[name] for name in _FIRST_FIELDS if name in event}
    ordered.update((name, value) for name, value in event.items() if name not in ordered)
    return ordered


def _truncate(value: object, length_max: int) -> object:
    """Return `value` as a string cut to about `length_max` characters. Leave numbers, booleans and None unchanged."""
    if value is None or isinstance(value, bool | int | float):
        return value
    text = value if isinstance(value, str) else _as_text(value)
    return text if len(text) <= length_max else f"{text[:length_max]}... ({len(text)} characters)"


def _as_json(value: object) -> object:
    """Return `value` with every part that JSON cannot represent converted to text.

    Without this conversion, msgspec would write bytes as base64.
    """
    if isinstance(value, str):
        # Escape lone surrogates, which a file name may contain and which UTF-8 cannot encode.
        return value.encode("utf-8", "backslashreplace").decode()
    if value is None or isinstance(value, int | float | Enum):
        return value
    if isinstance(value, dict):
        return {str(_as_json(name)): _as_json(item) for name, item in value.items()}
    if isinstance(value, list | tuple):
        return [_as_json(item) for item in value]
    if dataclasses.is_dataclass(value):
        return {field.name: _as_json(getattr(value, field.name)) for field in dataclasses.fields(value)}
    return _as_text(value)


def _as_text(value: object) -> str:
    """Return a string for a value that JSON cannot represent."""
    return value.decode("utf-8", "backslashreplace") if isinstance(value, bytes) else repr(value)


member_names = MemberNames()
# `setup` stores the writer here, so that `flush` can find it.
_writer: LogWriter | None = None
