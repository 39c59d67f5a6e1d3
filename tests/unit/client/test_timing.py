"""Each timing rule of the SDK earns its place: callers lose little with it, and much without it."""

from __future__ import annotations

import pytest

from raftkv.client.connections import timing
from raftkv.client.connections.members import MemberTracker
from raftkv.common.backoff import Backoff
from tests.unit.client import timing_scenarios as scenarios


def nothing(*_, **__):
    return 0


def never_shrink(timeout, took_s, now):
    timeout.seconds = max(timeout.seconds, min(2 * took_s, 3 * timeout.seconds, timing.ADAPTIVE_TIMEOUT_MAX_S))


def grow_at_once(timeout, took_s, now):
    timeout.seconds = max(timeout.seconds, min(2 * took_s, timing.ADAPTIVE_TIMEOUT_MAX_S))


def keep_the_whole_margin(margin, took_s, round_trip_s, now):
    margin._seconds, margin._learned_at = min(max(2 * took_s, margin.seconds(now)), timing.ADAPTIVE_TIMEOUT_MAX_S), now


def pause_as_for_etcd(retries, *, is_raftkv):
    return timing.STATUS_BACKOFF.pause_s(retries - 1)


def urgent_if_unhealthy(members):
    return members._pool.view.lacks_spare()


# The scenario, a limit between its results with and without the rule, and the patch that removes the rule
RULES = [
    (scenarios.backlog_beside_slow_replication, 2, (timing.AdaptiveTimeout, "learn", nothing)),
    (scenarios.failure_after_a_slow_term, 0.5, (timing.AdaptiveTimeout, "on_term", nothing)),
    (scenarios.failure_long_after_a_slow_spell, 0.5, (timing.AdaptiveTimeout, "learn", never_shrink)),
    (scenarios.failure_after_one_slow_put, 1, (timing.AdaptiveTimeout, "learn", grow_at_once)),
    (scenarios.repeated_lists_on_overloaded_nodes, 25, (timing.ProbeMargin, "learn", nothing)),
    (scenarios.failure_after_one_freeze, 1, (timing.ProbeMargin, "learn", keep_the_whole_margin)),
    (scenarios.failure_long_after_an_overload, 0.5, (timing, "PROBE_MARGIN_HALF_LIFE_S", 1e9)),
    (scenarios.breakers_opened_by_a_pause, 0, (timing, "SILENT_WAITS_PER_FAILURE", 1)),
    (scenarios.freezes_that_open_no_breaker, 0, (timing, "SILENT_WAITS_PER_FAILURE", 1000)),
    (scenarios.repeated_logins_at_a_busy_node, 0, (timing, "LOGIN_SILENCE_S", timing.SILENCE_S)),
    (scenarios.backlog_of_a_stopping_node, 4, (timing, "DRAINING_HEALTH_PAUSE_S", timing.SILENCE_S)),
    (scenarios.backlog_beside_a_stopping_node, 2.8, (timing, "DRAIN_SPREAD_S", 0)),
    (scenarios.backlog_of_a_returning_node, 0.8, (timing, "SPARE_BACKOFF", Backoff(0.01, 0.01))),
    (scenarios.backlog_of_a_returning_node_with_tls, 2.2, (timing, "TLS_FACTOR", 1)),
    (scenarios.backlog_after_a_pause_of_the_leader, 0, (timing, "UNHURRIED_FACTOR", 0)),
    (scenarios.backlog_after_a_pause_of_the_only_node, 0, (timing, "REDIAL_BACKOFF", Backoff(0, 0))),
    (scenarios.put_after_many_forgotten_connections, 1.5, (timing, "SETTLED_S", 1e9)),
    (scenarios.handshakes_of_a_new_client, 1, (timing, "stagger_s", nothing)),
    (scenarios.handshakes_of_a_new_client_on_a_busy_machine, 1, (timing, "head_start_extension_s", nothing)),
    (scenarios.member_lists_after_a_change_of_leader, 5, (timing, "MEMBERS_SPREAD_S", 0)),
    (scenarios.urgent_member_lists_during_a_change_of_leader, 0, (timing, "FAILOVER_PAUSE_S", 0)),
    (scenarios.member_lists_during_a_slow_election, 5, (MemberTracker, "_is_urgent", urgent_if_unhealthy)),
    (scenarios.put_after_the_removal_of_all_endpoints, 1.5, (MemberTracker, "unused_addresses", nothing)),
    (scenarios.backlog_without_a_quorum, 1.2, (timing, "status_pause_s", pause_as_for_etcd)),
]
each_rule = pytest.mark.parametrize(("scenario", "limit", "removal"), RULES, ids=[each[0].__name__ for each in RULES])


@pytest.mark.slow
@each_rule
async def test_with_the_rule(virtual, monkeypatch, scenario, limit, removal):
    assert await scenario(virtual, monkeypatch) <= limit


@pytest.mark.full
@each_rule
async def test_without_the_rule(virtual, monkeypatch, scenario, limit, removal):
    monkeypatch.setattr(*removal)
    assert await scenario(virtual, monkeypatch) > limit


@pytest.mark.parametrize(
    ("waited_s", "probe_s", "is_lost"), [(2.4, 0.002, True), (2.4, 0.5, False), (1.2, 0.002, False)]
)
def test_etcd_has_lost_a_login_only_if_it_was_never_busy_meanwhile(waited_s, probe_s, is_lost):
    margin = timing.ProbeMargin()
    for took_s, now in ((1, 50), (probe_s, 99), (0.002, 100)):
        margin.learn(took_s, 0.001, now)
    assert margin.has_lost_login(waited_s, 100) == is_lost
