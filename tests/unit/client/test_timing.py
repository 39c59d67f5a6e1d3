"""Each timing rule of the SDK earns its place: callers lose little with it, and much without it.

A scenario runs real nodes and clients in virtual time, and returns a cost. Each row of `RULES` has a scenario, a limit
for its cost, and a patch that removes one rule. The cost must be within the limit with the rule, and above it without.

A scenario called `backlog_...` gives each call or handshake of a fleet of clients a fixed price in processor time, and
returns the longest queue at a node, in seconds. One called `failure_...` cuts the client's path to the leader after the
named event, and returns the seconds that the next put takes. One called `put_...` also returns seconds, and the others
count what they name.

The *adaptive timeout* is the time after which a response counts as late, so that the client probes the node. The *probe
margin* is extra time for those probes at an overloaded node.
"""

from __future__ import annotations

import pytest

from raftkv.client.connections import timing
from raftkv.client.connections.members import MemberTracker
from raftkv.common.backoff import Backoff
from tests.unit.client import timing_scenarios as scenarios


def nothing(*_, **__):
    return 0


def never_shrink(timeout, took_s, now):
    """Replace `AdaptiveTimeout.learn` with a rule by which the timeout only grows."""
    timeout.seconds = max(timeout.seconds, min(2 * took_s, 3 * timeout.seconds, timing.ADAPTIVE_TIMEOUT_MAX_S))


def grow_at_once(timeout, took_s, now):
    """Replace `AdaptiveTimeout.learn` with a rule that does not limit the growth in one step to a factor of three."""
    timeout.seconds = max(timeout.seconds, min(2 * took_s, timing.ADAPTIVE_TIMEOUT_MAX_S))


def keep_the_whole_margin(margin, took_s, round_trip_s, now):
    """Replace `ProbeMargin.learn` with a rule that keeps the margin from a single freeze."""
    margin._seconds = min(max(2 * took_s, margin.seconds(now)), timing.ADAPTIVE_TIMEOUT_MAX_S)
    margin._learned_at = now


def pause_as_for_etcd(retries, *, is_raftkv):
    """Ask a raftkv node for its status as often as an etcd node, which does not report its recovery by itself."""
    return timing.STATUS_BACKOFF.pause_s(retries - 1)


def urgent_if_unhealthy(members):
    """Read the member list urgently whenever fewer than two nodes are healthy, even during an ordinary election."""
    return members._pool.view.lacks_spare()


RULES = [
    # The timeout adapts to slow responses, so that a slow cluster is not flooded with probes.
    (scenarios.backlog_beside_slow_replication, 2, (timing.AdaptiveTimeout, "learn", nothing)),
    # The timeout starts afresh in a new term.
    (scenarios.failure_after_a_slow_term, 0.5, (timing.AdaptiveTimeout, "on_term", nothing)),
    # The timeout shrinks when responses are quick again.
    (scenarios.failure_long_after_a_slow_spell, 0.5, (timing.AdaptiveTimeout, "learn", never_shrink)),
    # One slow response raises the timeout only a little.
    (scenarios.failure_after_one_slow_put, 1, (timing.AdaptiveTimeout, "learn", grow_at_once)),
    # Slow probes raise the margin, so that reads do not hop between overloaded nodes.
    (scenarios.repeated_lists_on_overloaded_nodes, 25, (timing.ProbeMargin, "learn", nothing)),
    # A single freeze leaves no margin.
    (scenarios.failure_after_one_freeze, 1, (timing.ProbeMargin, "learn", keep_the_whole_margin)),
    # The margin decays with time.
    (scenarios.failure_long_after_an_overload, 0.5, (timing, "PROBE_MARGIN_HALF_LIFE_S", 1e9)),
    # Only one in five timeouts of a probe counts as a failure, so a pause of 4 s opens no circuit breaker.
    (scenarios.breakers_opened_by_a_pause, 0, (timing, "SILENT_WAITS_PER_FAILURE", 1)),
    # But a freeze of 13 s does open it.
    (scenarios.freezes_that_open_no_breaker, 0, (timing, "SILENT_WAITS_PER_FAILURE", 1000)),
    # A node may be silent for longer during a login, because it is hashing passwords.
    (scenarios.repeated_logins_at_a_busy_node, 0, (timing, "LOGIN_SILENCE_S", timing.SILENCE_S)),
    # Clients pause before they reopen their health streams to a stopping node.
    (scenarios.backlog_of_a_stopping_node, 4, (timing, "DRAINING_HEALTH_PAUSE_S", timing.SILENCE_S)),
    # Clients leave a stopping node at random times, so that they do not all reach the others at once.
    (scenarios.backlog_beside_a_stopping_node, 2.8, (timing, "DRAIN_SPREAD_S", 0)),
    # Clients redial a node that they do not need only after long, random pauses.
    (scenarios.backlog_of_a_returning_node, 0.8, (timing, "SPARE_BACKOFF", Backoff(0.01, 0.01))),
    # With TLS, whose handshakes cost more, those pauses are longer.
    (scenarios.backlog_of_a_returning_node_with_tls, 2.2, (timing, "TLS_FACTOR", 1)),
    # A silent connection is not replaced in a hurry while another node is healthy.
    (scenarios.backlog_after_a_pause_of_the_leader, 0, (timing, "UNHURRIED_FACTOR", 0)),
    # Even a connection to the only node is replaced only after a pause.
    (scenarios.backlog_after_a_pause_of_the_only_node, 0, (timing, "REDIAL_BACKOFF", Backoff(0, 0))),
    # Earlier redials stop delaying the next one once a connection has lasted for a while.
    (scenarios.put_after_many_forgotten_connections, 1.5, (timing, "SETTLED_S", 1e9)),
    # A new TLS client delays its handshakes with further nodes until after the first.
    (scenarios.handshakes_of_a_new_client, 1, (timing, "stagger_s", nothing)),
    # On a busy machine, the first handshake gets more time.
    (scenarios.handshakes_of_a_new_client_on_a_busy_machine, 1, (timing, "head_start_extension_s", nothing)),
    # After an event, clients read the member list at random times.
    (scenarios.member_lists_after_a_change_of_leader, 5, (timing, "MEMBERS_SPREAD_S", 0)),
    # Even an urgent read of the member list waits for the failover to finish.
    (scenarios.urgent_member_lists_during_a_change_of_leader, 0, (timing, "FAILOVER_PAUSE_S", 0)),
    # An election alone does not make that read urgent.
    (scenarios.member_lists_during_a_slow_election, 5, (MemberTracker, "_is_urgent", urgent_if_unhealthy)),
    # A client whose endpoints were all removed falls back on the other members that it knows.
    (scenarios.put_after_the_removal_of_all_endpoints, 1.5, (MemberTracker, "unused_addresses", nothing)),
    # Without a quorum, clients seldom ask a raftkv node for its status.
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
    """A login counts as lost if it has waited for over 2 s, and no probe in that time has taken over 0.1 s.

    The time is now 100. The slow probe at time 50 was before the login, and the probe that took `probe_s` was during
    it.
    """
    margin = timing.ProbeMargin()
    for took_s, now in ((1, 50), (probe_s, 99), (0.002, 100)):
        margin.learn(took_s, 0.001, now)
    assert margin.has_lost_login(waited_s, 100) == is_lost
