"""The rules that time a client's probes, dials and questions. They do no I/O, and get the time as an argument.

Whatever one client does when responses are late, all the others do at the same moment. So a rule either keeps a slow
node from being taken for a dead one, or spreads what many clients send. `tests/unit/client/test_timing.py` shows what
callers lose without each.
"""

from __future__ import annotations

import math
from typing import Final

from raftkv.common.backoff import Backoff
from raftkv.common.randomness import RANDOM

ADAPTIVE_TIMEOUT_MIN_S: Final = 0.075  # a third of the time in which a cluster replaces a silent leader
ADAPTIVE_TIMEOUT_MAX_S: Final = 2.0  # also how long a connection with open streams may be silent
SETTLED_S: Final = 10.0  # after this long, a connection's earlier trouble is forgotten
QUESTION_TIMEOUT_S: Final = 10.0  # for a call that no caller waits for

PROBE_MIN_S: Final = 0.1  # the least time for a probe while a response is late
SILENCE_S: Final = 0.5  # the time for any other probe, after which the streams move
LOGIN_SILENCE_S: Final = 2.0  # the same during a login, since hashing many passwords can silence a node
BUSY_PROBE_S: Final = 0.1  # a probe that takes longer shows that an etcd may be hashing passwords
SILENT_WAITS_PER_FAILURE: Final = 5  # so that a frozen node opens its breaker, but a short pause does not
PROBE_MARGIN_HALF_LIFE_S: Final = 5.0
DRAIN_SPREAD_S: Final = 4.0  # a stopping node still serves, so its clients leave one after another
DRAINING_HEALTH_PAUSE_S: Final = 5.0  # such a node ends each new health stream at once

SPARE_BACKOFF: Final = Backoff(2.0, 5.0, jitter=0.75)  # hundreds of handshakes would disturb a node that is starting
TLS_FACTOR: Final = 3  # a handshake with TLS costs both sides several times as much
REDIAL_BACKOFF: Final = Backoff(0.3, 4.0, jitter=0.5)  # before a connection in trouble gets a rival
UNHURRIED_FACTOR: Final = 10  # that pause is so much longer while calls have another node to go to
HEAD_START_STEPS: Final = 25  # the first handshake's time is slept in steps, whose lag shows how busy the machine is

STATUS_BACKOFF: Final = Backoff(0.05, 2.0, factor=3, jitter=0.5)  # while a node's status is inconclusive
MEMBERS_BACKOFF: Final = Backoff(1.0, 30.0, factor=3, jitter=0.5)  # between two member lists, since the last event
MEMBERS_SPREAD_S: Final = 8.0  # the lists of many clients after one event are spread over this time, unless urgent
FAILOVER_PAUSE_S: Final = 0.4  # even an urgent list waits this long, so as not to compete with the failover
HOLD_WRITES_S: Final = 3.0  # writes wait at most this long for an etcd election, which takes 1 to 2 s
HANDOVER_S: Final = 0.1  # they wait at least this long for a handover, during which etcd drops forwarded writes


class AdaptiveTimeout:
    """How long a response may take before it is late: twice as long as the slowest recent ones."""

    def __init__(self) -> None:
        self.seconds = ADAPTIVE_TIMEOUT_MIN_S
        self._term = 0
        self._learned_at = 0.0

    def on_term(self, term: int) -> None:
        """Forget the delays of an earlier term, and of the failover that ended it."""
        if term != self._term:
            self._term = term
            self.seconds = ADAPTIVE_TIMEOUT_MIN_S

    def learn(self, took_s: float, now: float) -> None:
        """Grow in steps, so that one outage teaches little. Shrink by the second, or quick reads hide slow writes."""
        if 2 * took_s > self.seconds or now > self._learned_at + 1:
            wanted_s = max(2 * took_s, 0.9 * self.seconds, ADAPTIVE_TIMEOUT_MIN_S)
            self.seconds = min(wanted_s, 3 * self.seconds, ADAPTIVE_TIMEOUT_MAX_S)
            self._learned_at = now


class ProbeMargin:
    """The extra time for the probes of an overloaded node: twice the time of the slowest recent ones."""

    def __init__(self) -> None:
        self._seconds = self._learned_at = 0.0
        self._slow_at = -math.inf

    def seconds(self, now: float) -> float:
        """Return the margin, which fades."""
        return self._seconds * float(0.5 ** (abs(now - self._learned_at) / PROBE_MARGIN_HALF_LIFE_S))

    def learn(self, took_s: float, round_trip_s: float, now: float) -> None:
        """Learn from a probe. After a freeze, `round_trip_s` is its length, and the next probe replaces the margin."""
        kept_s = before_s if (before_s := self.seconds(now)) > 2 * round_trip_s else 0.0
        self._seconds = min(max(2 * took_s, kept_s), ADAPTIVE_TIMEOUT_MAX_S)
        self._learned_at = now
        if took_s > BUSY_PROBE_S:
            self._slow_at = now

    def has_lost_login(self, waited_s: float, now: float) -> bool:
        """Return whether an etcd has answered all probes at once while a login waited, and so is not hashing.

        If it is cut off, or has forwarded the login to a leader that has died, it would say so only after 7 s.
        """
        return LOGIN_SILENCE_S < waited_s < now - self._slow_at


def spare_pause_s(failures: int, *, uses_tls: bool) -> float:
    """Return the pause before a lost node is dialed, while another one serves."""
    return SPARE_BACKOFF.pause_s(failures) * (TLS_FACTOR if uses_tls else 1)


def head_start_extension_s(lag_s: float) -> float:
    """Return how much longer the first handshake may take on a machine whose timers were late by `lag_s` in all."""
    return min(3 * lag_s, SPARE_BACKOFF.first_s)


def stagger_s(handshake_s: float) -> float:
    """Return the pause between a new client's first TLS handshake and the others. A slow one suggests a crowd."""
    return min(handshake_s, SPARE_BACKOFF.max_s) * RANDOM.uniform(1, 6)


def status_pause_s(retries: int, *, is_raftkv: bool) -> float:
    """Return the pause before a node is asked again. raftkv also reports its recovery through its health."""
    return STATUS_BACKOFF.pause_s(retries + 1 if is_raftkv else retries - 1)
