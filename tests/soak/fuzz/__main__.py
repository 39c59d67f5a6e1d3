"""Runs one target under atheris, or replays one saved input, which needs no atheris."""

from __future__ import annotations

import argparse
import gc
import resource
import sys
from pathlib import Path
from random import Random
from types import FunctionType

from tests.soak.fuzz import TARGETS, inputs

MEMORY_BYTES_MAX = 512 << 20
"""What the process may reserve after its start. One block of a snapshot may take half of it."""


def limit_memory() -> None:
    """Make a large allocation raise `MemoryError`, even if its pages are never touched."""
    if sys.platform == "linux":
        reserved = int(Path("/proc/self/statm").read_text().split()[0]) * resource.getpagesize()
        resource.setrlimit(resource.RLIMIT_AS, (reserved + MEMORY_BYTES_MAX,) * 2)


def search(target: inputs.Target, seed: int, limit: str, folder: Path) -> None:
    import atheris

    seeds = list(target.seeds(Random(seed)))
    spare_parts = sorted({part for parts in seeds for part in parts})
    (corpus := folder / "corpus").mkdir()
    for number, parts in enumerate(seeds):
        (corpus / str(number)).write_bytes(inputs.SEPARATOR.join(parts))
    # atheris's import hook takes whole packages only.
    for function in [each for each in gc.get_objects() if type(each) is FunctionType]:
        if function.__globals__.get("__name__", "").startswith(target.INSTRUMENTED):
            atheris.instrument_func(function)
    gc.freeze()  # a full collection would count against the CPU time of an input
    is_limited = False

    def check(data: bytes) -> None:
        nonlocal is_limited
        if not is_limited:  # only now has libFuzzer reserved its tables
            limit_memory()
            is_limited = True
        inputs.check(target, data)

    def mutate(data: bytes, size_max: int, seed: int) -> bytes:
        return inputs.mutate(data, spare_parts, Random(seed), lambda part: atheris.Mutate(part, len(part) + 32))[
            :size_max
        ]

    flags = [
        limit,
        f"-seed={seed % ((1 << 31) - 1) + 1}",  # 0 would mean a random one
        f"-max_len={inputs.INPUT_BYTES_MAX}",
        f"-artifact_prefix={folder}/input-",
        "-timeout=600",  # by the clock, so only for code that blocks
        "-reload=0",
    ]
    atheris.Setup([sys.argv[0], *flags, str(corpus)], check, custom_mutator=mutate)
    atheris.Fuzz()


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.soak.fuzz", description=__doc__)
    parser.add_argument("target", choices=TARGETS)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--folder", type=Path, default=Path(), help="where the corpus and a failing input are saved")
    mode = parser.add_mutually_exclusive_group(required=True)
    mode.add_argument("--seconds", type=int)
    mode.add_argument("--runs", type=int)
    mode.add_argument("--replay", type=Path)
    options = parser.parse_args()
    target = inputs.load(options.target)
    if options.replay:
        limit_memory()
        inputs.check(target, options.replay.read_bytes())
    else:
        limit = f"-max_total_time={options.seconds}" if options.seconds else f"-runs={options.runs}"
        search(target, options.seed, limit, options.folder)


if __name__ == "__main__":
    main()
