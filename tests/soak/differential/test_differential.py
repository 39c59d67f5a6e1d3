"""Tests the comparison with etcd: a few random sequences get equal answers, and a wrong answer is noticed.

`compare(seed, sequences)` sends random sequences of requests to a real raftkv node and a real etcd, and returns counts
of what it has covered. If an answer differs, it shortens the sequence and raises a `Mismatch`. That error has the name
of the method, the requests so far, and both answers. `DIFFERENCES` are the intended exceptions, each with a quote from
a page of the manual. The `kind` of etcd is version 3.4 or 3.5.
"""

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
    """Give a test the marks of one that starts etcd and raftkv."""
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
    # Equal answers prove little unless the sequences have reached watches, and most requests were valid.
    assert covered["watch events"]
    assert covered["watch fragments"]
    assert 0 < covered["errors"] < covered["requests"] / 2


@with_servers
@pytest.mark.parametrize("kind", ETCDS)
def test_a_login_after_a_change_to_the_empty_password(kind: str) -> None:
    """After a change to the empty password, raftkv refuses a login with it, and the comparison expects that.

    etcd 3.4 would accept the login, which is one of the intended differences. `pair.call(caller, method)` sends a
    request to both servers, and raises a `Mismatch` if the answers differ.
    """
    with running_pair(NODE_COMMAND, kind) as pair:
        for name in ("root", "ann"):
            pair.call("root", "UserAdd", name=name, password="p", options={})
        pair.call("root", "RoleAdd", name="root")
        pair.call("root", "UserGrantRole", user="root", role="root")
        pair.call("root", "UserChangePassword", name="ann")
        pair.call("root", "AuthEnable")
        pair.call("nobody", "Authenticate", name="ann")
        # The login is the only request that has failed.
        assert pair.covered["errors"] == 1


def mismatch_of(mutant: Callable[[], None], seed: int, shrink_attempts: int = 0) -> Mismatch:
    """Compare etcd with a node that has the bug `mutant`, and return the mismatch that 30 sequences must find."""
    with pytest.raises(Mismatch) as raised:
        compare(seed, 30, (sys.executable, "-P", mutants.__file__, mutant.__name__, "node"), shrink_attempts)
    return raised.value


@with_servers
def test_mutant_of_watches_is_found() -> None:
    assert mismatch_of(mutants.ignores_watch_filters, seed=0).method.startswith("Watch")


@with_servers
def test_mutant_of_permissions_is_found() -> None:
    """The mutant returns `prev_kv` to a user who may not read the key, where etcd denies the request."""
    assert "expected: Status(code='PERMISSION_DENIED'" in str(mismatch_of(mutants.forgets_prev_kv_needs_read, seed=0))


@with_servers
def test_mutant_of_transactions_is_found_and_shrunk() -> None:
    mismatch = mismatch_of(mutants.compares_missing_key_as_version_one, seed=0, shrink_attempts=SHRINK_ATTEMPTS)
    assert mismatch.method == "Txn"
    # The report has three lines, and two more for each request. So at most three requests are left.
    assert len(str(mismatch).splitlines()) < 10, mismatch
