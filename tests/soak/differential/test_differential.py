"""A few sequences against etcd, and proof that they notice a wrong answer."""

from __future__ import annotations

import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from raftkv.local.supervisor import NODE_COMMAND
from tests.soak.differential import SHRINK_ATTEMPTS, compare, mutants
from tests.soak.differential.differences import DIFFERENCES, Difference
from tests.soak.differential.pair import Mismatch, running_pair
from tests.support.kinds import ETCDS

ROOT = Path(__file__).parents[3]
needs_servers = (
    pytest.mark.full,
    pytest.mark.system,
    pytest.mark.integration,
    pytest.mark.slow,
    pytest.mark.timeout(400),
)


def with_servers(test: Callable[..., None]) -> Callable[..., None]:
    for mark in needs_servers:
        test = mark(test)
    return test


def test_every_difference_is_in_the_manual() -> None:
    def is_documented(difference: Difference) -> bool:
        table = (ROOT / difference.page).read_text(encoding="utf-8").partition("## Differences from etcd")[2]
        return any(line.startswith("|") and difference.quote in line for line in table.splitlines())

    assert [each.quote for each in DIFFERENCES if not is_documented(each)] == []


@with_servers
@pytest.mark.parametrize("kind", ETCDS)
def test_same_answers_as_etcd(kind: str) -> None:
    covered = compare(seed=0, sequences=16, kind=kind)
    assert covered["watch events"]
    assert covered["watch fragments"]
    assert 0 < covered["errors"] < covered["requests"] / 2


@with_servers
@pytest.mark.parametrize("kind", ETCDS)
def test_a_login_after_a_change_to_the_empty_password(kind: str) -> None:
    with running_pair(NODE_COMMAND, kind) as pair:
        for name in ("root", "ann"):
            pair.call("root", "UserAdd", name=name, password="p", options={})
        pair.call("root", "RoleAdd", name="root")
        pair.call("root", "UserGrantRole", user="root", role="root")
        pair.call("root", "UserChangePassword", name="ann")
        pair.call("root", "AuthEnable")
        pair.call("nobody", "Authenticate", name="ann")
        assert pair.covered["errors"] == 1


def mismatch_of(mutant: Callable[[], None], seed: int, shrink_attempts: int = 0) -> Mismatch:
    with pytest.raises(Mismatch) as raised:
        compare(seed, 30, (sys.executable, "-P", mutants.__file__, mutant.__name__, "node"), shrink_attempts)
    return raised.value


@with_servers
def test_mutant_of_watches_is_found() -> None:
    assert mismatch_of(mutants.ignores_watch_filters, seed=0).method.startswith("Watch")


@with_servers
def test_mutant_of_permissions_is_found() -> None:
    assert "expected: Status(code='PERMISSION_DENIED'" in str(mismatch_of(mutants.forgets_prev_kv_needs_read, seed=0))


@with_servers
def test_mutant_of_transactions_is_found_and_shrunk() -> None:
    mismatch = mismatch_of(mutants.compares_missing_key_as_version_one, seed=0, shrink_attempts=SHRINK_ATTEMPTS)
    assert mismatch.method == "Txn"
    assert len(str(mismatch).splitlines()) < 10, mismatch
