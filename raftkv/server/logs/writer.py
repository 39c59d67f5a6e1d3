"""Writes the node's logs to stderr without ever blocking the node.

    loop or thread --append--> bounded queue --> one writer thread --> stderr

On a terminal the lines are for people; otherwise each line is a JSON object. Logging only appends to the queue. So a
stopped terminal, or a pipe that is not read, stops only the writer thread. Lines that do not fit into the queue are
dropped and counted, and the count is logged when writing continues. (In etcd, a blocked log has made reads hang while
the server looked healthy.)

These fields mean the same in every line: ts level event node term index peer name address reason since count. The name
of an event is a word or two, joined by underscores.

Logs may be read by people who must not see the clients' data. So they contain neither keys nor values; see
`exceptions`, and `watch_loop` for what asyncio reports. No line is longer than `LINE_BYTES_MAX`.
"""

from __future__ import annotations

import asyncio
import json
import logging
import os
import re
import select
import sys
import threading
from collections import deque
from collections.abc import Callable, Mapping, MutableMapping
from typing import Any

import structlog

from raftkv.server.config import NodeConfig
from raftkv.server.logs import exceptions
from raftkv.server.tracing import add_trace_id

LINE_BYTES_MAX = 16_000
"""Docker cuts longer lines in two at 16 KiB, and other collectors drop them."""
TEXT_MAXIMA = (1_000, 100)
"""If a line is too long, each of its texts is cut to 1,000 characters. If that is not enough, each is cut to 100."""
QUEUE_LINES_MAX = 10_000
FLUSH_S = 1.0
"""`flush` waits no longer than this: stderr may be blocked."""
_FIRST_FIELDS = ("ts", "level", "event", "node", "term", "index", "peer", "name", "address", "reason")
_QUOTED_OBJECTS = re.compile(r"\s*[(<].*", re.DOTALL)  # the objects that asyncio quotes at the end of its messages

EventDict = MutableMapping[str, Any]
"""One log line: its fields by name."""
Renderer = Callable[[EventDict], str]
"""Makes the text of a line, without its end."""


class LogWriter:
    """The queue and the thread that empties it into a file descriptor."""

    def __init__(self, descriptor: int, render: Renderer, lines_max: int = QUEUE_LINES_MAX) -> None:
        self._descriptor = descriptor
        self._render = render
        self._queue: deque[EventDict | threading.Event] = deque()
        """Lines to write. In between, an event for each `flush`, to be set once all lines before it are written."""
        self._lines_max = lines_max
        self._wake = threading.Event()
        self.dropped = 0  # since the start
        self._reported = 0  # how many of them were logged as dropped
        threading.Thread(target=self._run, name="raftkv-log", daemon=True).start()

    def put(self, event: EventDict) -> None:
        """Have a line written, or dropped if the queue is full. Never blocks; call it from any thread."""
        if len(self._queue) >= self._lines_max:
            self.dropped += 1
            return
        self._queue.append(event)
        self._wake.set()

    def flush(self, timeout_s: float = FLUSH_S) -> bool:
        """Wait until all lines put so far are written, at most `timeout_s`. Returns whether they are."""
        written = threading.Event()
        self._queue.append(written)
        self._wake.set()
        return written.wait(timeout_s)

    def _run(self) -> None:
        while True:
            self._wake.wait()
            self._wake.clear()
            while self._queue:
                event = self._queue.popleft()
                if isinstance(event, threading.Event):
                    event.set()
                    continue
                self._write(event)
                dropped = self.dropped
                if dropped > self._reported and len(self._queue) < self._lines_max // 2:
                    self._write({"level": "warning", "event": "log_lines_dropped", "count": dropped - self._reported})
                    self._reported = dropped

    def _write(self, event: EventDict) -> None:
        try:
            line = self._line(event)
        except Exception as fault:  # noqa: BLE001 - a value that cannot be encoded must not end the thread
            line = f"log line lost: {type(fault).__name__} in event {event.get('event')!r}\n".encode()
        try:
            while line:
                try:
                    line = line[os.write(self._descriptor, line) :]
                except BlockingIOError:  # a process that shares the terminal or pipe has made it non-blocking
                    self._wait_for_room()
        except OSError:
            return  # stderr is closed, or the pipe has no reader any longer

    def _wait_for_room(self) -> None:
        poll = select.poll()
        poll.register(self._descriptor, select.POLLOUT)
        poll.poll()

    def _line(self, event: EventDict) -> bytes:
        line = self._encoded(event)
        for text_max in TEXT_MAXIMA:
            if len(line) > LINE_BYTES_MAX:
                line = self._encoded({name: _cut(value, text_max) for name, value in event.items()})
        if len(line) > LINE_BYTES_MAX:
            kept = {name: _cut(event[name], TEXT_MAXIMA[-1]) for name in _FIRST_FIELDS if name in event}
            line = self._encoded({**kept, "fields_left_out": len(event) - len(kept)})
        return line

    def _encoded(self, event: EventDict) -> bytes:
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

    def __init__(self, writer: LogWriter, finish: Callable[[EventDict], EventDict]) -> None:
        super().__init__()
        self._writer = writer
        self._finish = finish

    def emit(self, record: logging.LogRecord) -> None:
        text = record.getMessage()
        if record.name == "asyncio":
            text = _QUOTED_OBJECTS.sub("", text)  # asyncio quotes tasks and callbacks with their arguments
        event: EventDict = {"event": text, "level": record.levelname.lower(), "logger": record.name}
        if record.exc_info:
            event.update(event="internal_error", detail=text, exc_info=record.exc_info)
        self._writer.put(self._finish(event))


