"""A logged exception names its place in the code, and contains nothing that a client has sent.

The message of an exception is logged only if its type is known to hold no client data. OSError and RuntimeError are
such types, but KeyError and ValueError are not. SECRET stands for client data.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from raftkv._pb import kv_pb2
from raftkv.common.safe_messages import safe_message_of
from raftkv.rpc.call import CallStatus
from raftkv.server.errors import InvalidField
from raftkv.server.logs.exceptions import EXCEPTIONS_MAX, FRAMES_MAX, describe_exception, location_of
from raftkv.server.logs.writer import LINE_BYTES_MAX, LogWriter, console_renderer, render_json
from raftkv.state import validate
from raftkv.storage.errors import SnapshotFailed

SECRET = "hunter2"

PROGRAM = """
import asyncio, logging, sys, threading
from pathlib import Path
import structlog
from raftkv._pb import kv_pb2
from raftkv.server.logs import writer
from raftkv.server.settings.config import NodeConfig
writer.setup(NodeConfig(name="n1", data_dir=Path("."), log_format=sys.argv[1], log_level="debug"))
secret = "hun" + "ter2"
class Request:
    def __repr__(self):
        return f"Request({secret})"
    def fail(self, *args):
        value = secret.encode()
        raise KeyError(value)
async def fail(request):
    request.fail()
async def main():
    loop = asyncio.get_running_loop()
    loop.set_debug(len(sys.argv) > 3)
    writer.log_loop_errors(loop)
    task = asyncio.create_task(fail(Request()), name="doomed")
    await asyncio.sleep(0)
    await asyncio.sleep(0)
    del task
    loop.call_soon(Request().fail, secret)
    await asyncio.sleep(0.01)
    try:
        async with asyncio.TaskGroup() as group:
            group.create_task(fail(Request()))
    except* KeyError as faults:
        structlog.get_logger().error("node_failed", exc_info=faults)
    try:
        kv_pb2.PutRequest(lease=secret)
    except Exception:
        structlog.get_logger().exception("internal_error")
        logging.getLogger("raftkv").exception("a call failed")
if sys.argv[2] == "uvloop":
    import uvloop
    uvloop.run(main())
else:
    asyncio.run(main())
thread = threading.Thread(target=Request().fail, name="worker")
thread.start()
thread.join()
class Finalized:
    def __del__(self):
        Request().fail()
Finalized()
try:
    Request().fail()
except KeyError as error:
    raise RuntimeError("uncaught") from error
"""


def caught(call: Callable[[], object]) -> Exception:
    with pytest.raises(Exception) as info:
        call()
    return info.value


@pytest.mark.slow
@pytest.mark.parametrize("form", ["json", "console"])
@pytest.mark.parametrize("loop", ["uvloop", "asyncio"])
@pytest.mark.parametrize("debug", [(), ("debug",)], ids=["", "debug"])
def test_no_way_into_the_log_shows_what_a_request_held(form: str, loop: str, debug: tuple[str, ...]) -> None:
    """PROGRAM sets up a node's logging, and lets an exception that holds the secret reach the log in every way.

    Seven ways are logged as "internal_error": a forgotten task, a loop callback, structlog, the logging module, a
    thread, a finalizer and an uncaught exception. A task group's failure is logged as "node_failed".
    """
    command = [sys.executable, "-c", PROGRAM, form, loop, *debug]
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=60)
    assert done.returncode == 1
    assert SECRET not in done.stderr + done.stdout
    assert done.stderr.count("internal_error") == 7, done.stderr
    assert "__del__" in done.stderr
    assert "uncaught" in done.stderr
    assert "node_failed" in done.stderr
    assert "doomed" in done.stderr
    assert "worker" in done.stderr
    # Most of the ways raise a KeyError, whose type is logged although its message is not.
    assert done.stderr.count("KeyError") >= 4
    if form == "json":
        lines = [json.loads(line) for line in done.stderr.splitlines()]
        failed = next(line for line in lines if line["event"] == "node_failed")
        group, member = failed["exception"]
        assert group["exc_value"] == "errors: 1"
        assert member["role"] == "member"
        assert [frame["name"] for frame in member["frames"]] == ["fail", "fail"]


def test_texts_that_name_no_data_are_shown() -> None:
    missing = caught(lambda: Path("/nowhere/at/all").read_bytes())
    assert safe_message_of(missing) == "[Errno 2] No such file or directory: '/nowhere/at/all'"
    assert safe_message_of(SnapshotFailed("the disk\n is full")) == "the disk is full"
    assert (
        safe_message_of(caught(lambda: int(SECRET)))
        == "(49-character message omitted because it may contain client data)"
    )
    assert safe_message_of(ValueError()) == ""
    assert len(safe_message_of(RuntimeError("x" * 100_000))) < 1000


def test_being_our_own_does_not_make_a_message_safe() -> None:
    """raftkv's own exceptions may quote a request too, including a class that a later version adds."""
    future_error = type("FutureError", (Exception,), {"__module__": "raftkv.state.future"})
    for error in (future_error(SECRET), InvalidField("key", SECRET), CallStatus("NOT_FOUND", SECRET)):
        assert SECRET not in json.dumps(describe_exception(error))


def test_the_place_is_that_in_our_own_code() -> None:
    """The location of an exception is its innermost frame in raftkv, here a function that was given None."""
    fault = caught(lambda: validate.check_put(None, None))  # type: ignore[arg-type]
    assert location_of(fault).startswith("raftkv/state/validate.py:")
    # `check_put` passes the request on to `_check_put`, which fails.
    assert location_of(fault).endswith(" _check_put")
    assert location_of(ValueError("never raised")) == ""


def test_causes_and_depth_are_bounded() -> None:
    def down(frames: int, causes: int) -> int:
        """Recurse `frames` deep, and raise an exception with a chain of `causes` further deep tracebacks."""
        if frames:
            return down(frames - 1, causes)
        try:
            if causes:
                down(60, causes - 1)
            return int(SECRET)
        except (ValueError, KeyError) as fault:
            raise KeyError(SECRET) from fault

    facts = describe_exception(caught(lambda: down(60, 10)))
    assert len(facts) == EXCEPTIONS_MAX
    assert max(len(each["frames"]) for each in facts) == FRAMES_MAX
    assert len(json.dumps(facts)) < LINE_BYTES_MAX
    assert SECRET not in json.dumps(facts)


@pytest.mark.parametrize("render", [render_json, console_renderer(False)], ids=["json", "console"])
@pytest.mark.parametrize(
    "fields",
    [
        {"reason": "r" * 1_000_000},
        {"request": kv_pb2.PutRequest(value=b"v" * 100_000)},
        {f"field_{number}": "f" * 900 for number in range(50)},
        {f"field_{number}": "f" for number in range(50_000)},
    ],
    ids=["a text", "a message", "texts", "fields"],
)
def test_no_line_is_longer_than_the_limit(render: Callable[..., str], fields: dict[str, object]) -> None:
    reader, end = os.pipe()
    writer = LogWriter(end, render)
    writer.put({"event": "long", "level": "info", "term": 987654, **fields})
    assert writer.flush(30)
    line = os.read(reader, 1 << 20)
    assert len(line) <= LINE_BYTES_MAX
    # The event's name and the term survive the shortening. No other field contains the term's digits.
    assert b"long" in line
    assert b"987654" in line
