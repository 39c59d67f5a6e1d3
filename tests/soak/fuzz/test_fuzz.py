"""Tests the fuzzing of raftkv's parsers: each target passes on the real code, and finds a planted bug.

A *target* has sample inputs (its *seeds*) for one parser, and a function `check`. That function feeds an input to the
real parser, and raises if the parser crashes or gives a wrong result. An input is a list of parts, such as frames or
lines, which are joined by `inputs.SEPARATOR`. Only the last test needs the fuzzer atheris.
"""

from __future__ import annotations
import __future__

import inspect
import shlex
import shutil
import subprocess
import sys
import textwrap
from collections.abc import Callable
from functools import partial
from pathlib import Path
from random import Random
from typing import Any

import pytest

from raftkv.cli.keys import txn
from raftkv.rpc.header_codec import HeaderDecoder
from raftkv.server.peers import codec
from raftkv.state.backups import etcd_buckets
from raftkv.state.records.alarms import Alarms
from raftkv.storage.log import opening
from raftkv.storage.snapshots import format as snapshot_format
from tests.soak.finding import Finding
from tests.soak.fuzz import TARGETS, fuzz, inputs

MUTATIONS = 600
ROOT = Path(__file__).parents[3]


def try_blindly(name: str) -> None:
    """Check each seed of a target, and then `MUTATIONS` random changes of the seeds, without guidance by coverage."""
    target = inputs.load(name)
    chance = Random(1)
    seeds = list(target.seeds(chance))
    spare_parts = [part for parts in seeds for part in parts]
    for number in range(len(seeds) + MUTATIONS):
        data = inputs.SEPARATOR.join(seeds[number % len(seeds)])
        for _ in range(chance.randint(1, 3) if number >= len(seeds) else 0):
            data = inputs.mutate(data, spare_parts, chance, partial(inputs.change_blindly, chance=chance))
        try:
            inputs.check(target, data)
        except BaseException as error:
            error.add_note(f"input: {data.split(inputs.SEPARATOR)}")
            raise


def plant(function: Callable[..., Any], old: str, new: str, patch: Callable[..., None] = setattr) -> None:
    """Replace some text in the source of a function, in memory."""
    source, scope = textwrap.dedent(inspect.getsource(function)), dict(function.__globals__)
    assert source.count(old) == 1
    exec(compile(source.replace(old, new), "<mutant>", "exec", __future__.annotations.compiler_flag), scope)
    patch(function, "__code__", scope[function.__name__].__code__)


@pytest.mark.parametrize("name", TARGETS)
@pytest.mark.full
def test_no_mutation_of_a_seed_breaks_a_parser(name: str) -> None:
    try_blindly(name)


# For each target: a function, a piece of its source, the text that replaces it, and the error that the target raises.
MUTANTS = {
    # The fast decoder of headers adds no header to HPACK's table.
    "http2": (HeaderDecoder._decode_short, "first_byte & _ADD_TO_TABLE)", "False)", AssertionError),
    # The encoder of an Append cuts the commit index to 31 bits.
    "peers": (codec._encode_append, "message.commit", "message.commit % (1 << 31)", AssertionError),
    # An alarm is not stored, so a restart loses it.
    "commands": (Alarms._change, "_ORDINARY if alarm in active else None", "None", AssertionError),
    # A starting node accepts a log whose commit index lies beyond its last entry.
    "log": (opening.load, "or tail.commit > log_index.last", "", AssertionError),
    # The reader of snapshots accepts a block whose last record is cut short.
    "backups": (snapshot_format._parse_block, "offset != total", "offset < total", AssertionError),
    # The summary of etcd's snapshot counts deleted keys as live.
    "etcd-snapshots": (etcd_buckets.summarize_etcd, "if is_deletion", "if False", AssertionError),
    # The parser of `raftkv txn` drops an escaped character that stands for itself, such as a quote.
    "txn": (txn._unescape, "get(escape, escape)", "get(escape, b'')", AssertionError),
}


@pytest.mark.parametrize("name", TARGETS)
@pytest.mark.full
def test_each_target_finds_a_mutant(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    function, old, new, failure = MUTANTS[name]
    plant(function, old, new, monkeypatch.setattr)
    with pytest.raises(failure):
        try_blindly(name)


@pytest.mark.full
def test_a_mutant_that_hangs_is_stopped(monkeypatch: pytest.MonkeyPatch) -> None:
    """A parser in an endless loop is interrupted when the input has used up its CPU time."""
    target = inputs.load("txn")
    plant(txn.words, "    raw_words =", "    while True: pass\n    raw_words =", monkeypatch.setattr)
    monkeypatch.setattr(inputs, "CPU_S_MAX", 0.1)
    with pytest.raises(inputs.Hang):
        inputs.check(target, b"x")


def main_with_mutant() -> None:
    """Run the fuzzer's program with a parser that allocates 4 GiB for a kind of line that no seed has.

    That exceeds the fuzzer's limit on memory.
    """
    from tests.soak.fuzz.__main__ import main

    bug = "    if line.count(line[-1]) > 11 and len(set(line)) > 4:\n        bytes(1 << 32)\n"
    plant(txn.operation, "    name, *", bug + "    name, *")
    main()


@pytest.mark.system
@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.skipif(sys.version_info >= (3, 15), reason="atheris has no wheel for this Python")
@pytest.mark.full
def test_atheris_passes_the_real_parser_and_finds_a_mutant() -> None:
    """`fuzz(target, seed, limit, program)` runs atheris in another process, and raises a `Finding` on a failure."""
    # The real parser passes 500 inputs. The count of edges in its code shows that atheris has instrumented it.
    covered = fuzz("txn", 1, "--runs=500")
    assert covered["txn inputs"] == 500
    assert covered["txn edges"] > 100
    # atheris finds an input that triggers the planted bug.
    program = ("-c", "from tests.soak.fuzz.test_fuzz import main_with_mutant; main_with_mutant()")
    with pytest.raises(Finding, match="MemoryError") as raised:
        fuzz("txn", 1, "--runs=100000", program)
    # The finding's command replays the saved input, and fails in the same way.
    command = shlex.split(raised.value.replay)
    replayed = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    shutil.rmtree(Path(command[-1].removeprefix("--replay=")).parent)
    assert "MemoryError" in replayed.stderr
