"""What nodes say of themselves when they dial each other.

A greeting travels in the headers of the call, and a refusal in its status. FULL is a greeting with every field set.
`level` is the sender's feature level, and `directory` is the identity of its data directory.
"""

from __future__ import annotations

import grpc
import pytest

from raftkv.raft.types import DirectoryIdentity
from raftkv.replica.admission.greeting import Greeting, GreetingRefusal, GreetingVerdict
from raftkv.replica.admission.lineage import Lineage
from raftkv.rpc.call import CallStatus
from raftkv.server.peers.greeting import from_headers, from_status, to_headers, to_status
from tests.unit.server.peers.greetings import FULL


@pytest.mark.parametrize(
    "greeting",
    [
        FULL,
        Greeting(
            cluster_id=1, level=4, directory=DirectoryIdentity(7), blank=True, lineage=Lineage(is_superseded=True)
        ),
    ],
)
def test_a_greeting_arrives_as_it_was_meant(greeting: Greeting) -> None:
    assert from_headers(dict(to_headers(greeting))) == greeting


@pytest.mark.parametrize("verdict", GreetingVerdict)
def test_a_refusal_arrives_as_it_was_meant(verdict: GreetingVerdict) -> None:
    refusal = GreetingRefusal("no", verdict, FULL)
    assert from_status(to_status(refusal)) == refusal


def test_a_refusal_without_a_greeting_has_only_its_reason() -> None:
    assert from_status(CallStatus(grpc.StatusCode.FAILED_PRECONDITION, "no")) == GreetingRefusal("no")


@pytest.mark.parametrize("version", ["0.10.0", "0.9.0", "0.1.0", "", "unknown"])
def test_a_release_before_0_11_is_too_old(version: str) -> None:
    assert from_headers({**dict(to_headers(FULL)), "raftkv-version": version}).is_too_old


@pytest.mark.parametrize("version", ["0.11.0", "0.12.0.dev1", "0.100.0", "1.0.0"])
def test_a_release_from_0_11_on_is_not_too_old(version: str) -> None:
    assert not from_headers({**dict(to_headers(FULL)), "raftkv-version": version}).is_too_old


@pytest.mark.parametrize("name", ["cluster", "store", "log", "yours", "level", "history", "entries", "standing"])
@pytest.mark.parametrize("nonsense", ["", "x", "1.2.3.y", "-1.1.1.1.1.1", "1.1.1.1.1." + "f" * 17])
def test_nonsense_is_an_error_that_names_the_header(name: str, nonsense: str) -> None:
    with pytest.raises(ValueError, match=f"raftkv-{name}"):
        from_headers({**dict(to_headers(FULL)), f"raftkv-{name}": nonsense})
