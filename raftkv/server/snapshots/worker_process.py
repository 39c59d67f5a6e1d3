"""Runs CPU-heavy snapshot jobs, each in a separate low-priority process.

In a thread, such a job would hold the GIL for milliseconds at a time and delay the requests on the event loop. The
worker process runs the module `writing_worker` or `raftkv.storage.snapshot_worker`.
"""

from __future__ import annotations

import contextlib
import json
import os
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Any, Final

import structlog

from raftkv.common.safe_messages import SafeToLog
from raftkv.raft.types import SnapshotMeta
from raftkv.state.integrity.consistency import StateInconsistent
from raftkv.storage.errors import SnapshotFailed, SyncFailed, WriteFailed
from raftkv.storage.log.keys import pack_meta, unpack_meta
from raftkv.storage.snapshots.received_file import build_state
from raftkv.storage.snapshots.state_copy import StateCopy

_BUILDER: Final = "raftkv.storage.snapshot_worker"
_WRITER: Final = "raftkv.server.snapshots.writing_worker"
_ERROR_TYPES_BY_NAME: Final = {
    error_type.__name__: error_type
    for error_type in (SnapshotFailed, StateInconsistent, SyncFailed, WriteFailed, OSError)
}
"""The error types that are re-raised in this process when the worker reports them."""


class WorkerFailed(SafeToLog):
    """The worker could not be started, or failed for a reason unrelated to the disk or the snapshot."""


class WorkerProcess:
    """One job in a worker process. Its methods block, but another thread may call `cancel`."""

    def __init__(self) -> None:
        self._process: subprocess.Popen[bytes] | None = None
        self._is_cancelled = False

    def write(
        self, copy: StateCopy, version_record: tuple[bytes, bytes], path: Path, meta: SnapshotMeta
    ) -> tuple[int, bytes]:
        """Write a snapshot file from a copy of the state machine's database. Return the file's size and digest.

        Args:
            copy: the copy to read.
            version_record: the key and value of a record that changes with every database write. The caller must read
                the value at the moment when the copy is made. The worker checks that the copy contains this value.
            path: the file to write.
            meta: the index, term and membership of the state.
        Raises:
            OSError: the disk is full or fails.
            SnapshotFailed: `cancel` was called.
            StateInconsistent: the state contradicts itself.
            WorkerFailed: the process failed.
        """
        result = self._run("write", _WRITER, path=str(path), **_copy_arguments(copy, version_record, meta))
        return result["size"], bytes.fromhex(result["digest"])

    def build(self, snapshot_path: Path, directory: Path) -> tuple[SnapshotMeta, bytes]:
        """Build a state machine database from a received snapshot. Return the snapshot's metadata and digest.

        If no worker can be started, do the work in the current process.

        Args:
            snapshot_path: the received snapshot file.
            directory: where to build the database.
        Raises:
            SnapshotFailed: the snapshot is invalid, the worker failed, or `cancel` was called.
            NodeFatal: the disk failed, so the node must stop.
        """
        try:
            # `part` is the worker's name for the received file, whose name ends in ".part".
            result = self._run("build", _BUILDER, part=str(snapshot_path), directory=str(directory))
        except WorkerFailed as error:
            if self._process is not None:
                # The worker did start. It frees the received snapshot file's disk space as it reads, so that file may
                # be unusable by now. Do not retry in this process.
                raise SnapshotFailed(str(error)) from error
            # The worker could not be started, so build "here", in the node's own process.
            structlog.get_logger().warning("snapshot_built_here", reason=str(error))
            return build_state(snapshot_path, directory)
        return unpack_meta(bytes.fromhex(result["meta"])), bytes.fromhex(result["digest"])

    def write_backup(
        self,
        copy: StateCopy,
        version_record: tuple[bytes, bytes],
        descriptor: int,
        meta: SnapshotMeta,
        portable: bool,
        compact: bool = False,
        spool: tuple[int, int] | None = None,
    ) -> None:
        """Run `backup_format.write_backup` on a copy of the database, in a worker process.

        The arguments `copy`, `version_record` and `meta`, and the errors, are the same as for `write`. `spool` has the
        descriptor and the size limit of a file for a `Spool`.
        """
        arguments = _copy_arguments(copy, version_record, meta)
        descriptors = [descriptor]
        if spool is not None:
            arguments["spool"] = spool
            descriptors.append(spool[0])
        self._run(
            "backup", _WRITER, descriptors, descriptor=descriptor, portable=portable, compact=compact, **arguments
        )

    def cancel(self) -> None:
        """Cancel the job by killing the worker process."""
        self._is_cancelled = True
        if self._process is not None:
            self._process.kill()

    def _run(self, task: str, module: str, descriptors: Sequence[int] = (), /, **arguments: object) -> dict[str, Any]:
        """Run `task` in a new worker process that inherits `descriptors`, and return its result.

        The arguments and the result are passed as JSON.
        """
        # Give the worker our import path. `-P` stops Python from adding the working directory to that path.
        import_path = os.pathsep.join(path or str(Path.cwd()) for path in sys.path)
        try:
            process = subprocess.Popen(
                (sys.executable, "-P", "-m", module, task),
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                pass_fds=descriptors,
                env={**os.environ, "PYTHONPATH": import_path},
            )
        except (OSError, ValueError) as error:
            raise WorkerFailed(str(error)) from error
        self._process = process
        if self._is_cancelled:
            process.kill()
        assert process.stdin is not None
        assert process.stdout is not None
        with process.stdout:
            # The worker may already have exited. Its output then gives the reason.
            with contextlib.suppress(BrokenPipeError):
                process.stdin.write(json.dumps(arguments).encode() + b"\n")
                process.stdin.flush()
            # Keep stdin open while the worker runs, because the worker exits when its stdin is closed.
            # Once this read returns, the worker writes no more files: it closes stdout only after its last write.
            output = process.stdout.read()
            with contextlib.suppress(BrokenPipeError):
                process.stdin.close()
        process.wait()
        if self._is_cancelled:
            raise SnapshotFailed("the snapshot job was cancelled")
        try:
            result: dict[str, Any] = json.loads(output)
        except ValueError:
            raise WorkerFailed(f"the worker process exited with code {process.returncode}") from None
        if "fault" in result:
            # The worker has raised an exception. "fault" is the name of its type, and "text" is its message.
            error_type = _ERROR_TYPES_BY_NAME.get(result["fault"])
            raise (
                error_type(result["text"])
                if error_type is not None
                else WorkerFailed(f"{result['fault']}: {result['text']}")
            )
        return result


def _copy_arguments(copy: StateCopy, version_record: tuple[bytes, bytes], meta: SnapshotMeta) -> dict[str, object]:
    return {
        "copy": str(copy.directory),
        # `source` is the directory of the live database.
        "source": str(copy.source),
        # `content` identifies the database files that belong to the copy.
        "content": asdict(copy.content),
        # `mark` is the worker's name for `version_record`.
        "mark": [part.hex() for part in version_record],
        "meta": pack_meta(meta).hex(),
    }
