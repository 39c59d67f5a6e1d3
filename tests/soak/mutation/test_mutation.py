"""Tests the mutation tool: it tells a killed mutant from a survivor, and its explanations match the source.

A `Mutant` changes one line of raftkv, from the text `was` to the text `becomes`. The functions of `judge` run real
tests against it in another process. `candidates(mutant, files, seconds)` returns the tests that run the line, as far as
they fit into the time. `first_failure` returns the first of some tests that fails with the mutant, and `killer_among`
also confirms that the mutant is the cause. `killer_of` does all of this, and returns the killing test or None.

`mutation.run` judges the mutant that a seed picks. It raises a `Gap` for a survivor, unless explained.toml has an entry
for it.
"""

from __future__ import annotations

import ast
from collections.abc import Iterator
from types import SimpleNamespace

import pytest

from tests.soak import mutation
from tests.soak.finding import Gap
from tests.soak.mutation import explained, judge, mutants
from tests.soak.mutation.judge import Measured
from tests.soak.mutation.mutants import Mutant

pytestmark = [pytest.mark.full, pytest.mark.timeout(600)]

LEASE = "raftkv/client/coordination/lease.py"
READS = "raftkv/replica/reads.py"
RETRY = "if self.in_round and tick - self._round_tick > self._retry_ticks:"


def mutants_of(path: str, function: str, was: str) -> Iterator[Mutant]:
    """Yield the mutants that change the line `was` of a function."""
    for place in mutants.places_in(path).values():
        yield from (mutant for mutant in place if (mutant.function, mutant.was) == (function, was))


@pytest.fixture
def early_retry(monkeypatch: pytest.MonkeyPatch, tmp_path_factory: pytest.TempPathFactory) -> Mutant:
    """Return the mutant that turns `>` into `>=` in `RETRY`, so that a round of reads is repeated one tick early.

    Every seed picks this mutant, and only the tests of one file judge it.
    """
    mutant = next(each for each in mutants_of(READS, "PendingReads.start_round", RETRY) if ">=" in each.becomes)
    monkeypatch.setattr(mutants, "pick", lambda seed: mutant)
    monkeypatch.setattr(judge, "UNIT_TESTS", ("tests/unit/replica/test_waiting_reads.py",))
    monkeypatch.setattr(judge, "SIMULATIONS", ())
    monkeypatch.setattr(judge, "CACHE", tmp_path_factory.mktemp("cache"))
    return mutant


def test_a_mutant_is_killed_by_the_test_of_its_boundary(early_retry: Mutant) -> None:
    """Two tests check that boundary, and whichever was measured as cheaper runs first."""
    assert judge.killer_of(early_retry).partition("::")[2] in {
        "test_a_round_without_an_answer_is_repeated",
        "test_a_round_that_always_takes_longer_than_the_timeout_is_given_more_time",
    }


def test_a_mutant_that_survives_needs_an_explanation(early_retry: Mutant, monkeypatch: pytest.MonkeyPatch) -> None:
    """Without its killers, the mutant is a gap whose message shows the change. With an explanation, it passes."""
    # Keep only the tests that run the line and pass with the mutant.
    others = judge.candidates(early_retry, judge.UNIT_TESTS, 60)
    while killer := judge.first_failure(others, early_retry):
        others = [each for each in others if each.test != killer]
        assert others, "some test must run the line without noticing"
    monkeypatch.setattr(judge, "measure", lambda globs: others if globs else [])
    with pytest.raises(Gap, match=r"\n\+ +if self.in_round and tick - self._round_tick >= "):
        mutation.run(0, 0)
    monkeypatch.setattr(explained, "explanations", lambda: {explained.key_of(early_retry): "a tick sooner"})
    assert mutation.run(0, 0) == {"mutants": 1, "explained survivors": 1}


def test_a_mutant_that_loops_forever_is_killed(early_retry: Mutant) -> None:
    """The line becomes `while True:`. A test that hangs in the loop is stopped, and counts as a killer."""
    endless = SimpleNamespace(path=READS, source=mutants.source_of(READS).replace(RETRY, "while True:"))
    assert judge.killer_among(judge.candidates(early_retry, judge.UNIT_TESTS, 1), endless)


def test_a_mutant_in_a_coroutine_of_the_sdk_is_killed(monkeypatch, tmp_path) -> None:
    """The tool also sees which tests run a line with `await`, and one of them kills the mutant of that line."""
    monkeypatch.setattr(judge, "SDK_TESTS", ("tests/unit/client/test_lease.py",))
    monkeypatch.setattr(judge, "CACHE", tmp_path)
    mutant = next(mutants_of(LEASE, "Lease.revoke", "await self._revoke(timeout)"))
    assert mutant.statement == mutant.line
    assert judge.killer_of(mutant)


@pytest.mark.parametrize("source", ["import os; os._exit(1)", "import time\nwhile True: time.sleep(0.01)"])
def test_a_mutant_of_the_sdk_that_ends_or_hangs_the_process_fails(source, monkeypatch) -> None:
    """`source` replaces a whole module of the SDK, and exits or hangs on import. That counts as the test's failure."""
    monkeypatch.setattr(judge, "SDK_TIMEOUT_S", 3)
    test = Measured("tests/unit/client/test_lease.py::test_a_removed_callback_is_not_called[fake_etcd]", 0, {})
    assert judge.first_failure([test], SimpleNamespace(path=LEASE, source=source)) == test.test


@pytest.mark.parametrize(("failures", "is_kill"), [("x-x", True), ("xx", False), ("x--", False)])
def test_a_test_with_a_disk_kills_only_if_the_mutant_decides_its_outcome(failures, is_kill, monkeypatch) -> None:
    """A test of storage can fail for other reasons, so it runs with the mutant, without it, and with it again.

    `failures` has the scripted outcomes of these runs, where "x" is a failure and "-" is a pass.
    """
    test = Measured("tests/unit/storage/test_a.py::test_a", 0, {})
    outcomes = iter(failures)
    monkeypatch.setattr(judge, "first_failure", lambda *_, **__: test.test if next(outcomes) == "x" else None)
    assert bool(judge.killer_among([test], object())) == is_kill


@pytest.mark.slow
def test_seeds_pick_mutants_that_compile_and_differ() -> None:
    picked = {mutants.pick(seed) for seed in range(8)}
    assert len(picked) == 8
    # The seeds below 500 pick only from the core.
    assert not any(mutant.path.startswith(mutants.SDK) for mutant in picked)
    # A glob that matches nothing after a move of files would silently shrink the search.
    globs = (*mutants.SCOPE, *judge.UNIT_TESTS, *judge.SDK_TESTS, *judge.SIMULATIONS)
    assert all(any(mutants.ROOT.glob(glob)) for glob in globs)
    for mutant in picked:
        assert ast.dump(ast.parse(mutant.source)) != ast.dump(ast.parse(mutants.source_of(mutant.path))), mutant


def test_each_explanation_is_about_a_mutant_that_exists() -> None:
    for key, why in explained.explanations().items():
        assert why, key
        assert key in map(explained.key_of, mutants_of(key.path, key.function, key.was)), "remove or update the entry"
