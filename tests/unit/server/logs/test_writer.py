"""Logging never blocks the caller, and all lines have the same fields.

`LogWriter.put` queues an event, and a thread renders it and writes it to a descriptor. `flush(timeout)` returns whether
everything was written in time.
"""

from __future__ import annotations

import json
import logging
import os
import subprocess
import sys
import threading
import time
from collections import deque
from typing import Any

import pytest

from raftkv.raft.types import HardState
from raftkv.server.logs.writer import LogWriter, console_renderer, flush, render_json

PROGRAM = """
import logging, sys
from pathlib import Path
import structlog
from raftkv.server.logs import writer
from raftkv.server.settings.config import NodeConfig
early = structlog.get_logger()  # as modules do when they are imported
writer.setup(NodeConfig(name="n1", data_dir=Path("."), **eval(sys.argv[1])))
log = structlog.get_logger().bind(node="n1")
log.debug("not_shown")
log.info("became_leader", term=3, index=7, peer="ab", extra=b"\\xff")
early.warning("from_a_module")
try:
    1 / 0
except ZeroDivisionError as fault:
    log.error("internal_error", exc_info=fault)
logging.getLogger("grpc").warning("from %s", "grpc")
logging.getLogger("asyncio").debug("not_shown")
import warnings
warnings.warn("a warning")
writer.flush()
"""


def run(settings: str) -> list[str]:
    """Run PROGRAM with these settings of `NodeConfig`, and return the lines that it has logged."""
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM, settings], capture_output=True, text=True, check=True, timeout=60
    )
    assert done.stdout == ""
    return done.stderr.splitlines()


def test_json_lines_have_the_fixed_names_first() -> None:
    lines = [json.loads(line) for line in run("{}")]
    assert [line["event"].split(":")[0] for line in lines[:4]] == [
        "became_leader",
        "from_a_module",
        "internal_error",
        "from grpc",
    ]
    assert list(lines[0]) == ["ts", "level", "event", "node", "term", "index", "peer", "extra"]
    assert {line["node"] for line in lines} == {"n1"}
    assert lines[2]["exception"][0]["exc_type"] == "ZeroDivisionError"
    assert lines[3]["level"] == "warning"
    assert lines[3]["logger"] == "grpc"
    assert "a warning" in lines[4]["event"]
    assert len(lines) == 5


def test_console_lines_are_for_people() -> None:
    text = "\n".join(run("{'log_format': 'console', 'log_level': 'warning'}"))
    assert "became_leader" not in text
    assert "from_a_module" in text
    assert "ZeroDivisionError" in text
    with pytest.raises(ValueError):
        json.loads(text.splitlines()[0])


def test_a_pipe_that_nobody_reads_stops_nobody() -> None:
    """Lines that fit neither the pipe nor the queue are dropped and counted. In etcd, a blocked log let reads hang.

    This is row 80 of the bug catalogue.
    """
    reader, writer_end = os.pipe()
    writer = LogWriter(writer_end, render_json, lines_max=100)
    for number in range(1000):
        # A pipe holds 64 KiB, which is 16 of these lines.
        writer.put({"event": "x" * 4000, "level": "info", "number": number})
    assert writer.dropped > 800
    assert not writer.flush(0.05)
    # The pipe is read again: the queued lines come, and then the number of lost ones.
    os.set_blocking(reader, False)
    got = b""
    deadline = time.monotonic() + 30
    while b"log_lines_dropped" not in got and time.monotonic() < deadline:
        try:
            got += os.read(reader, 65536)
        except BlockingIOError:
            time.sleep(0.005)
    lines = [json.loads(line) for line in got.splitlines()]
    told = sum(line["count"] for line in lines if line["event"] == "log_lines_dropped")
    assert told == writer.dropped
    assert lines[0]["number"] == 0


