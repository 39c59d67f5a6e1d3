"""Lets users import the stubs that they generate from `proto/` with grpcio-tools, even though raftkv is installed.

protoc writes the stubs to `raftkv/v1/` in its output folder, where the installed package `raftkv` would hide them. This
package therefore looks for its modules in `raftkv/v1/` under each folder of `sys.path`.

The `*_pb2` modules are always the SDK's own, because protobuf accepts only one definition of each `.proto` file in a
process. Messages that were generated from another version of `proto/` would fail to load after the SDK, and would break
the SDK if they were loaded first.
"""

from __future__ import annotations

import importlib
import pkgutil
import sys
from pathlib import Path

import raftkv
from raftkv import _pb


def _share_messages() -> None:
    for _, name, _ in pkgutil.iter_modules(_pb.__path__):
        globals()[name] = sys.modules[f"{__name__}.{name}"] = importlib.import_module(f"{_pb.__name__}.{name}")


_share_messages()
__path__ = [
    *(str(Path(package, "v1")) for package in raftkv.__path__),
    *(str(Path(folder, "raftkv", "v1").absolute()) for folder in sys.path),
]
