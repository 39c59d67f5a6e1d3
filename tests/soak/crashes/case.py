"""Plays cases in a process that has the recorder: reads each as a line of JSON, and answers with one."""

from __future__ import annotations

import copy
import errno
import json
import logging
import os
import random
import shutil
import sys
import tempfile
import traceback
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import pytest
import structlog

from raftkv.server.recovery.restore import RestoreFailed
from raftkv.storage import identity_file, state_store
from raftkv.storage.errors import DAMAGED_STORE_ADVICE, NodeFatal, SnapshotFailed, StoreUnusable
from raftkv.storage.leveldb import engine, table_mapping
from raftkv.storage.log import store as log_store
from raftkv.storage.watermark import Watermark
from tests.soak.crashes import mutants, recorder
from tests.soak.crashes.disk import Disk, Image, Operation, read_image, write_image
from tests.soak.crashes.node import DATA_DIR, Found, Promise, StorageDriver
from tests.soak.crashes.scenarios import SCENARIOS, Action, reopening
from tests.soak.finding import evidence

EXTREMES = ((0, 0), (1, 0), (0, 1), (1, 1))  # all or nothing of the names, and of the data
DISK_ERRORS = (OSError, NodeFatal, StoreUnusable, SnapshotFailed, RestoreFailed)
_opened: list[Any] = []  # databases and logs
_seen: set[int] = set()  # the images of all cases


@dataclass
class Case:
    scenario: str
    seed: int
    images: int  # drawn at each operation, besides the extremes
    second_crashes: int  # how many starts after a crash are explored in turn
    error_step: int  # every so many calls get an error; 0 for none
    mutant: str = ""


class Failure(Exception):
    def __init__(self, story: str, image: Image) -> None:
        super().__init__(story)
        self.image = image


class Explorer:
    def __init__(self, case: Case, scratch: Path) -> None:
        self.case, self.root = case, scratch / "root"
        self.rng = random.Random(case.seed)
        self.covered: Counter[str] = Counter()
        self.found: dict[int, Found] = {}

    def play(self) -> None:
        node = StorageDriver(random.Random(self.case.seed))
        node.root = self.root
        self.root.mkdir()
        action = SCENARIOS[self.case.scenario](node, self.root.parent)
        disk = Disk(read_image(self.root))
        self.clean_up(node)
        crashes = self.explore(disk, node, action, self.case.scenario, self.case.error_step)
        for disk, promise, story in self.rng.sample(crashes, min(self.case.second_crashes, len(crashes))):
            node.promises = [(0, promise)]
            self.explore(disk, node, reopening, f"{story}, then a start", self.case.error_step * 8)
            self.covered["starts that crashed again"] += 1

    def explore(
        self, start: Disk, stopped: StorageDriver, action: Action, story: str, error_step: int
    ) -> list[tuple[Disk, Promise, str]]:
        """Cut the power at every operation of `action`, and let its calls fail. Return crashes to go on from."""
        node, operations = self.record(start, stopped, action, story)
        calls, disk, crashes = recorder.count("calls"), start.after_kill(), []
        stopped.states |= node.states
        lacks_sync = self.case.mutant and self.case.mutant not in mutants.BUGS
        harmless = min(mutants.skipped_syncs, default=len(operations)) if lacks_sync else 0
        for count, operation in enumerate(operations, 1):
            disk.apply(operation)
            if count < harmless:
                continue
            promise = [promise for since, promise in node.promises if since <= count][-1]
            here = f"{story}, after operation {count} ({operation})"
            chances = [(self.rng.random(), self.rng.choice((0.01, 0.5))) for _ in range(self.case.images)]
            for names, data in (*EXTREMES, *chances):
                image = disk.image(self.rng, names, data)
                self.check(image, node, promise, f"{here}, a power cut")
            crashes += [(disk.after_kill(), promise, f"{here}, a kill"), (Disk(image), promise, f"{here}, a power cut")]
        self.covered["file operations"] += len(operations)
        for call in range(self.rng.randint(1, error_step), calls + 1, error_step) if error_step else ():
            fault = self.rng.choice((recorder.FAULTS[0], self.rng.choice(recorder.FAULTS[1:])))
            here = f"{story}, with {fault.name} at call {call}"
            node, operations = self.record(start, stopped, action, here, fault, call)
            self.covered["injected errors"] += recorder.count("failures") > 0
            stopped.states |= node.states
            disk = start.after_kill()
            for operation in operations:
                disk.apply(operation)
            for names, data in ((0, 0), (1, 1)):
                self.check(disk.image(self.rng, names, data), node, node.promise, here)
            crashes.append((disk.after_kill(), node.promise, here))
        return crashes

    def record(
        self,
        disk: Disk,
        stopped: StorageDriver,
        action: Action,
        story: str,
        fault: recorder.Fault = recorder.NO_FAULT,
        call: int = 0,
    ) -> tuple[StorageDriver, list[Operation]]:
        node = copy.copy(stopped)
        node.rng, node.model, node.states = copy.copy(node.rng), node.model.copy(), set(node.states)
        node.promises = [(0, node.promise)]
        write_image(disk.image(), self.root)
        mutants.skipped_syncs.clear()
        recorder.start(self.root, fault, call)
        try:
            try:
                action(node)
            except DISK_ERRORS as error:
                if not recorder.count("failures"):
                    raise
                if fault.error == errno.ENOSPC and DAMAGED_STORE_ADVICE in str(error):
                    raise AssertionError("a full disk is no reason to replace the node") from error
                if node.is_running and len(node.promise.options) == 1:
                    with suppress(NodeFatal):  # another thread may write before the process exits
                        node.vote()
            if not call:
                close_all()  # which waits for LevelDB's thread
            operations = recorder.stop()
            if not call:
                disk = disk.after_kill()
                for operation in operations:
                    disk.apply(operation)
                assert disk.image() == read_image(self.root), "the recorder has missed an operation"
        except Exception as error:
            recorder.stop()
            raise Failure(story, disk.image()) from error
        finally:
            self.clean_up(node)
        return node, operations

    def check(self, image: Image, node: StorageDriver, promise: Promise, story: str) -> None:
        key = hash(tuple((path, content or 0) for path, content in image.items() if path.startswith(f"{DATA_DIR}/")))
        try:
            if key not in self.found:
                write_image(image, self.root)
                try:
                    self.found[key] = node.open()
                finally:
                    self.clean_up(node)
                self.covered["crash images"] += key not in _seen
                _seen.add(key)
            promise.check(self.found[key], node.states)
        except Exception as error:
            raise Failure(story, image) from error

    def clean_up(self, node: StorageDriver) -> None:
        close_all()
        node.is_running = False
        shutil.rmtree(self.root)


