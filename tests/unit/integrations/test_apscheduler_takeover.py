"""How much of a run's lateness a takeover excuses. The TTL is 10 s, so a takeover lasts for at most 15 s."""

from datetime import UTC, datetime, timedelta

import pytest

from raftkv.integrations.apscheduler.takeover import Takeover


def at(seconds):
    return datetime(2026, 1, 1, tzinfo=UTC) + timedelta(seconds=seconds)


@pytest.mark.parametrize(
    ("standing_by_since", "scheduled", "excused_s"),
    [
        pytest.param(0, 992, 8, id="due during the takeover"),
        pytest.param(0, 1001, 0, id="due after the takeover"),
        pytest.param(0, 100, 15, id="due early in a long outage"),
        pytest.param(997, 992, 3, id="due before any scheduler was started"),
    ],
)
def test_only_the_wait_of_a_standby_for_one_takeover_is_excused(standing_by_since, scheduled, excused_s):
    """The process becomes active at 1000 s. Like the dispatcher, the test notes each state repeatedly."""
    takeover = Takeover(ttl_s=10)
    takeover.note_standing_by(at(standing_by_since))
    takeover.note_standing_by(at(999))
    takeover.note_active(at(1000))
    takeover.note_caught_up(at(1000))
    takeover.note_active(at(1002))
    assert takeover.excused_s(at(scheduled), at(1002)) == excused_s


def test_the_time_in_which_the_scheduler_was_paused_counts():
    takeover = Takeover(ttl_s=10)
    takeover.note_standing_by(at(0))
    takeover.note_resigned()
    takeover.note_standing_by(at(9))
    takeover.note_active(at(10))
    assert takeover.excused_s(at(2), at(10)) == 1


@pytest.mark.parametrize(("scheduled", "claimed", "excused_s"), [(5, 14, 9), (12, 14, 2), (5, 100, 20)])
def test_the_time_to_start_the_runs_that_have_piled_up_is_excused_within_limits(scheduled, claimed, excused_s):
    """The process becomes active at 10 s, and still has due runs left when it claims this one."""
    takeover = Takeover(ttl_s=10)
    takeover.note_standing_by(at(0))
    takeover.note_active(at(10))
    assert takeover.excused_s(at(scheduled), at(claimed)) == excused_s


@pytest.mark.parametrize(("claim_s", "excused_s"), [(3, 3), (0.1, 0)])
def test_a_claim_that_waits_for_the_cluster_is_excused(claim_s, excused_s):
    takeover = Takeover(ttl_s=10)
    takeover.note_request(at(5), at(5 + claim_s))
    assert takeover.excused_s(at(0), at(5 + claim_s)) == excused_s
