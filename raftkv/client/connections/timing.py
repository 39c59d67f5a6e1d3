"""The timeouts and pauses for a client's probes, dials and status requests.

These rules do no I/O, and get the time as an argument.

When responses are late, all clients react in the same way at the same moment. So each rule either keeps a slow node
from being taken for a dead one, or spreads the requests of many clients over time. `tests/unit/client/test_timing.py`
shows what goes wrong without each rule.
"""

from __future__ import annotations

import math
from typing import Final

from raftkv.common.backoff import Backoff
from raftkv.common.randomness import RANDOM

# The shortest time after which a response counts as late. It is a third of the time that a cluster needs to replace an
# unresponsive leader.
ADAPTIVE_TIMEOUT_MIN_S: Final = 0.075
# The upper limit of `AdaptiveTimeout`. It is also the longest time for which a connection with open streams may be
# silent before it is probed.
ADAPTIVE_TIMEOUT_MAX_S: Final = 2.0
# The time for which the client remembers trouble with a connection. Once a connection has lasted this long, earlier
# redials no longer delay the next redial. It is also the interval between dials of a secondary connection (`bypass`)
# that keeps failing, and the time for which new session streams may avoid an unresponsive node.
SETTLED_S: Final = 10.0
# The timeout of a background request that no caller waits for, such as a status request.
QUESTION_TIMEOUT_S: Final = 10.0

# A new client waits this long, plus `AGREEMENT_ROUND_TRIPS`, for endpoints that may belong to another cluster.
AGREEMENT_S: Final = 0.25
# The round trips of a handshake with TLS and of the status requests.
AGREEMENT_ROUND_TRIPS: Final = 5
# The same wait, for the very first answer, for an endpoint's next dial, or for the election of another cluster.
AGREEMENT_LONG_S: Final = 1.0
# The client counts that wait in steps of this length, so that a stall of its own process uses up only one step.
AGREEMENT_STEP_S: Final = 0.025
# While calls wait for the endpoints' answers, the pause between status requests stops growing after this many retries.
AGREEMENT_RETRIES_MAX: Final = 3

# The minimum timeout of a probe that is sent because a response is late.
PROBE_MIN_S: Final = 0.1
# The normal timeout of a probe. If a node stays silent for this long, its streams move to another node.
SILENCE_S: Final = 0.5
# During a login, a node may be silent for this long before its streams move, because hashing many passwords can keep it
# from responding.
LOGIN_SILENCE_S: Final = 2.0
# If a probe of an etcd node takes longer than this, the node may be busy hashing passwords.
BUSY_PROBE_S: Final = 0.1
# While a probe stays unanswered, only one in this many timeouts counts as a failure. A frozen node then opens its
# circuit breaker, but a short pause does not.
SILENT_WAITS_PER_FAILURE: Final = 5
PROBE_MARGIN_HALF_LIFE_S: Final = 5.0
# When a node announces that it is stopping, each client leaves it at a random moment within this time. The node still
# serves meanwhile, so its clients need not all move at once.
DRAIN_SPREAD_S: Final = 4.0
# The pause before the health stream to a stopping etcd node is reopened, if another node is healthy. A stopping node
# ends each new health stream at once.
DRAINING_HEALTH_PAUSE_S: Final = 5.0

# The pauses between dials of a disconnected node while another node is healthy. They are long, because hundreds of
# handshakes would disturb a node that is starting.
SPARE_BACKOFF: Final = Backoff(2.0, 5.0, jitter=0.75)
# With TLS, the pauses of `SPARE_BACKOFF` are this many times longer, because a handshake costs both sides several times
# as much.
TLS_FACTOR: Final = 3
# The pauses before the client dials a new connection to replace one that is silent, or whose node does not serve.
REDIAL_BACKOFF: Final = Backoff(0.3, 4.0, jitter=0.5)
# While calls can use another healthy node, a redial waits for an extra time of this many `REDIAL_BACKOFF` pauses.
UNHURRIED_FACTOR: Final = 10
# The client sleeps in this many steps while it waits for its first TLS handshake. The total delay of those timers shows
# how busy the machine is.
HEAD_START_STEPS: Final = 25

# The pauses between status requests to a node while its status is inconclusive, for example without a leader.
STATUS_BACKOFF: Final = Backoff(0.05, 2.0, factor=3, jitter=0.5)
# The pauses between two reads of the member list. They grow for as long as no event suggests a membership change.
MEMBERS_BACKOFF: Final = Backoff(1.0, 30.0, factor=3, jitter=0.5)
# Unless it is urgent, each client delays its read of the member list by a random part of this time, so that the clients
# do not all read it at once after an event.
MEMBERS_SPREAD_S: Final = 8.0
# After an event such as a lost connection, even an urgent read of the member list waits about this long, so that it
# does not compete with the failover.
FAILOVER_PAUSE_S: Final = 0.4
# Writes wait at most this long for an etcd election, which takes 1 to 2 s.
HOLD_WRITES_S: Final = 3.0
# Writes that the client holds back wait at least this long before they go to an etcd follower, because etcd drops
# forwarded writes while it transfers its leadership.
HANDOVER_S: Final = 0.1


