"""`Lessor`, the leader's timers for leases and sessions: nothing expires early or much too late, at a bounded cost.

The lessor is real. The fixture `bench` fakes its clock and the replicated state. The numbers follow from these rules:

A lease expires after its TTL plus a *grace* of 0.5 s or 2% of the TTL, whichever is longer. A session's grace is 30 s.
Nothing expires in the first 0.5 s of a leadership, or for 0.5 s after a pause of more than 0.5 s between two polls.
Expiries and checkpoints are each limited to 1,000 a second, in bursts of at most 200.

A new leader gives each lease its full TTL, unless the lease has a *checkpoint*: a log entry that records the time left.
The leader writes one after half a TTL without a renewal, and rewrites it after half of the remaining time, but not
within 5 s (or a quarter of a short TTL). If the previous term lasted less than half the TTL, the new leader *hurries*:
it writes a checkpoint at once, and rewrites an inherited one at intervals that start at 0.2 s.

A *timer* is a lease that was granted as never renewed. Its first checkpoint is written at once, and the next ones after
each 1% of its TTL, but at least 5 s apart. Rewrites may come a quarter of that interval early, to share an entry.

`LeaseTimeLeft` is (lease, remaining ms, TTL in ms). `LeaseRecord` is (TTL in ms, ms left in the checkpoint or 0).
"""

from __future__ import annotations

import random
import sys
from collections.abc import Callable
from types import FrameType

import pytest

from raftkv.replica.leases import lessor as module
from raftkv.replica.leases.lessor import DueProposals, LeaseTimeLeft, Lessor
from raftkv.state.records.leases import LeaseChange, LeaseRecord
from raftkv.state.records.sessions import SessionChange

GONE = LeaseTimeLeft(1, 0, 0)
"""The answer about lease 1 if it does not exist."""


class Bench:
    """A real lessor with a fake clock, and with dictionaries in place of the state machine's leases and sessions."""

    def __init__(self) -> None:
        self.now = 5_000.0
        self.leases: dict[int, LeaseRecord] = {}
        # The TTL of each session in milliseconds, and the number of keys that are attached to each lease.
        self.sessions: dict[int, int] = {}
        self.keys: dict[int, int] = {}
        self.lessor = Lessor(lambda: self.now)
        # The term before the test's first one has lasted long, so the first leader does not hurry.
        self.now += 2_000.0

    def lead(self, term: int = 1) -> None:
        """Apply the first entry of `term` as its leader."""
        self.lessor.note_applied(term, [], self.leases)
        self.lessor.promote(term, self.leases, self.sessions)

    def follow(self, term: int) -> None:
        """Apply the first entry of `term` as a follower."""
        self.lessor.note_applied(term, [], self.leases)
        self.lessor.demote()

    def grant(self, lease: int, ttl_s: float, *, never_renewed: bool = False) -> None:
        self.leases[lease] = LeaseRecord(int(ttl_s * 1000), 0)
        events = [(LeaseChange.GRANTED_NEVER_RENEWED if never_renewed else LeaseChange.GRANTED, lease)]
        if never_renewed:
            self.lessor.note_applied(self.lessor._applied_term, events, self.leases)
        self.lessor.update_timers(events, [])

    def remove(self, lease: int) -> None:
        del self.leases[lease]
        self.lessor.update_timers([(LeaseChange.EXPIRED, lease)], [])

    def work(self) -> DueProposals:
        """Poll the lessor once, and return what it wants to propose. Nothing is applied."""
        return self.lessor.take_due(lambda lease: self.keys.get(lease, 0))

    def pass_time(self, seconds: float, step_s: float = 0.1) -> DueProposals:
        """Poll the lessor every `step_s` seconds, apply its proposals at once, and return all of them."""
        total = DueProposals()
        end = self.now + seconds
        while self.now < end - 1e-9:
            self.now = min(end, self.now + step_s)
            work = self.work()
            total.expired_leases += work.expired_leases
            total.checkpoints += work.checkpoints
            total.expired_sessions += work.expired_sessions
            for lease in work.expired_leases:
                self.remove(lease)
            for lease, left_ms in work.checkpoints:
                self.leases[lease] = LeaseRecord(self.leases[lease].ttl_ms, left_ms)
                self.lessor.note_applied(self.lessor.term, [(LeaseChange.CHECKPOINTED, lease)], self.leases)
            for session in work.expired_sessions:
                del self.sessions[session]
                self.lessor.update_timers([], [(SessionChange.EXPIRED, session)])
        return total


