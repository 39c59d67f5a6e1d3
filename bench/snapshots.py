"""How long a snapshot takes to reach a follower, and how many bytes are sent.

The follower has an empty directory, an older copy of the state, or a copy in which one record differs. Sender and
receiver are two processes with the same connection as two nodes. The time ends when the new state is durable at the
receiver. It does not include the writing of the snapshot file, which the sender does once for all followers.
"""

from __future__ import annotations

import asyncio
import random
import shutil
import subprocess
import tempfile
import time
from contextlib import ExitStack, closing
from pathlib import Path

from bench.kit.load import child_command
from bench.kit.options import Option, Options
from bench.kit.report import Report
from raftkv._pb import raft_pb2
from raftkv._pb.kv_pb2 import PutRequest
from raftkv.raft.types import ConfState, SnapshotMeta
from raftkv.rpc.call import Call
from raftkv.rpc.connection import dial
from raftkv.rpc.server import Server
from raftkv.server.peers.links import SNAPSHOT_PATH
from raftkv.server.snapshots.transfer import OutgoingTransfer, acknowledge, receive, sending_keepalives
from raftkv.server.snapshots.worker_process import WorkerProcess
from raftkv.server.tasks import in_stoppable_thread
from raftkv.state.commands import Command, CommandKind, Group
from raftkv.state.machine import StateMachine
from raftkv.storage.snapshots.files import SnapshotFile, SnapshotSpool
from raftkv.storage.state_store import StateStore

COMMANDS = 500  # in each log entry
OPTIONS = [
    Option("--keys", 300_000, "number of keys in the state", quick=1000),
    Option("--changed", 0.01, "share of keys that differ in the older copy"),
    Option("--times", 3, "transfers of each kind; the fastest counts", quick=1),
]


def put(directory: Path, numbers: list[int], seed: int) -> None:
    """Put these keys, with values of 100 to 200 bytes, into the state in `directory`."""
    values = random.Random(seed)
    with closing(StateStore.open(directory, create=True)) as store:
        machine = StateMachine(store)
        for start in range(0, len(numbers), COMMANDS):
            commands = []
            for number in numbers[start : start + COMMANDS]:
                value = values.randbytes(values.randint(100, 200))
                request = PutRequest(key=b"/registry/pods/%012d" % number, value=value)
                commands.append(Command(number, CommandKind.PUT, request.SerializeToString()))
            machine.apply_many([(machine.applied_index + 1, 1, [Group(1, 1, tuple(commands))])])
        store.sync()


def change_record(directory: Path) -> None:
    """Change one record of the state."""
    with closing(StateStore.open(directory, create=False)) as store:
        records = store.iterate(b"r", b"s")
        key, value = next(record for number, record in enumerate(records) if number == COMMANDS)
        store.write([(key, value[:-1] + bytes((value[-1] ^ 1,)))], ())


async def serve(folder: str) -> None:
    """Print the port, receive one snapshot, and print the name of the new state's directory."""
    directory, received = Path(folder), asyncio.Event()

    async def snapshot(call: Call) -> None:
        call.send_response_headers()
        head = raft_pb2.SnapshotChunk.FromString(await call.read() or b"")
        async with sending_keepalives(call):
            with closing(StateStore.open(directory / "state-1", create=True)) as state, closing(state.view()) as view:
                incoming = await receive(call, head, directory, view)
            assert incoming is not None, "the sender has closed the connection"
            worker = WorkerProcess()
            print(await in_stoppable_thread(worker.cancel, incoming.finish, worker.build), flush=True)
        acknowledge(call, raft_pb2.SnapshotAck(offset=head.total_bytes, done=True))
        received.set()

    server = Server({SNAPSHOT_PATH: snapshot})
    port = await server.bind("127.0.0.1:0")
    await server.start()
    print(port, flush=True)
    await received.wait()
    await server.stop(5)


async def send(file: SnapshotFile, port: int) -> tuple[int, float]:
    """Send the snapshot; returns the number of bytes sent and the seconds."""
    connection = await dial(f"127.0.0.1:{port}", 5)
    sending = OutgoingTransfer(connection.open(SNAPSHOT_PATH, ()), file)
    began = time.monotonic()
    await sending.run(1)
    took = time.monotonic() - began
    connection.abort("done")
    return sending.sent_bytes, took


def same(one: Path, other: Path) -> bool:
    """Whether two states have the same records."""
    with closing(StateStore.open(one, create=False)) as a, closing(StateStore.open(other, create=False)) as b:
        return all(x == y for x, y in zip(a.iterate(b"", None), b.iterate(b"", None), strict=True))


def run(options: Options, report: Report) -> None:
    with tempfile.TemporaryDirectory() as scratch:
        root = Path(scratch)
        numbers = list(range(options.keys))
        random.Random(1).shuffle(numbers)
        put(root / "older", numbers, 1)
        shutil.copytree(root / "older", root / "newest")
        put(root / "newest", numbers[: int(options.keys * options.changed)], 2)
        shutil.copytree(root / "newest", root / "spoilt")
        change_record(root / "spoilt")
        with closing(StateStore.open(root / "newest", create=False)) as store, closing(store.view()) as view:
            file = SnapshotSpool(root / "snapshots").create(view, SnapshotMeta(1, 1, ConfState((1, 2))))
        lost = 0
        for kind in ("empty", "older", "spoilt"):
            found = []
            for _ in range(options.times):
                receiver = root / "receiver"
                shutil.rmtree(receiver, ignore_errors=True)
                receiver.mkdir()
                if kind != "empty":
                    shutil.copytree(root / kind, receiver / "state-1")
                command = child_command(serve, str(receiver))
                with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process, ExitStack() as stack:
                    stack.callback(process.kill)  # if the transfer fails, it would wait for another
                    found.append(asyncio.run(send(file, int(process.stdout.readline()))))
                    new_state = receiver / process.stdout.read().strip()
                lost += not same(root / "newest", new_state)
            sent, took = min(found, key=lambda each: each[1])
            figures = {"sent_bytes": sent, "file_bytes": file.size, "share": round(sent / file.size, 5)}
            report.add(kind, {**figures, "seconds": round(took, 2)})
    report.add("lost", lost)
