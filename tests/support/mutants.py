"""Mutants prove that a test can fail. A mutant is a function that patches a bug into raftkv, and a check must find it.

Tests that run mutants have the mark `full`: they check the tests, so not every change needs to wait for them.
"""

from __future__ import annotations

import inspect
import warnings
from collections.abc import Callable, Sequence

import pytest

from tests.simulator.run import SeedFailed

Patch = Callable[[pytest.MonkeyPatch], None]


def named(function: Callable[..., object]) -> str:
    """Return the function's name, as the ID of a test case."""
    return function.__name__


def mutation_tests(
    checks: Sequence[Callable[..., object]],
    mutants: Sequence[tuple[Patch, Callable[..., object]]],
    *,
    fixtures: Sequence[str] = (),
    failures: tuple[type[BaseException], ...] = (AssertionError,),
):
    """Return two tests, `test_sound` and `test_mutant_is_found`, which the caller assigns to names of its module.

    The first test runs each of `checks` on the real code, where it must pass. The second takes each pair (mutant,
    check) of `mutants`, patches the mutant in, and expects the check to raise one of `failures`.

    A check may be a coroutine function. Its arguments are the values of `fixtures`.
    """

    @pytest.mark.parametrize("check", checks, ids=named)
    async def test_sound(check, **values):
        outcome = check(*(values[name] for name in fixtures))
        if inspect.isawaitable(outcome):
            await outcome

    @pytest.mark.full
    @pytest.mark.parametrize(("mutant", "check"), mutants, ids=named)
    async def test_mutant_is_found(mutant, check, monkeypatch, **values):
        mutant(monkeypatch)
        with pytest.raises(failures) as raised:
            await test_sound(check, **values)
        assert not isinstance(raised.value.__cause__, TypeError | AttributeError), "the mutant itself is broken"

    # pytest learns from a test's signature which fixtures it needs.
    for test in (test_sound, test_mutant_is_found):
        *own, _ = inspect.signature(test).parameters
        test.__signature__ = inspect.Signature(
            [inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY) for name in (*own, *fixtures)]
        )
    return test_sound, test_mutant_is_found


def find_by_seed(mutant: Patch, run: Callable[[int], object], known: int, seeds_max: int) -> tuple[int, SeedFailed]:
    """Return a seed whose simulation fails with the mutant, and the failure.

    The `known` seed is tried first. A change to raftkv can turn it into another run; then the search begins at 0.
    """
    with pytest.MonkeyPatch.context() as patch:
        mutant(patch)
        for seed in (known, *range(seeds_max)):
            try:
                run(seed)
            except SeedFailed as failure:
                if seed != known:
                    # The warning is shown in the summary, and is not turned into an error.
                    with warnings.catch_warnings(action="always"):
                        warnings.warn(f"record seed {seed} for {named(mutant)}, in place of {known}", stacklevel=2)
                return seed, failure
    pytest.fail(f"{named(mutant)}: {seeds_max} seeds noticed nothing")