@pytest.fixture
def bench() -> Bench:
    return Bench()


def test_a_lease_lives_its_time_and_the_grace_and_not_much_longer(bench: Bench) -> None:
    bench.lead()
    bench.work()
    bench.grant(1, 5)
    assert bench.pass_time(5.4).expired_leases == []
    # During the grace of 0.5 s the lease has no time left, but it still exists.
    assert bench.lessor.time_left(1) == LeaseTimeLeft(1, 0, 5000)
    assert bench.pass_time(0.4).expired_leases == [1]


def test_renewing_gives_the_whole_time_again(bench: Bench) -> None:
    bench.lead()
    bench.grant(1, 5)
    for _ in range(10):
        assert bench.pass_time(4).expired_leases == []
        assert bench.lessor.renew(1) == LeaseTimeLeft(1, 5000, 5000)
    assert bench.pass_time(5.4).expired_leases == []
    assert bench.pass_time(0.3).expired_leases == [1]
    assert bench.lessor.renew(1) == GONE


def test_looking_does_not_renew_and_shows_no_grace(bench: Bench) -> None:
    """`time_left` counts down from the TTL without the grace, and the lease still expires 5.5 s after its grant."""
    bench.lead()
    bench.grant(1, 5)
    assert bench.lessor.time_left(1) == LeaseTimeLeft(1, 5000, 5000)
    bench.pass_time(2)
    assert bench.lessor.time_left(1).remaining_ms == pytest.approx(3000, abs=2)
    assert bench.lessor.time_left(2) == LeaseTimeLeft(2, 0, 0)
    assert bench.pass_time(3.6).expired_leases == [1]


def test_once_proposed_it_counts_as_gone(bench: Bench) -> None:
    """Once its expiry is proposed, a lease cannot be renewed. A failed proposal is repeated after one second."""
    bench.lead()
    bench.work()
    bench.grant(1, 5)
    bench.now += 6
    # The jump of 6 s looks like a pause of the process, so this poll only starts the wait for unread keepalives.
    bench.work()
    bench.now += 0.6
    assert bench.work().expired_leases == [1]
    assert bench.lessor.renew(1) == GONE
    assert bench.lessor.time_left(1) == GONE
    assert bench.work().expired_leases == [], "the expiry is proposed only once"
    bench.lessor.expiry_failed([1], [])
    assert bench.lessor.renew(1) == GONE, "the first proposal may still be committed"
    assert bench.pass_time(0.9).expired_leases == []
    assert bench.pass_time(0.2).expired_leases == [1]


def test_one_past_its_deadline_is_renewed_while_it_is_not_proposed(bench: Bench) -> None:
    """The leader is paused for 60 s. A keepalive that has waited in a socket meanwhile still renews the lease."""
    bench.lead()
    bench.work()
    bench.grant(1, 5)
    bench.now += 60
    assert bench.work().expired_leases == []
    assert bench.lessor.renew(1) == LeaseTimeLeft(1, 5000, 5000)
    assert bench.pass_time(5.4).expired_leases == []
    assert bench.pass_time(0.2).expired_leases == [1]


def test_the_same_id_granted_anew_begins_anew(bench: Bench) -> None:
    bench.lead()
    bench.grant(1, 5)
    bench.pass_time(4)
    del bench.leases[1]
    bench.lessor.update_timers([(LeaseChange.REVOKED, 1)], [])
    assert bench.lessor.time_left(1) == GONE
    bench.grant(1, 8)
    assert bench.pass_time(8.4).expired_leases == []
    assert bench.pass_time(0.2).expired_leases == [1]
    # The events of a batch of entries arrive together, when the state already shows the outcome of the last one.
    bench.leases[2] = LeaseRecord(3000, 0)
    bench.lessor.update_timers([(LeaseChange.GRANTED, 2), (LeaseChange.REVOKED, 2), (LeaseChange.GRANTED, 2)], [])
    assert bench.lessor.time_left(2) == LeaseTimeLeft(2, 3000, 3000)
    bench.lessor.update_timers([(LeaseChange.GRANTED, 3), (LeaseChange.REVOKED, 3)], [])
    assert bench.lessor.time_left(3) == LeaseTimeLeft(3, 0, 0)


