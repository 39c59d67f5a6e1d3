"""What nodes say of themselves when they dial each other.

A greeting travels in the headers of the call, and a refusal in its status. FULL is a greeting with every field set.
`level` is the sender's feature level, and `directory` is the identity of its data directory.
"""

from __future__ import annotations

import grpc
import pytest

from raftkv.raft.types import UNKNOWN_DIRECTORY, DirectoryIdentity, Promise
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
            cluster_id=1,
            level=3,
            directory=DirectoryIdentity(7),
            term=3,
            last=12,
            yours=Promise(9, last=4),
            address="n1:2380",
        ),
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


def test_the_refusal_of_an_older_version_has_only_its_reason() -> None:
    assert from_status(CallStatus(grpc.StatusCode.FAILED_PRECONDITION, "no")) == GreetingRefusal("no")


def test_a_node_without_a_level_understands_the_record_of_stores() -> None:
    """A version that sends its store but no level has level 1, the level that introduced stores."""
    assert from_headers({"raftkv-cluster": "1", "raftkv-store": "1"}).level == 1


def test_an_older_node_says_nothing() -> None:
    greeting = from_headers({"raftkv-cluster": "1", "raftkv-from": "2"})
    assert (greeting.directory, greeting.lineage, greeting.level) == (UNKNOWN_DIRECTORY, None, 0)


@pytest.mark.parametrize("name", ["cluster", "store", "log", "yours", "level", "history", "entries", "standing"])
@pytest.mark.parametrize("nonsense", ["", "x", "1.2.3.y", "-1.1.1.1.1.1", "1.1.1.1.1." + "f" * 17])
def test_nonsense_is_an_error_that_names_the_header(name: str, nonsense: str) -> None:
    with pytest.raises(ValueError, match=f"raftkv-{name}"):
        from_headers({**dict(to_headers(FULL)), f"raftkv-{name}": nonsense})