def test_a_line_that_is_put_while_the_thread_falls_idle_is_waited_for() -> None:
    """`flush` waits for a line that was queued just after the thread had found the queue empty.

    The test forces this order: `put` begins, the thread writes the first line and goes to sleep, and only then does
    `put` add the second line. Rendering the second line blocks until `read` is set, so the first `flush` must fail.
    """
    waits = threading.Event()
    go = threading.Event()

    class Wake(threading.Event):
        """The event on which the idle thread sleeps. It reports the sleep through `waits`."""

        def wait(self, timeout: float | None = None) -> bool:
            waits.set()
            return super().wait(timeout)

    class Queue(deque[Any]):
        """A queue that lets the thread go on, and adds the second line only when the thread sleeps."""

        def append(self, event: Any) -> None:
            if event == {"event": "second"}:
                go.set()
                assert waits.wait(30)
            super().append(event)

    def render(event: Any) -> str:
        assert go.wait(30)
        if event == {"event": "second"}:
            assert read.wait(30)
        return ""

    read = threading.Event()
    reader, writer_end = os.pipe()
    writer = LogWriter(writer_end, render)
    first_wake = writer._wake_event
    writer._wake_event = Wake()
    writer._queue = Queue()
    writer._queue.append({"event": "first"})
    first_wake.set()
    writer.put({"event": "second"})
    assert not writer.flush(0.05)
    read.set()
    assert writer.flush(30)
    assert os.read(reader, 100) == b"\n\n"


def test_a_pipe_that_another_process_has_made_non_blocking_gets_all_lines() -> None:
    """Processes that inherit the same end of a pipe share this setting."""
    reader, writer_end = os.pipe()
    os.set_blocking(writer_end, False)
    writer = LogWriter(writer_end, render_json)
    for number in range(100):
        writer.put({"event": "x" * 4000, "number": number})
    assert not writer.flush(0.05), "the pipe is full"
    with os.fdopen(reader) as lines:
        assert [json.loads(lines.readline())["number"] for _ in range(100)] == list(range(100))
    assert writer.flush(30)


def test_values_that_json_lacks_are_readable() -> None:
    event = {
        "event": "é",
        "by_id": {7: [b"a\xff", (1.5, None)]},
        "set": {1},
        "nan": float("nan"),
        "at": HardState(1, 2, 3),
    }
    assert render_json(event) == (
        r'{"event":"é","by_id":{"7":["a\\xff",[1.5,null]]},"set":"{1}","nan":null,"at":{"term":1,"vote":2,"commit":3}}'
    )


def test_no_key_or_file_name_loses_the_line() -> None:
    event = {"path": os.fsdecode(b"/caf\xe9"), "counts": {None: 1, b"key": 2, (1, 2): 3}}
    assert json.loads(render_json(event)) == {"path": r"/caf\udce9", "counts": {"None": 1, "key": 2, "[1, 2]": 3}}


def test_a_reader_that_has_gone_is_no_error() -> None:
    reader, writer_end = os.pipe()
    os.close(reader)
    writer = LogWriter(writer_end, render_json)
    writer.put({"event": "lost"})
    writer.put({"event": "lost too"})
    assert writer.flush(30)


def test_a_value_that_cannot_be_shown_costs_one_line_only() -> None:
    class Bad:
        def __repr__(self) -> str:
            raise RuntimeError("no")

    reader, writer_end = os.pipe()
    writer = LogWriter(writer_end, render_json)
    writer.put({"event": "bad", "value": Bad()})
    writer.put({"event": "good"})
    assert writer.flush(30)
    lines = os.read(reader, 65536).splitlines()
    assert lines[0].startswith(b"log line lost: ")
    assert json.loads(lines[1]) == {"event": "good"}


def test_lone_surrogates_do_not_end_the_writer() -> None:
    reader, writer_end = os.pipe()
    writer = LogWriter(writer_end, console_renderer(False))
    writer.put({"event": "odd \ud800"})
    writer.put({"event": "next"})
    assert writer.flush(30)
    assert b"next" in os.read(reader, 65536)


def test_flush_without_setup_is_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    """A process that has not set up logging may call `flush`, which neither fails nor changes the log handlers."""
    monkeypatch.setattr("raftkv.server.logs.writer._writer", None)
    handlers = list(logging.getLogger().handlers)
    flush()
    assert logging.getLogger().handlers == handlers