class AdaptiveTimeout:
    """The time after which a response counts as late: about twice the time of the slowest recent responses."""

    def __init__(self) -> None:
        self.seconds = ADAPTIVE_TIMEOUT_MIN_S
        self._term = 0
        self._learned_at = 0.0

    def on_term(self, term: int) -> None:
        """Reset the timeout in a new Raft term, to forget the delays of the old term and of the failover."""
        if term != self._term:
            self._term = term
            self.seconds = ADAPTIVE_TIMEOUT_MIN_S

    def learn(self, took_s: float, now: float) -> None:
        """Adapt the timeout to a response that took `took_s`.

        The timeout at most triples in one step, so that a single outage changes it little. It shrinks at most once per
        second, because otherwise many quick reads would make it too short for the slower writes.
        """
        if 2 * took_s > self.seconds or now > self._learned_at + 1:
            wanted_s = max(2 * took_s, 0.9 * self.seconds, ADAPTIVE_TIMEOUT_MIN_S)
            self.seconds = min(wanted_s, 3 * self.seconds, ADAPTIVE_TIMEOUT_MAX_S)
            self._learned_at = now


class ProbeMargin:
    """Extra time for the probe timeout of an overloaded node: twice the time of its slowest recent probes."""

    def __init__(self) -> None:
        self._seconds = self._learned_at = 0.0
        self._slow_at = -math.inf

    def seconds(self, now: float) -> float:
        """Return the current margin, which halves every `PROBE_MARGIN_HALF_LIFE_S`."""
        return self._seconds * float(0.5 ** (abs(now - self._learned_at) / PROBE_MARGIN_HALF_LIFE_S))

    def learn(self, took_s: float, round_trip_s: float, now: float) -> None:
        """Adapt the margin to a probe that took `took_s`.

        A single freeze of the node must not leave a large margin. So the old margin is kept only if it exceeds twice
        `round_trip_s`. After a freeze, `round_trip_s` is the duration of the probe that the freeze has delayed, so the
        next probe discards the margin that the freeze has caused.
        """
        kept_s = before_s if (before_s := self.seconds(now)) > 2 * round_trip_s else 0.0
        self._seconds = min(max(2 * took_s, kept_s), ADAPTIVE_TIMEOUT_MAX_S)
        self._learned_at = now
        if took_s > BUSY_PROBE_S:
            self._slow_at = now

    def has_lost_login(self, waited_s: float, now: float) -> bool:
        """Return whether an etcd node seems to have lost a login that has been waiting for `waited_s`.

        That is so if the node has responded quickly to all probes during a long wait, and therefore is not busy hashing
        passwords. The node may be cut off, or may have forwarded the login to a leader that has died. The client checks
        for this itself, because the node would report the failure only after 7 s.
        """
        return LOGIN_SILENCE_S < waited_s < now - self._slow_at


def spare_pause_s(failures: int, *, uses_tls: bool) -> float:
    """Return the pause before a disconnected node is dialed again, for use while another node is healthy."""
    return SPARE_BACKOFF.pause_s(failures) * (TLS_FACTOR if uses_tls else 1)


def head_start_extension_s(lag_s: float) -> float:
    """Return the extra time for a client's first TLS handshake, before the other endpoints are dialed.

    `lag_s` is the total delay of the client's recent timers, which shows how busy the machine is.
    """
    return min(3 * lag_s, SPARE_BACKOFF.first_s)


def stagger_s(handshake_s: float) -> float:
    """Return the pause between a new client's first TLS handshake and its handshakes with the other nodes.

    The pause grows with `handshake_s`, because a slow handshake suggests that many clients are connecting at once.
    """
    return min(handshake_s, SPARE_BACKOFF.max_s) * RANDOM.uniform(1, 6)


def agreement_wait_s(round_trip_s: float, *, is_long: bool) -> float:
    """Return how long a client waits for missing answers before it chooses its cluster without them."""
    return (AGREEMENT_LONG_S if is_long else AGREEMENT_S) + AGREEMENT_ROUND_TRIPS * round_trip_s


def status_pause_s(retries: int, *, is_raftkv: bool) -> float:
    """Return the pause before a node is asked for its status again.

    The pause is longer for raftkv, whose nodes also report their recovery on the health stream.
    """
    return STATUS_BACKOFF.pause_s(retries + 1 if is_raftkv else retries - 1)