def test_a_new_leader_gives_everybody_the_whole_time_from_when_it_has_won(bench: Bench) -> None:
    bench.leases[1] = LeaseRecord(5000, 0)
    # The previous leader has left a checkpoint that gives lease 2 another 7 s.
    bench.leases[2] = LeaseRecord(20_000, 7_000)
    bench.lead(term=7)
    assert bench.lessor.term == 7
    assert bench.lessor.time_left(2).remaining_ms == 7000
    assert bench.pass_time(5.4).expired_leases == []
    assert bench.pass_time(0.2).expired_leases == [1]
    assert bench.pass_time(1.8).expired_leases == []
    assert bench.pass_time(0.2).expired_leases == [2]


def test_who_does_not_lead_knows_nothing(bench: Bench) -> None:
    """Before its promotion and after its demotion, a lessor renews nothing, proposes nothing and starts no timer."""
    bench.leases[1] = LeaseRecord(5000, 0)
    assert bench.lessor.renew(1) == GONE
    bench.lead()
    bench.lessor.demote()
    assert bench.lessor.term == 0
    assert bench.lessor.renew(1) == GONE
    bench.now += 1000
    assert bench.work() == DueProposals()
    bench.grant(2, 5)
    assert bench.lessor.time_left(2) == LeaseTimeLeft(2, 0, 0)


def test_leases_that_nobody_renews_are_checkpointed_and_a_row_of_leaders_ends_them(bench: Bench) -> None:
    """Each leader stays for 31 s, which is less than the TTL. The lease still ends within three TTLs, and not early."""
    bench.grant(1, 60)
    born = bench.now
    for term in range(1, 100):
        bench.lead(term)
        if bench.pass_time(31).expired_leases:
            break
    assert 1 not in bench.leases
    assert 60 <= bench.now - born <= 3 * 60


