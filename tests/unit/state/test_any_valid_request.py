"""The state machine handles every request that passes validation without an unexpected exception.

An exception in `apply` would end every node, and again after each restart. `fill` gives the fields of a request random
extreme values, with keys from `BYTES`. `CHECKS` maps each type of request to the validation that a node performs before
it proposes the request.
"""

from __future__ import annotations

import random

import pytest

from raftkv._pb.kv_pb2 import PutRequest, RangeRequest, TxnRequest
from raftkv.state import validate
from raftkv.state.machine import StateMachine
from raftkv.state.results import Refused
from raftkv.state.store import MemoryStore
from raftkv.state.validate import InvalidRequest
from tests.unit.state.driver import group
from tests.unit.state.random_requests import BYTES, CHECKS, fill


@pytest.mark.parametrize("seed", range(12))
def test_it_is_applied(seed: int) -> None:
    """No valid write raises an exception. The state machine returns its refusals as results."""
    chance = random.Random(seed)
    machine = StateMachine(MemoryStore())
    machine.apply(1, 1, [group(*(PutRequest(key=key, value=b"v") for key in BYTES))])
    applied = 0
    for _ in range(400):
        kind = chance.choice([*CHECKS, TxnRequest, TxnRequest])
        request = fill(kind(), chance)
        try:
            CHECKS[kind](request)
        except InvalidRequest:
            continue
        machine.apply(machine.applied_index + 1, 1, [group(request)])
        applied += 1
    # Enough of the random requests were valid for the test to mean something.
    assert applied > 100


@pytest.mark.parametrize("seed", range(6))
def test_it_is_read(seed: int) -> None:
    """No valid range raises anything but `Refused`, which is the answer to a future revision, for example."""
    chance = random.Random(seed)
    machine = StateMachine(MemoryStore())
    machine.apply(1, 1, [group(*(PutRequest(key=key, value=b"v") for key in BYTES))])
    read = 0
    for _ in range(300):
        request = fill(RangeRequest(), chance)
        try:
            validate.check_range(request)
            machine.range(request)
            read += 1
        except InvalidRequest, Refused:
            continue
    # Enough of the random requests were served for the test to mean something.
    assert read > 20