def close_all() -> None:
    """Release what the end of a process would, including the databases that refuse to close after an error."""
    while _opened:
        each = _opened.pop()
        if isinstance(each, engine.Engine):
            each.handle.close()
        elif not hasattr(each._watermark, "is_closed"):
            each._watermark.close()
    engine._open_paths.clear()


def adapt_storage(patch: pytest.MonkeyPatch) -> None:
    """Scale storage down, and keep track of what it opens."""
    patch.setattr(log_store, "LOG_OPTIONS", replace(log_store.LOG_OPTIONS, write_buffer_bytes=64 << 10))
    patch.setattr(state_store, "STATE_OPTIONS", replace(state_store.STATE_OPTIONS, write_buffer_bytes=64 << 10))
    patch.setattr(identity_file, "birth_time_ns", lambda _: 0)  # or every image would be a copy
    patch.setattr(table_mapping, "_held", [None])
    close = Watermark.close
    patch.setattr(Watermark, "close", lambda self: (close(self), setattr(self, "is_closed", True)))
    for kind in (engine.Engine, log_store.LogStore):

        def tracked(self: object, *args: Any, init: Any = kind.__init__, **kwargs: Any) -> None:
            init(self, *args, **kwargs)
            _opened.append(self)

        patch.setattr(kind, "__init__", tracked)


def main() -> None:
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.CRITICAL))
    for line in sys.stdin:
        case = Case(**json.loads(line))
        with (
            tempfile.TemporaryDirectory(dir=Path(sys.argv[1], "cases")) as scratch,
            pytest.MonkeyPatch.context() as patch,
        ):
            adapt_storage(patch)
            if case.mutant:
                mutants.apply(case.mutant, patch)
            explorer, failure = Explorer(case, Path(scratch)), ""
            try:
                explorer.play()
            except Failure as error:
                cause = "".join(traceback.format_exception(error.__cause__ or error))
                failure = f"{error}:\n{cause}"
                if not case.mutant:
                    write_image(error.image, folder := evidence("crashes") / "image")
                    failure += f"The image is in {folder}."
            except Exception:  # noqa: BLE001 - the preparation has failed
                close_all()
                failure = traceback.format_exc()
        os.write(1, json.dumps({"covered": explorer.covered, "failure": failure}).encode() + b"\n")


if __name__ == "__main__":
    main()
