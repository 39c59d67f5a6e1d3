"""Converts a `Greeting` and a `GreetingRefusal` to gRPC metadata and back.

A *greeting* describes the calling node to a peer. Numbers are hexadecimal, and separated by dots. Unknown headers are
ignored.

    raftkv-cluster, raftkv-from, raftkv-to    ids of the cluster, of the caller, and of the called node
    raftkv-incarnation                        a number that changes with each start of the caller

    raftkv-store      the id of the caller's data directory, followed by the directory's previous ids
    raftkv-log        the caller's term and the last index of its durable log; "blank" if it knows no members yet
    raftkv-yours      the called node's registered directory id, and the index that its log must reach; optional
    raftkv-version    the caller's version of raftkv; a release before `OLDEST_PEER` is refused
    raftkv-level      which log entries the caller understands (`raftkv.replica.levels`); see also `to_call_headers`
    raftkv-address    where the caller listens for peers

    raftkv-history    the fields of the caller's `Lineage`
    raftkv-entries    the index, term and checksum of the caller's last committed entry and of its last entry
    raftkv-standing   the remaining fields of `Greeting`
    raftkv-terms      the fields of each `TermStart`; optional
    raftkv-verdict    in a refusal: the `GreetingVerdict`, a reason that the refused node has to act on
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Mapping
from dataclasses import astuple
from itertools import chain

import grpc

import raftkv
from raftkv.common.versions import is_too_old
from raftkv.raft.types import DirectoryIdentity, EntryMark, Promise, TermStart
from raftkv.replica.admission.greeting import Greeting, GreetingRefusal, GreetingVerdict
from raftkv.replica.admission.lineage import LEGACY, Lineage
from raftkv.rpc.call import CallStatus

BLANK = "blank"
"""The value of `raftkv-log` for a node that does not know the cluster's members yet."""


def to_call_headers(greeting: Greeting) -> tuple[tuple[str, str], ...]:
    """Return the greeting as the metadata of a call to a peer.

    A node of 0.11.0 accepts entries from any later version, and would misapply those that it does not know. If the
    lineage has such entries, a "+" therefore follows the level. That node cannot parse it, and refuses the call.
    """
    headers = dict(to_headers(greeting))
    if greeting.lineage.level:
        headers["raftkv-level"] += "+"
    return tuple(headers.items())


def to_headers(greeting: Greeting) -> tuple[tuple[str, str], ...]:
    """Return the greeting as gRPC metadata."""
    yours = greeting.yours
    flags = (greeting.has_data, greeting.is_formed, greeting.leader)
    headers = [
        ("raftkv-cluster", _format([greeting.cluster_id])),
        ("raftkv-store", _format([greeting.directory.id, *greeting.directory.origins])),
        ("raftkv-log", BLANK if greeting.blank else _format([greeting.term, greeting.last])),
        ("raftkv-version", raftkv.__version__),
        ("raftkv-level", _format([greeting.level])),
        ("raftkv-address", greeting.address),
        ("raftkv-history", _format(astuple(greeting.lineage))),
        ("raftkv-entries", _format([*greeting.committed, *greeting.newest])),
        ("raftkv-standing", _format([greeting.applied, yours.term, greeting.invited, *flags])),
    ]
    if yours.directory:
        headers.append(("raftkv-yours", _format([yours.directory, yours.last])))
    if greeting.term_starts:
        headers.append(("raftkv-terms", _format(chain.from_iterable(greeting.term_starts))))
    return tuple(headers)


def from_headers(headers: Mapping[str, str]) -> Greeting:
    """Parse a greeting from gRPC metadata.

    Raises:
        ValueError: a header is malformed. The message names it.
    """
    cluster_id, *_ = _parse(headers, "raftkv-cluster", 1)
    is_old = is_too_old(headers.get("raftkv-version", ""))
    if is_old and "raftkv-history" not in headers:
        # The peer is refused. It must still be heard, so that no second cluster is formed beside its data.
        # Only a peer that registers data directories, and has none on record for this node, can be a fellow founder.
        may_have_cluster = "raftkv-store" not in headers or "raftkv-yours" in headers
        return Greeting(cluster_id=cluster_id, is_too_old=True, lineage=LEGACY, is_formed=may_have_cluster)
    directory_id, *previous_ids = _parse(headers, "raftkv-store", 1)
    blank = headers.get("raftkv-log", BLANK) == BLANK
    term, last, *_ = (0, 0) if blank else _parse(headers, "raftkv-log", 2)
    your_directory, your_last, *_ = _parse(headers, "raftkv-yours", 2) if "raftkv-yours" in headers else (0, 0)
    lineage_id, began_s, origin, base, is_latecomer, is_superseded, *more = _parse(headers, "raftkv-history", 6)
    entries = _parse(headers, "raftkv-entries", 6)
    applied, your_term, invited, has_data, is_formed, leader, *_ = _parse(headers, "raftkv-standing", 6)
    terms = _parse(headers, "raftkv-terms", 4) if "raftkv-terms" in headers else []
    return Greeting(
        cluster_id=cluster_id,
        address=headers.get("raftkv-address", ""),
        is_too_old=is_old,
        level=_parse(headers, "raftkv-level", 1)[0],
        directory=DirectoryIdentity(directory_id, origins=tuple(previous_ids)),
        term=term,
        last=last,
        blank=blank,
        yours=Promise(your_directory, your_term, your_last),
        lineage=Lineage(lineage_id, began_s, origin, base, bool(is_latecomer), bool(is_superseded), *more[:1]),
        applied=applied,
        committed=EntryMark(*entries[:3]),
        newest=EntryMark(*entries[3:6]),
        has_data=bool(has_data),
        is_formed=bool(is_formed),
        leader=leader,
        invited=invited,
        term_starts=tuple([TermStart(*terms[start : start + 4]) for start in range(0, len(terms) - 3, 4)]),
    )


def to_status(refusal: GreetingRefusal) -> CallStatus:
    """Return the gRPC status with which this node ends a peer's call after refusing its greeting."""
    trailers = () if refusal.greeting is None else to_headers(refusal.greeting)
    if refusal.verdict is not GreetingVerdict.NONE:
        trailers += (("raftkv-verdict", refusal.verdict.value),)
    return CallStatus(grpc.StatusCode.FAILED_PRECONDITION, refusal.reason, trailers)


def from_status(status: CallStatus) -> GreetingRefusal:
    """Extract the `GreetingRefusal` from a call's status, omitting what this version cannot parse."""
    trailers = dict(status.trailers)
    refusal = GreetingRefusal(status.reason)
    with contextlib.suppress(ValueError):
        refusal = refusal._replace(greeting=from_headers(trailers))
        refusal = refusal._replace(verdict=GreetingVerdict(trailers.get("raftkv-verdict", "")))
    return refusal


def _format(numbers: Iterable[int]) -> str:
    return ".".join([f"{number:x}" for number in numbers])


def _parse(headers: Mapping[str, str], name: str, count: int) -> list[int]:
    """Parse the header `name` as a list of at least `count` numbers. Later versions of raftkv may send more numbers."""
    with contextlib.suppress(KeyError, ValueError):
        numbers = [int(part, 16) for part in headers[name].removesuffix("+").split(".")]
        if len(numbers) >= count and all(0 <= number < 1 << 64 for number in numbers):
            return numbers
    raise ValueError(f"{name}: expected {count} or more hexadecimal numbers of 64 bits, separated by dots")
