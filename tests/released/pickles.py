"""Pickles an object of each public class of whichever raftkv is on the path, and prints the pickles as JSON."""

from __future__ import annotations

import contextlib
import dataclasses
import enum
import inspect
import json
import pickle
from collections.abc import Iterator
from importlib import import_module
from typing import Any

import raftkv

# For the parameters without a default. Any other gets its own name.
ARGUMENTS: dict[str, Any] = {
    "shards": 2,
    **dict.fromkeys(("count", "parties", "rate", "limit", "every", "per", "size", "seconds", "permits", "share"), 2),
    **dict.fromkeys(("work", "function", "load", "job"), print),
    "type": dict,
}
# These exist only within a running call or block, or only for type checkers.
NOT_PICKLED = {
    *("Lease", "Lock", "Election", "Leadership", "Watch", "Permit", "ReadLock", "WriteLock", "Claim", "Holding"),
    *("Registration", "Attempt", "RetryAttempt", "StepAttempt", "CacheOptions", "Codec", "DualContextManager"),
}


def classes() -> Iterator[tuple[str, type]]:
    for module in map(import_module, ("raftkv", "raftkv.recipes", "raftkv.recipes.blocking", "raftkv.local")):
        for name in getattr(module, "__all__", ()):
            value = getattr(module, name)
            if not isinstance(value, type) or name.removeprefix("Blocking") in NOT_PICKLED:
                continue
            if module.__name__ != "raftkv.local" or dataclasses.is_dataclass(value):
                yield f"{module.__name__}.{name}", value


def example(name: str, cls: type) -> object:
    if dataclasses.is_dataclass(cls):  # each field holds its name, which shows if the order has changed
        value = object.__new__(cls)
        for field in dataclasses.fields(cls):
            object.__setattr__(value, field.name, field.name)
        return value
    if issubclass(cls, enum.Enum):
        return list(cls)
    if issubclass(cls, BaseException) and not inspect.isfunction(cls.__init__):
        return cls("message")
    client = (raftkv.Client if ".blocking." in name else raftkv.AsyncClient)("127.0.0.1:1")  # it never connects
    known = ARGUMENTS | {"client": client, "endpoints": "127.0.0.1:1"}
    needed = [
        each.name
        for each in inspect.signature(cls).parameters.values()
        if each.name in ("every", "endpoints") or (each.default is each.empty and "VAR" not in each.kind.name)
    ]
    return cls(**{each: known.get(each, each) for each in needed})


if __name__ == "__main__":
    found = {}
    for name, cls in classes():
        value = example(name, cls)
        fields = [each.name for each in dataclasses.fields(cls)] if dataclasses.is_dataclass(cls) else []
        with contextlib.suppress(TypeError, AttributeError, pickle.PicklingError):  # this release cannot pickle it
            pickle.loads(data := pickle.dumps(value))
            found[name] = {"pickle": data.hex(), "fields": fields}
    print(json.dumps(found))
