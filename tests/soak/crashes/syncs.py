"""Finds every sync in raftkv's source, and intercepts them."""

from __future__ import annotations

import ast
import functools
import os
import re
import sys
from collections import Counter
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import pytest

from raftkv.storage.leveldb.engine import Engine
from tests.support import ROOT

_SYNC = re.compile(r"(^|_)(f|m|fdata|fullf|d|r)?sync(fs)?($|_)", re.IGNORECASE)
_NO_REAL_DISK = ("sim/", "injected/", "raft/", "recipes/", "_pb/")


class SyncCall(NamedTuple):
    """The place of one sync in raftkv's source."""

    file: str
    lines: range


@functools.cache
def sites() -> dict[str, SyncCall]:
    """Return the calls of anything named like a sync, and those that pass on such a name or set `sync`."""
    found: dict[str, SyncCall] = {}
    seen: Counter[str] = Counter()
    for path in sorted((ROOT / "raftkv").rglob("*.py")):
        module, text = path.relative_to(ROOT / "raftkv").as_posix(), path.read_text()
        if module.startswith(_NO_REAL_DISK) or not re.search(r"(?<![aA])sync", text, re.IGNORECASE):
            continue
        for function, call, what in _syncs(ast.parse(text), ""):
            name = f"{module} {function} {what}"
            seen[name] += 1
            lines = range(call.lineno, (call.end_lineno or 0) + 1)
            found[name if seen[name] == 1 else f"{name} {seen[name]}"] = SyncCall(str(path), lines)
    return found


def _syncs(node: ast.AST, function: str) -> Iterator[tuple[str, ast.expr, str]]:
    name = _name(node)
    if isinstance(node, ast.Call):
        callee = _name(node.func)
        flags = [ast.unparse(each.value) for each in node.keywords if each.arg == "sync"]
        passed = [each for each in map(_name, node.args) if each.startswith(("sync_", "_sync")) or each == "sync"]
        if _SYNC.search(callee):
            yield function, node, callee
        elif passed and callee.startswith(("to_thread", "run_in_executor", "partial", "submit")):
            yield function, node, passed[0]
        # In `Engine.write` and `Engine.poison`, the flag only chooses the error.
        elif flags and flags != ["False"] and callee not in ("write", "poison"):
            yield function, node, callee
    elif isinstance(node, ast.expr) and name.startswith(("O_", "F_", "RWF_", "MS_")) and _SYNC.search(name):
        yield function, node, name
    for child in ast.iter_child_nodes(node):
        yield from _syncs(child, node.name if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) else function)


def _name(node: ast.AST) -> str:
    return node.attr if isinstance(node, ast.Attribute) else node.id if isinstance(node, ast.Name) else ""


def is_running(site: SyncCall) -> bool:
    """Return whether this thread is inside the call at `site`."""
    frame: Any = sys._getframe()
    while frame and not (frame.f_code.co_filename == site.file and frame.f_lineno in site.lines):
        frame = frame.f_back
    return frame is not None


def intercept(patch: pytest.MonkeyPatch, is_wanted: Callable[[], bool]) -> None:
    """Ask `is_wanted` at each sync whether it takes place."""
    fsync, batch = os.fsync, Engine.batch
    patch.setattr(os, "fsync", lambda descriptor: fsync(descriptor) if is_wanted() else None)
    patch.setattr(Engine, "batch", lambda self, *, sync: batch(self, sync=sync and is_wanted()))