def setup(config: NodeConfig) -> LogWriter:
    """Send this process's logs to stderr, as configured. Call this once, before anything else."""
    global _writer
    console = config.log_format == "console" or (config.log_format == "auto" and sys.stderr.isatty())
    writer = LogWriter(sys.stderr.fileno(), console_renderer(sys.stderr.isatty()) if console else render_json)
    _writer = writer
    for_all_lines: list[structlog.typing.Processor] = [
        structlog.processors.TimeStamper(fmt="iso", utc=True, key="ts"),
        # Called by the logging thread: in the writer thread, the frames would be gone.
        exceptions.add_text if console else exceptions.add_facts,
    ]

    def to_queue(logger: object, method: str, event: EventDict) -> tuple[tuple[EventDict], dict[str, Any]]:
        event.setdefault("node", config.name)
        return (event,), {}

    level = getattr(logging, config.log_level.upper())
    structlog.configure(
        processors=[
            structlog.contextvars.merge_contextvars,
            add_trace_id,
            structlog.processors.add_log_level,
            *for_all_lines,
            to_queue,
        ],
        wrapper_class=structlog.make_filtering_bound_logger(level),
        logger_factory=lambda *_: _QueueLogger(writer),
        cache_logger_on_first_use=False,  # module-level loggers were made before this call
    )

    def finish(event: EventDict) -> EventDict:
        """Give a library's event the fields that structlog adds to the node's own events."""
        for processor in for_all_lines:
            event = processor(None, str(event["level"]), event)  # type: ignore[assignment]
        event.setdefault("node", config.name)
        return event

    root = logging.getLogger()
    root.handlers[:] = [_StdlibHandler(writer, finish)]
    root.setLevel(max(level, logging.WARNING) if level > logging.DEBUG else logging.INFO)
    logging.captureWarnings(True)
    threading.excepthook = _on_thread_fault
    return writer


def _on_thread_fault(given: threading.ExceptHookArgs) -> None:
    thread = given.thread.name if given.thread else None
    structlog.get_logger().error("internal_error", thread=thread, exc_info=given.exc_value)


def watch_loop(loop: asyncio.AbstractEventLoop) -> None:
    """Log errors in tasks and callbacks that are not awaited, in the same form as other internal errors."""

    def on_fault(_: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        task = context.get("task") or context.get("future")
        structlog.get_logger().error(
            "internal_error",
            detail=_QUOTED_OBJECTS.sub("", str(context.get("message", ""))),
            task=task.get_name() if isinstance(task, asyncio.Task) else None,
            exc_info=context.get("exception"),
        )

    loop.set_exception_handler(on_fault)


def flush() -> None:
    """Wait a little for the queued lines to be written. Call it before the process ends."""
    if _writer is not None:
        _writer.flush()


def render_json(event: EventDict) -> str:
    """The event as a JSON object, with the common fields first."""
    ordered = _ordered(event)
    try:
        import orjson
    except ImportError:
        return json.dumps(ordered, default=_as_text)
    return orjson.dumps(ordered, default=_as_text, option=orjson.OPT_NON_STR_KEYS).decode()


def console_renderer(colors: bool) -> Renderer:
    """Makes a renderer of lines for people."""
    renderer = structlog.dev.ConsoleRenderer(
        colors=colors, timestamp_key="ts", sort_keys=False, exception_formatter=structlog.dev.plain_traceback
    )

    def render(event: EventDict) -> str:
        return str(renderer(None, "", dict(_ordered(event))))

    return render


def _ordered(event: Mapping[str, Any]) -> dict[str, Any]:
    ordered = {name: event[name] for name in _FIRST_FIELDS if name in event}
    ordered.update((name, value) for name, value in event.items() if name not in ordered)
    return ordered


def _cut(value: object, text_max: int) -> object:
    """Cut a value to about `text_max` characters, unless it is logged as a number, a truth value or null."""
    if value is None or isinstance(value, bool | int | float):
        return value
    text = value if isinstance(value, str) else _as_text(value)
    return text if len(text) <= text_max else f"{text[:text_max]}... ({len(text)} characters)"


def _as_text(value: object) -> str:
    """A value that JSON has no form for."""
    return value.decode("utf-8", "backslashreplace") if isinstance(value, bytes) else repr(value)


_writer: LogWriter | None = None
