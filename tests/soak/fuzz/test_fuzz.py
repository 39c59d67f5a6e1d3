"""Each target with its seeds and blind mutations of them, which needs no atheris, and a short search with atheris."""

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
from raftkv.state import etcd_buckets
from raftkv.state.machine import StateMachine
from raftkv.storage.log import opening
from raftkv.storage.snapshots import format as snapshot_format
from tests.soak.finding import Finding
from tests.soak.fuzz import TARGETS, fuzz, inputs

MUTATIONS = 600
ROOT = Path(__file__).parents[3]


def try_blindly(name: str) -> None:
    target, chance = inputs.load(name), Random(1)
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


MUTANTS = {
    "http2": (HeaderDecoder._decode_short, "first_byte & _ADD_TO_TABLE)", "False)", AssertionError),
    "peers": (codec._encode_append, "message.commit", "message.commit % (1 << 31)", AssertionError),
    "commands": (StateMachine._set_alarm, 'b"" if alarm in alarms else None', "None", AssertionError),
    "log": (opening.load, "or tail.commit > log_index.last", "", AssertionError),
    "backups": (snapshot_format._parse_block, "offset != total", "offset < total", AssertionError),
    "etcd-snapshots": (etcd_buckets.summarize_etcd, "if is_deletion", "if False", AssertionError),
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
    target = inputs.load("txn")
    plant(txn.words, "    raw_words =", "    while True: pass\n    raw_words =", monkeypatch.setattr)
    monkeypatch.setattr(inputs, "CPU_S_MAX", 0.1)
    with pytest.raises(inputs.Hang):
        inputs.check(target, b"x")


def main_with_mutant() -> None:
    """Allocate 4 GiB for a line that no seed has."""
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
    covered = fuzz("txn", 1, "--runs=500")
    assert covered["txn inputs"] == 500
    assert covered["txn edges"] > 100
    program = ("-c", "from tests.soak.fuzz.test_fuzz import main_with_mutant; main_with_mutant()")
    with pytest.raises(Finding, match="MemoryError") as raised:
        fuzz("txn", 1, "--runs=100000", program)
    command = shlex.split(raised.value.replay)
    replayed = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    shutil.rmtree(Path(command[-1].removeprefix("--replay=")).parent)
    assert "MemoryError" in replayed.stderr
