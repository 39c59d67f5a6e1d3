"""What all targets share: the form of an input, its mutation, and the limit on its CPU time.

An input is a list of *parts*, such as frames or records. The first byte of a part usually says what it is. A target
computes lengths and checksums itself, so that a mutated part reaches the code behind them.
"""

from __future__ import annotations

import importlib
import signal
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from random import Random
from typing import Protocol, cast

from tests.soak.scratch import scratch_folder

SEPARATOR = b"\n\xf5\n"
INPUT_BYTES_MAX = 8192
CPU_S_MAX = 5.0
_NUMBERS = (0, 1, 0x7F, 0x80, 0xFF, (1 << 31) - 1, (1 << 32) - 1, 1 << 62, (1 << 63) - 1, (1 << 64) - 1)


class Target(Protocol):
    INSTRUMENTED: tuple[str, ...]
    """The modules whose coverage guides the search, as prefixes of their names."""

    def seeds(self, chance: Random) -> Iterator[list[bytes]]: ...

    def check(self, parts: list[bytes]) -> None: ...


class Hang(BaseException):
    """No `except Exception` of the code under test catches it."""


def load(name: str) -> Target:
    return cast("Target", importlib.import_module(f"tests.soak.fuzz.targets.{name.replace('-', '_')}"))


def check(target: Target, data: bytes) -> None:
    def on_timer(*_: object) -> None:
        raise Hang(f"one input has taken {CPU_S_MAX} s of CPU time")

    previous = signal.signal(signal.SIGPROF, on_timer)
    signal.setitimer(signal.ITIMER_PROF, CPU_S_MAX)
    try:
        target.check([part for part in data.split(SEPARATOR) if part])
    finally:
        signal.setitimer(signal.ITIMER_PROF, 0)
        signal.signal(signal.SIGPROF, previous)


def mutate(data: bytes, spare_parts: Sequence[bytes], chance: Random, change: Callable[[bytes], bytes]) -> bytes:
    """Insert, remove or change one part. `change` mutates bytes."""
    parts = data.split(SEPARATOR)
    at = chance.randrange(len(parts))
    match chance.randrange(10):
        case 0 | 1:
            parts.insert(at + 1, chance.choice(spare_parts))
        case 2:
            parts.insert(at + 1, chance.choice(parts))
        case 3:
            del parts[at]
        case 4:
            parts[at] = change_blindly(parts[at], chance)
        case _:
            parts[at] = change(parts[at])
    return SEPARATOR.join(parts)[:INPUT_BYTES_MAX]


def change_blindly(part: bytes, chance: Random) -> bytes:
    """Overwrite, insert or remove a few bytes. Extreme numbers come in each encoding that raftkv reads."""
    at, number = chance.randrange(len(part) + 1), chance.choice(_NUMBERS)
    size = (number.bit_length() + 7) // 8 or 1
    varint = bytes([number >> shift & 0x7F | 0x80 * (number >> shift > 0x7F) for shift in range(0, size * 8, 7)])
    new = chance.choice(
        (b"", chance.randbytes(1), number.to_bytes(size), number.to_bytes(size, "little"), varint, b"%d" % number)
    )
    return part[:at] + new + part[at + chance.choice((0, 1, len(new), len(new), len(part))) :]


def pair(tag: bytes, key: bytes, value: bytes) -> bytes:
    """Return a part that holds a key and a value."""
    return tag + bytes([len(key)]) + key + value


def unpair(part: bytes) -> tuple[bytes, bytes]:
    end = 2 + int.from_bytes(part[1:2])
    return part[2:end], part[end:]


@contextmanager
def scratch() -> Iterator[Path]:
    """Make a folder for one input, in memory if possible."""
    with scratch_folder("fuzz") as name:
        yield Path(name)
