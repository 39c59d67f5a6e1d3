"""The security log counts each combination of user, method and reason by itself.

The first refusal of a combination is logged at once, and repetitions are summed up in rare reminders, whose `count` is
the total so far. A combination that stays quiet for a while is forgotten. `Time.go_on` advances a fake clock.
"""

import asyncio
from unittest.mock import Mock

import pytest
from structlog.testing import capture_logs

from raftkv._pb.kv_pb2 import RangeRequest
from raftkv.server.logs import security
from raftkv.server.logs.security import Refusals, is_denied_probe
from tests.unit.server.logs.moved_time import Time


def deny(refusals, user, method="Put"):
    refusals.add(method, "PERMISSION_DENIED", user=user, address="127.0.0.1:1")


def counts(lines, **fields):
    """Return the `count` of each log line that has these fields."""
    return [line["count"] for line in lines if fields.items() <= line.items()]


async def test_a_noisy_client_neither_hides_nor_inflates_another(monkeypatch):
    time = Time(asyncio.get_running_loop(), monkeypatch)
    with capture_logs() as lines:
        refusals = Refusals()
        for second in range(300):
            if second in (100, 200):
                deny(refusals, "intern", "AuthDisable")
            for method in range(20):
                deny(refusals, "noisy", str(method))
            time.go_on(1)
        time.go_on(60)
    # The intern's first refusal was forgotten before the second, so each has its own line.
    assert counts(lines, user="intern") == [1, 1]
    assert counts(lines, user="noisy", method="19")[-1] == 300
    # The 6000 refusals of the noisy client take fewer than ten lines for each of its 20 methods.
    assert len(lines) < 20 * 10


async def test_combinations_beyond_the_limit_are_counted_until_others_expire(monkeypatch):
    monkeypatch.setattr(security, "COMBINATIONS_MAX", 5)
    time = Time(asyncio.get_running_loop(), monkeypatch)
    with capture_logs() as lines:
        refusals = Refusals()
        for user in range(105):
            deny(refusals, str(user))
        # Five users get a line each, and one line stands for the other 100.
        assert len(lines) == 6
        # Only user 0 stays active, so the other four combinations expire and make room for a new one.
        for _ in range(45):
            deny(refusals, "0")
            time.go_on(1)
        deny(refusals, "late")
    assert counts(lines, event="refusals_left_out", kind="call_denied") == [1, 100]
    assert counts(lines, user="late") == [1]
    assert refusals.counts["call_denied"] == 105 + 45 + 1


@pytest.mark.parametrize(
    ("method", "reason", "fields", "header", "is_probe"),
    [
        ("Range", "PERMISSION_DENIED", {"key": b"health"}, None, True),
        ("Range", "PERMISSION_DENIED", {"key": b"health", "range_end": b"z"}, "1", False),
        ("Range", "PERMISSION_DENIED", {"key": b"secret"}, "1", False),
        ("Range", "INVALID_AUTH_TOKEN", {"key": b"health"}, "1", False),
        ("Follow", "PERMISSION_DENIED", {}, "1", True),
        ("Follow", "PERMISSION_DENIED", {}, None, False),
        ("AuthDisable", "PERMISSION_DENIED", {}, "1", False),
    ],
)
def test_a_client_cannot_pass_other_calls_off_as_probes(method, reason, fields, header, is_probe):
    """Denied probes are not logged, so only two harmless calls count as probes.

    They are etcdctl's health check, which reads the single key "health", and a Follow call with the SDK's probe header.
    `fields` are those of the request, and `header` is the value of that header.
    """
    request = RangeRequest(**fields).SerializeToString()
    assert is_denied_probe(method, reason, request, Mock(header=lambda _: header)) == is_probe