def test_what_is_checkpointed(bench: Bench) -> None:
    """For 30 s, only lease 3 is renewed. Lease 1 then has a checkpoint, lease 3 has none, and lease 2 has expired."""
    bench.lead()
    bench.grant(1, 60)
    bench.grant(2, 9)
    bench.grant(3, 60)
    for _ in range(12):
        bench.pass_time(2.5)
        bench.lessor.renew(3)
    assert bench.leases[1].remaining_ms == pytest.approx(30_000, abs=200)
    assert bench.leases[3].remaining_ms == 0
    assert bench.lessor.checkpoint_to_clear(1)
    assert not bench.lessor.checkpoint_to_clear(3)
    assert 2 not in bench.leases
    # The checkpoint is rewritten each time that half of the remainder has passed, but at least 5 s apart.
    checkpoints = bench.pass_time(29).checkpoints
    assert [left_ms // 1000 for lease, left_ms in checkpoints if lease == 1] == [14, 7, 2]


def test_a_renewal_must_undo_the_checkpoint_first(bench: Bench) -> None:
    """`checkpoint_to_clear` gives the number of a lease's checkpoint until exactly that checkpoint has been cleared."""
    bench.lead()
    bench.grant(1, 60)
    bench.pass_time(31)
    assert bench.lessor.renew(1) == LeaseTimeLeft(1, 60_000, 60_000)
    first = bench.lessor.checkpoint_to_clear(1)
    assert first
    # Before the first checkpoint is reported as cleared, the lease gets a second one, which must not count as cleared.
    bench.pass_time(31)
    bench.lessor.checkpoints_cleared({1: first})
    second = bench.lessor.checkpoint_to_clear(1)
    assert second
    assert second != first
    # The unknown lease 99 is ignored.
    bench.lessor.checkpoints_cleared({1: second, 99: 4})
    assert not bench.lessor.checkpoint_to_clear(1)
    # A new leader must also clear a checkpoint that it finds in the state.
    bench.leases[1] = LeaseRecord(60_000, 20_000)
    bench.lead(term=2)
    bench.lessor.renew(1)
    assert bench.lessor.checkpoint_to_clear(1)


def test_many_that_end_at_once_end_at_a_bounded_rate(bench: Bench) -> None:
    bench.lead()
    bench.work()
    for lease in range(1, 3_001):
        bench.grant(lease, 2)
    assert bench.pass_time(2.4).expired_leases == []
    counts = [len(bench.pass_time(0.1).expired_leases) for _ in range(40)]
    assert sum(counts) == 3_000
    assert max(counts) <= module.EXPIRIES_PER_SECOND * module.BURST_S
    # The first two seconds allow 2,000 expiries and one burst, so not all 3,000.
    assert sum(counts[:20]) <= 2_300


def test_leases_with_many_keys_end_one_by_one(bench: Bench) -> None:
    """A proposal is full once its leases hold 1,000 keys, so each poll expires only one of these leases."""
    bench.lead()
    bench.work()
    for lease in range(1, 11):
        bench.keys[lease] = 1_000
        bench.grant(lease, 2)
    bench.pass_time(2.4)
    counts = [len(bench.pass_time(0.1).expired_leases) for _ in range(20)]
    assert max(counts) == 1
    assert sum(counts) == 10


def test_checkpoints_keep_to_their_rate(bench: Bench) -> None:
    """5,000 checkpoints become due after 50 s. Two seconds and one burst allow 2,200, and the rest follow."""
    bench.lead()
    for lease in range(1, 5_001):
        bench.grant(lease, 100)
    assert bench.pass_time(49).checkpoints == []
    assert len(bench.pass_time(3).checkpoints) <= 2.2 * module.CHECKPOINTS_PER_SECOND
    assert len(bench.pass_time(5).checkpoints) >= 2_700


def test_a_checkpoint_runs_on_every_node_whoever_leads(bench: Bench) -> None:
    """The time of a checkpoint runs down while the node follows too, so 19 changes of leader do not
    extend the lease.
    """
    bench.leases[1] = LeaseRecord(60_000, 0)
    bench.lead()
    ((lease, left_ms),) = bench.pass_time(31).checkpoints
    assert (lease, left_ms) == (1, pytest.approx(29_950, abs=100))
    # These 18 rounds take 25.2 s of the 30 s that are left.
    for term in range(2, 20):
        bench.follow(term)
        assert bench.pass_time(1).expired_leases == []
        bench.lead(term)
        assert bench.pass_time(0.4).expired_leases == []
    bench.lead(20)
    assert bench.pass_time(7).expired_leases == [1]


def test_a_new_leader_checkpoints_at_once_what_the_one_before_had_no_time_for(bench: Bench) -> None:
    bench.leases[1] = LeaseRecord(60_000, 0)
    bench.lead(1)
    bench.pass_time(29)
    # Term 1 has lasted less than half the TTL, so the next leader hurries.
    bench.lead(2)
    assert [lease for lease, _ in bench.pass_time(0.5).checkpoints] == [1]
    bench.leases[2] = LeaseRecord(60_000, 0)
    bench.pass_time(40)
    # Term 2 has lasted more than half the TTL, so leases 2 and 3 get no checkpoint before their own half is over.
    bench.lead(3)
    bench.leases[3] = LeaseRecord(60_000, 0)
    bench.lessor.update_timers([(LeaseChange.GRANTED, 3)], [])
    assert [lease for lease, _ in bench.pass_time(25).checkpoints if lease != 1] == []


@pytest.mark.parametrize("leaderless_ttls", [0, 1])
@pytest.mark.parametrize(("ttl_s", "lead_s"), [(6, 1), (6, 2), (6, 2.9), (6, 4), (60, 2), (60, 14), (600, 100)])
def test_restarts_neither_keep_a_lease_alive_nor_end_it_early(
    bench: Bench, ttl_s: int, lead_s: float, leaderless_ttls: int
) -> None:
    """The leader restarts after every `lead_s` seconds, and is then down for `leaderless_ttls` times the TTL.

    Counting only the time with a leader, the lease lasts at least one TTL and less than three.
    """
    bench.lead(1)
    bench.grant(1, ttl_s)
    led_s = 0.0
    term = 1
    while not bench.pass_time(0.1).expired_leases:
        led_s += 0.1
        assert led_s < 3 * ttl_s
        if led_s >= term * lead_s:
            # The new process knows only the replicated state.
            bench.lessor = Lessor(lambda: bench.now)
            bench.follow(term)
            bench.lessor.note_leader(0)
            bench.now += leaderless_ttls * ttl_s
            term += 1
            bench.lead(term)
    assert led_s >= ttl_s


@pytest.mark.parametrize("elapsed", [0.003, 0.2, 0.45, 0.7, 0.95])
@pytest.mark.parametrize("restarts", [0, 1, 2])
def test_a_restart_delays_a_lease_that_is_never_renewed_by_at_most_a_hundredth(
    bench: Bench, elapsed: float, restarts: int
) -> None:
    """During the fraction `elapsed` of a timer's TTL, the leader restarts `restarts` times, or is just elected again.

    A restart loses the time since the last checkpoint, which is at most 1% of the TTL.
    """
    ttl_s = 1_000
    bench.lead(1)
    bench.grant(1, ttl_s, never_renewed=True)
    granted_at = bench.now
    for term in range(2, 3 + max(0, restarts - 1)):
        bench.pass_time(elapsed * ttl_s / max(1, restarts), step_s=0.4)
        if restarts:
            bench.lessor = Lessor(lambda: bench.now)
        bench.lead(term)
    # With its grace of 2%, the lease lasts for 1.02 TTLs.
    assert not bench.pass_time(granted_at + 1.019 * ttl_s - bench.now, step_s=0.4).expired_leases
    assert bench.pass_time(2 + restarts * 0.01 * ttl_s, step_s=0.4).expired_leases == [1]


def test_a_new_leader_records_a_lease_that_is_never_renewed_if_the_one_before_did_not(bench: Bench) -> None:
    """A leader of an older version writes no checkpoint for the timer 1. Its successor does, but not for lease 2."""
    bench.follow(1)
    bench.grant(1, 100, never_renewed=True)
    bench.grant(2, 100)
    bench.now += 60
    bench.lead(2)
    assert [lease for lease, _ in bench.pass_time(1).checkpoints] == [1]


def test_a_renewal_makes_a_lease_that_is_never_renewed_an_ordinary_one(bench: Bench) -> None:
    bench.lead()
    bench.grant(1, 1_000, never_renewed=True)
    # A timer gets a checkpoint at once, and then one every 10 s.
    assert len(bench.pass_time(95, step_s=0.4).checkpoints) == 10
    bench.lessor.renew(1)
    assert bench.lessor.checkpoint_to_clear(1)
    # An ordinary lease gets its first checkpoint after half its TTL.
    assert not bench.pass_time(499, step_s=0.4).checkpoints
    assert len(bench.pass_time(100, step_s=0.4).checkpoints) == 1


def test_the_checkpoints_of_many_timers_do_not_hold_up_the_first_of_another_lease(
    bench: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    """1,000 timers need more rewrites than the limit of 10 a second allows, but first checkpoints go ahead of them.

    Without a checkpoint, each new leader would give an abandoned lock its whole TTL again.
    """
    monkeypatch.setattr(module, "CHECKPOINTS_PER_SECOND", 10)
    bench.lessor = Lessor(lambda: bench.now)
    bench.lead()
    for lease in range(10, 1_010):
        bench.grant(lease, 3_600, never_renewed=True)
    bench.pass_time(200)
    bench.grant(1, 40, never_renewed=True)
    bench.grant(2, 10)
    assert 1 in dict(bench.pass_time(1).checkpoints)
    assert 2 in dict(bench.pass_time(5).checkpoints)


def rewrite_timers(
    bench: Bench, monkeypatch: pytest.MonkeyPatch, count: int, ttls_s: tuple[int, int]
) -> tuple[list[int], float]:
    """Run `count` timers for 100 s, with random TTLs in the range `ttls_s` and a limit of 100 checkpoints a second.

    The timers are granted during the first 20 s, and the last 60 s are measured. Return the number of checkpoints in
    each entry of that minute, and the longest time for which a checkpoint was overdue.
    """
    monkeypatch.setattr(module, "CHECKPOINTS_PER_SECOND", 100)
    bench.lessor = Lessor(lambda: bench.now)
    rng = random.Random(1)
    bench.lead()
    ends_at = {}
    due_at = {}
    sizes = []
    late_s = 0.0
    for step in range(1_000):
        for lease in range(1 + step, count + 1, 200) if step < 200 else ():
            bench.grant(lease, ttl_s := rng.randint(*ttls_s), never_renewed=True)
            ends_at[lease] = bench.now + ttl_s
        checkpoints = bench.pass_time(0.1).checkpoints
        if step >= 400:
            sizes += [len(checkpoints)] if checkpoints else []
            late_s = max(late_s, bench.now - min(due_at.values()))
        for lease, left_ms in checkpoints:
            # Every checkpoint records the true time left. The next is due after 1% of the TTL, but at least 5 s.
            assert abs(bench.now + left_ms / 1000 - ends_at[lease]) < 0.002
            due_at[lease] = bench.now + max(5, bench.leases[lease].ttl_ms / 100_000)
    return sizes, late_s


@pytest.mark.parametrize(
    ("count", "ttls_s", "entries_max"),
    [(300, (600, 900), 45), (300, (3_600, 3_600), 7), (300, (200, 3_000), 48)],
)
def test_timers_share_few_entries_and_no_checkpoint_is_late(
    bench: Bench, monkeypatch: pytest.MonkeyPatch, count: int, ttls_s: tuple[int, int], entries_max: int
) -> None:
    """300 timers need at most `entries_max` entries a minute, where one for each poll would be 600."""
    sizes, late_s = rewrite_timers(bench, monkeypatch, count, ttls_s)
    assert len(sizes) <= entries_max
    # Writing early to share an entry costs at most a quarter more checkpoints than the intervals demand.
    assert sum(sizes) <= 1.25 * sum(60 / max(5, record.ttl_ms / 100_000) for record in bench.leases.values())
    # A checkpoint waits only for the next poll, and polls are 0.1 s apart.
    assert late_s <= 0.101


@pytest.mark.parametrize(("count", "late_max_s"), [(700, 0.5), (1_500, 9)], ids=["at the limit", "twice the limit"])
def test_many_timers_take_turns_in_one_entry_a_second(
    bench: Bench, monkeypatch: pytest.MonkeyPatch, count: int, late_max_s: float
) -> None:
    """Each timer needs a checkpoint about every 7.5 s, so 700 timers reach the limit of 100 a second.

    The leader then writes one full entry a second. Twice as many timers take 15 s for a turn, so those with the
    shortest interval of 6 s are up to 9 s late.
    """
    sizes, late_s = rewrite_timers(bench, monkeypatch, count, (600, 900))
    assert set(sizes) == {100}
    assert 59 <= len(sizes) <= 61
    assert late_s < late_max_s


def test_a_batch_leaves_out_leases_that_are_renewed_revoked_or_past_their_time(bench: Bench) -> None:
    """Five timers are overdue for a rewrite, but only timer 5 gets one.

    Timer 1 was renewed, a keepalive for 2 is under way, 3 is gone, and the TTL of 4 has run out.
    """
    bench.lead()
    for lease, ttl_s in enumerate((600, 600, 600, 30, 600), start=1):
        bench.grant(lease, ttl_s, never_renewed=True)
    bench.pass_time(1)
    bench.lessor.renew(1)
    bench.lessor.postpone_expiry(2)
    bench.remove(3)
    bench.now += 40
    assert [lease for lease, _ in bench.work().checkpoints] == [5]
    assert bench.pass_time(1).expired_leases == [4]


def test_a_renewal_ends_the_hurry(bench: Bench) -> None:
    """After a short term, the leader rewrites an inherited checkpoint often. After a renewal, it waits half a TTL."""
    bench.leases[1] = LeaseRecord(60_000, 50_000)
    bench.follow(1)
    bench.lead(2)
    assert len(bench.pass_time(2).checkpoints) > 3
    bench.lessor.renew(1)
    assert len(bench.pass_time(40).checkpoints) == 1


def test_nothing_expires_before_keepalives_that_found_no_leader_are_heard(bench: Bench) -> None:
    """A lease runs out during 60 s without a leader. The new leader waits 0.5 s, in which a keepalive saves it."""
    bench.leases[1] = LeaseRecord(5_000, 1_000)
    bench.follow(1)
    bench.lessor.note_applied(1, [(LeaseChange.CHECKPOINTED, 1)], bench.leases)
    bench.now += 60
    bench.lead(2)
    assert bench.pass_time(0.4).expired_leases == []
    assert bench.lessor.renew(1).granted_ms == 5_000
    assert bench.pass_time(5).expired_leases == []


@pytest.mark.full
def test_a_hundred_thousand_leases_that_are_kept_alive_cost_no_checkpoints(bench: Bench) -> None:
    """Only the leader after the short term 2 writes checkpoints, at the limited rate, until each lease is renewed."""
    count = 100_000
    for lease in range(1, count + 1):
        bench.leases[lease] = LeaseRecord(60_000, 0)

    def keep_alive(seconds: int) -> int:
        """Renew each lease every 20 s, and return the number of checkpoints that were proposed meanwhile."""
        checkpoints = 0
        for tenth in range(seconds * 10):
            bench.now += 0.1
            work = bench.work()
            assert not work.expired_leases
            checkpoints += len(work.checkpoints)
            for lease in range(1 + tenth % 200, count + 1, 200):
                bench.lessor.renew(lease)
        return checkpoints

    bench.lead(1)
    assert keep_alive(45) == 0
    bench.lead(2)
    assert keep_alive(5) == 0
    bench.lead(3)
    assert 0 < keep_alive(20) <= 20.2 * module.CHECKPOINTS_PER_SECOND
    assert keep_alive(25) == 0
    bench.lead(4)
    assert keep_alive(20) == 0


def test_sessions_end_when_they_are_not_used(bench: Bench) -> None:
    """Sessions with a TTL of 60 s live while they are used, whether the leader has inherited or opened them."""
    bench.sessions[1] = 60_000
    bench.lead()
    bench.sessions[2] = 60_000
    bench.lessor.update_timers([], [(SessionChange.OPENED, 2)])
    for _ in range(5):
        assert bench.pass_time(50, 1.0).expired_sessions == []
        bench.lessor.update_timers([], [(SessionChange.USED, 1), (SessionChange.USED, 2), (SessionChange.USED, 2)])
    assert bench.pass_time(60 + module.SESSION_GRACE_S - 2, 1.0).expired_sessions == []
    assert sorted(bench.pass_time(4, 1.0).expired_sessions) == [1, 2]
    # A call that comes after the expiry does not start the session's timer again.
    bench.lessor.update_timers([], [(SessionChange.USED, 1)])
    assert bench.pass_time(200, 1.0).expired_sessions == []


def test_a_session_that_was_not_ended_is_ended_later(bench: Bench) -> None:
    """If the proposal to expire a session fails, it is repeated after one second."""
    bench.sessions[1] = 10_000
    bench.lead()
    while not (ended := bench.work().expired_sessions):
        bench.now += 0.5
    assert ended == [1]
    bench.lessor.expiry_failed([], ended)
    bench.now += 0.5
    assert bench.work().expired_sessions == []
    assert bench.pass_time(0.6).expired_sessions == [1]


@pytest.mark.parametrize("seed", range(5))
def test_no_lease_ends_before_the_time_last_granted(seed: int) -> None:
    """Amid random grants, renewals, elections and pauses, no lease expires within a TTL of its last renewal."""
    rng = random.Random(seed)
    bench = Bench()
    bench.lead()
    safe_until: dict[int, float] = {}
    term = 1
    for _ in range(3_000):
        choice = rng.random()
        lease = rng.randrange(1, 40)
        if choice < 0.1 and lease not in bench.leases:
            bench.grant(lease, rng.choice((2, 5, 10, 30, 100)), never_renewed=lease % 2 == 0)
            safe_until[lease] = bench.now + bench.leases[lease].ttl_ms / 1000
        elif choice < 0.35:
            if bench.lessor.renew(lease).granted_ms:
                mark = bench.lessor.checkpoint_to_clear(lease)
                # As a node does, clear the checkpoint before the renewal counts as acknowledged.
                if mark:
                    bench.leases[lease] = LeaseRecord(bench.leases[lease].ttl_ms, 0)
                    bench.lessor.note_applied(term, [(LeaseChange.CHECKPOINTED, lease)], bench.leases)
                    bench.lessor.checkpoints_cleared({lease: mark})
                safe_until[lease] = bench.now + bench.leases[lease].ttl_ms / 1000
        elif choice < 0.36:
            term += 1
            bench.lead(term)
        else:
            bench.now += rng.choice((0.05, 0.1, 0.1, 0.1, 0.5, 3.0))
            work = bench.work()
            for expired in work.expired_leases:
                assert bench.now >= safe_until.pop(expired)
                bench.remove(expired)
            for checkpointed, left_ms in work.checkpoints:
                bench.leases[checkpointed] = LeaseRecord(bench.leases[checkpointed].ttl_ms, left_ms)
                bench.lessor.note_applied(term, [(LeaseChange.CHECKPOINTED, checkpointed)], bench.leases)


def calls_of(function: Callable[[], object]) -> int:
    """Return how many functions a call enters, including built-in ones. This cost is the same on a busy machine."""
    count = 0

    def on_event(frame: FrameType, event: str, argument: object) -> None:
        nonlocal count
        count += event in ("call", "c_call")

    sys.setprofile(on_event)
    try:
        function()
    finally:
        sys.setprofile(None)
    return count


@pytest.mark.full
def test_a_hundred_thousand_leases_cost_little(bench: Bench) -> None:
    for lease in range(1, 100_001):
        bench.leases[lease] = LeaseRecord(60_000, 0)
    # The bounds count function calls. A long call would delay the leader's heartbeats.
    assert calls_of(bench.lead) < 100
    rng = random.Random(1)
    worked = []
    # For one minute, each lease is renewed three times on average.
    for _ in range(600):
        bench.now += 0.1
        worked.append(calls_of(bench.work))
        for _ in range(500):
            bench.lessor.renew(rng.randrange(1, 100_001))
    assert calls_of(lambda: bench.lessor.renew(1)) < 50
    assert max(worked) < 100_000
    # Each lease costs a few dozen calls in all, and not a call in each of the 600 polls.
    assert sum(worked) < 40 * 100_000


def test_a_stall_just_longer_than_the_grace_leaves_time_to_read_keepalives(bench: Bench) -> None:
    """Each stall ends after the lease's deadline. The first poll after it expires nothing, so a keepalive succeeds."""
    bench.lead()
    bench.grant(1, 5)
    bench.pass_time(4.9)
    for stall_s in (0.7, 6, 6):
        bench.now += stall_s
        assert bench.work().expired_leases == []
        assert bench.lessor.renew(1) != GONE


def test_leases_and_sessions_expire_even_if_every_poll_is_late(bench: Bench) -> None:
    """With `--tick-ms 200` the polls are 2 s apart, so each looks like the end of a pause.

    Expiries must still happen.
    """
    bench.sessions[2] = 1000
    bench.lead()
    bench.grant(1, 5)
    assert bench.pass_time(8, step_s=2).expired_leases == [1]
    # The session is due after its TTL of 1 s and its grace of 30 s.
    assert bench.pass_time(26, step_s=2).expired_sessions == [2]


def test_the_time_of_expiry_is_shown_without_the_grace_and_only_by_the_leader(bench: Bench) -> None:
    bench.lead()
    bench.grant(1, 5)
    assert bench.lessor.expiry_times([1, 2]) == {1: pytest.approx(bench.now + 5, abs=0.001)}
    bench.follow(2)
    assert bench.lessor.expiry_times([1, 2]) == {}


def test_a_keepalive_that_leads_to_no_renewal_only_puts_off_a_waiting_checkpoint(bench: Bench) -> None:
    """`postpone_expiry` announces a keepalive.

    If no renewal follows, the lease gets its checkpoint half a TTL later.
    """
    bench.leases.update({lease: LeaseRecord(60_000, 0) for lease in range(1, 501)})
    bench.follow(1)
    # After so short a term, all checkpoints are due at once, and most of them wait for the rate limit.
    bench.lead(2)
    assert len(bench.work().checkpoints) < 500
    bench.lessor.postpone_expiry(500)
    assert 500 not in dict(bench.pass_time(29, step_s=0.4).checkpoints)
    assert 500 in dict(bench.pass_time(4, step_s=0.4).checkpoints)


def test_even_the_longest_session_lives_its_time_and_the_grace(bench: Bench) -> None:
    # The session's TTL is one day.
    bench.sessions[1] = 86_400_000
    bench.lead()
    bench.work()
    bench.now += 86_400 + module.SESSION_GRACE_S - 2
    assert bench.pass_time(1.8).expired_sessions == []
    assert bench.pass_time(0.4).expired_sessions == [1]
