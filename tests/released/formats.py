"""Prints the version, stored formats and feature levels of whichever raftkv is on the path, from its constants."""

from __future__ import annotations

import json
import re
from importlib import import_module
from pathlib import Path

import raftkv
from raftkv.state.commands import CommandKind

CONSTANT = re.compile(r"^((?:[A-Z_]*_)?(?:FORMAT|MAGIC|LEVEL|VERSION)(?:_?V?\d+)?)(?::.*?)? = ", re.MULTILINE)
# What a constant is the format of. Modules have moved between releases. A constant that no pattern matches counts as a
# format of its own, so a new kind of file is noticed too.
KINDS = {
    r"storage\.(log\.)?keys\.": "log",
    r"state\.(layout\.)?keys\.": "state",
    r"state\.commands\.": "commands",
    r"storage\.(snapshot_|snapshots\.)format\.": "snapshot",
    r"server\.snapshots\.portable\.": "portable_backup",
    r"storage\.watermark\.": "watermark",
    r"local\.layout\.|common\.stored_cluster\.": "local_cluster",
    r"state\.(integrity\.)?hashing\.": "replica_hash",
    r"state\.(integrity\.)?consistency\.": "scrub_digest",
    r"replica\.levels\.|server\.peers\.greeting\.|.*FEATURE_LEVEL$": "feature_levels",
}
NOT_OURS = {"storage.etcd.bolt._MAGIC", "storage.etcd.bolt._FORMAT", "storage.leveldb.files._LAST_LEVEL"}


def formats() -> dict[str, list[int | str]]:
    """Return what docs/releases.toml has to list for this raftkv."""
    found: dict[str, set[int | str]] = {"command_kinds": set(map(int, CommandKind))}
    package = Path(raftkv.__file__).parent
    for path in package.rglob("*.py"):
        module = ".".join(path.relative_to(package).with_suffix("").parts)
        for name in CONSTANT.findall(path.read_text(encoding="utf-8")) if not module.startswith("_pb.") else ():
            value, place = getattr(import_module(f"raftkv.{module}"), name), f"{module}.{name}"
            if isinstance(value, int | bytes) and place not in NOT_OURS:
                kind = next((kind for pattern, kind in KINDS.items() if re.match(pattern, place)), place)
                values = found.setdefault(kind, set())
                if isinstance(value, bytes):
                    values.add(value.decode("latin-1"))
                else:  # a level includes all lower ones
                    values.update(range(1, value + 1) if kind == "feature_levels" else [value])
    return {kind: sorted(values) for kind, values in found.items()}


if __name__ == "__main__":
    print(json.dumps({"prints": raftkv.__version__, "formats": formats()}))
