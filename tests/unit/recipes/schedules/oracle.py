"""A model of which scheduled times must run, by the documented rules. It shares no code with the schedulers.

A time is *owed* if it still has to run. An *entry* is a record in the job's history, or in Celery beat the job itself.
An instance of beat *lacks* the job if its schedule does not contain the job.
"""

from __future__ import annotations

from datetime import timedelta
from typing import NamedTuple

from tests.unit.recipes.schedules.histories import GRID

# A changed timetable may take effect up to this long before its process leads.
REACH = timedelta(seconds=60)
# No two clocks differ by more than this.
SKEW = timedelta(minutes=5)
UNCLEAR = "the instance that lacked the entry is about as old as the entry"


class Verdict(NamedTuple):
    """Whether a scheduled time must run, and the rule that says so."""

    runs: bool | None  # None if the rules allow both
    rule: str


class Oracle:
    """Call `observe` after each step. `faults` collects the broken rules, and `rules` those that have applied."""

    def __init__(self, options, *, beat):
        self.faults, self.rules = [], []
        self._is_beat = beat
        self._skips = options.get("skip_after_change", True)
        self._repeats = options.get("at_least_once", False)
        self._leader = self._step = None
        self._forget()

    def _forget(self):
        """Reset the model to a job that does not exist."""
        # This is the timetable of the last leader that had the job.
        self._timetable = None
        self._timetables = set()
        # These are the times at which the job was added, and at which it last came back after a leader had lacked it.
        self._added = self._returned = None
        # The last leader that had the job led until this time, by its own clock.
        self._served_until = None
        # These are the leaders since then, all of which lack the job.
        self._lacking = []
        # These timetables were replaced since the last run.
        self._changes = []
        self._last_run = self._announced = self._interrupted = None
        self._is_paused = False
        self._ran = set()
        self._paused_times = set()
        self._entries = set()
        # The last change of the timetable has recorded these times as missed.
        self._cancelled = set()
        self._pauses = []  # [from, until]

    def _fault(self, rule, detail=""):
        self.faults.append((rule, self._step, str(detail)))

    def observe(self, step, runs, job):
        """Check one step, given the times that ran during it, and the `job` as `Jobs` reports it afterwards."""
        self._step, before, leader = step, self._leader, step.leader
        self._leader = leader
        if before and before.timetable:
            self._served_until = max(self._served_until, step.at - before.slow)
        if step.kind == "remove":
            self._forget()
        elif step.kind == "pause":
            self._pauses.append([step.at, None])
        elif step.kind == "resume":
            self._pauses[-1][1] = step.at
        self._is_paused = bool(self._pauses) and self._pauses[-1][1] is None
        self._known = self._entries
        self._entries = self._entries | set(filter(None, (*job.history, job.running) if job else ()))

        if leader and not leader.timetable and leader is not before:
            self._lacking.append(leader)
        if step.kind == "request":
            if len(runs) != 1:
                self._fault("a request runs once", runs)
        elif step.kind == "due":
            self._come_due(step.at - leader.slow, runs)
        elif leader and leader.timetable and leader is not before:
            self._take_over(step.at - leader.slow, runs)
            ended = {entry for entry in self._known if entry.outcome != "running"}
            if job is None or job.paused != self._is_paused or (ended and not ended & set(job.history)):
                self._fault("a job keeps its pause and history")
        elif runs:
            self._fault("nothing runs without a cause", runs)

        self._announced = job and job.next_time
        if job and leader and leader.timetable:
            if not self._is_paused and (job.next_time is None or job.next_time <= step.at - leader.slow):
                self._fault("what is announced happens", job.next_time)
            others = [entry.outcome for entry in job.history if not getattr(entry, "by_change", False)]
            if "missed" in (job.attention or "") and others[:1] != ["missed"]:
                self._fault("a change needs no attention", job.attention)

    def _come_due(self, time, runs):
        """Check a step in which the leader's clock reaches the scheduled `time`."""
        verdict = self._verdict(time, self._changes)
        self._judge({time: verdict}, runs)
        if not self._is_paused and bool(runs) != (self._announced == time):
            self._fault("what is announced happens", self._announced)
        if self._step.hangs and runs:
            self._interrupted = time
        elif not runs and time > self._added:
            self._expect_entry(time, "a time that a change skips leaves an entry", by_change=verdict.runs is False)

    def _verdict(self, time, changes):
        """Decide whether a time of the leader's timetable must run. `changes` has the timetables since the last run."""
        if time in self._ran and not (self._repeats and time == self._interrupted):
            return Verdict(False, "no time runs twice")
        if self._is_paused:
            self._paused_times.add(time)
            return Verdict(False, "a paused job does not run")
        if time in self._paused_times or time <= self._added:
            return Verdict(None, "a slow clock sees a time again that has passed without a run")
        if time in self._ran:
            return Verdict(True, "at_least_once repeats an interrupted run")
        if not changes:
            return Verdict(True, "a time of an unchanged timetable runs")
        if all(time in each for each in changes):
            return Verdict(True, "a time on both timetables runs")
        if not self._skips:
            return Verdict(True, "skip_after_change=False skips nothing")
        if self._last_run is None:
            return Verdict(True, "nothing is skipped before the first run")
        # The period of an uneven timetable is a matter of opinion, and so is the old one after several changes.
        distance, new = time - self._last_run, self._leader.timetable.periods(time)
        old = [period for each in changes for period in each.periods(self._last_run)]
        if distance > min(max(old), max(new)) / 2:
            return Verdict(True, "a changed time runs if the last run is more than half a period before it")
        if self._repeats and self._last_run == self._interrupted:
            return Verdict(None, "the last run was interrupted, and at_least_once has not repeated it")
        if distance <= min(*old, *new) / 2 and not any(time in each for each in changes):
            return Verdict(False, "a changed time is skipped if the last run is at most half a period before it")
        return Verdict(None, "the period is uneven, or there were several changes")

    def _take_over(self, now, runs):
        """Check a step in which a process that has the job becomes the leader, at `now` by its own clock."""
        leader, old, since, lacking = self._leader, self._timetable, self._served_until, self._lacking
        new, started = leader.timetable, leader.started - leader.slow
        self._timetable, self._lacking, self._served_until = new, [], max(now, since or now)
        self._timetables.add(new)
        if old is None:
            self._added = self._returned = now
            self._judge({new.latest(now): Verdict(False, "a new job owes nothing")}, runs)
            return
        if old != new:
            self._changes.append(old)
            self._cancelled = {entry.scheduled for entry in self._entries - self._known if entry.outcome == "missed"}
        effective = now - REACH if self._is_beat else max(started, now - REACH)
        newest = max((each.started for each in lacking), default=None)
        # The job was removed if an instance that is newer than the job has lacked it.
        was_removed = newest and newest > self._returned + SKEW
        may_be_removed = newest and newest > self._added - SKEW

        def verdict(time):
            if time <= since and time in old and not (self._repeats and time == self._interrupted):
                return Verdict(False, "no time runs twice" if time in self._ran else "a time that is settled stays so")
            if time not in old and time <= (started if was_removed else effective):
                if may_be_removed and time > started:
                    return Verdict(None, UNCLEAR)
                return Verdict(False, "a changed timetable does not reach into the past")
            found = self._verdict(time, self._changes)
            if found.runs is False:
                return found
            if may_be_removed and time <= started:
                if was_removed:
                    return Verdict(False, "an entry that was taken out owes nothing for the time between")
                return Verdict(None, UNCLEAR)
            if any(first <= time + leader.slow <= (last or time) for first, last in self._pauses):
                return Verdict(None, "a time has passed during a pause without a leader")
            if found.runs and time in old and time not in self._ran:
                if lacking:
                    return Verdict(True, "an entry that an older instance lacks stays owed")
                return Verdict(True, f"the latest time {'on both timetables ' * (old != new)}runs after an outage")
            return found

        # Only the latest time that is owed runs.
        verdicts = {}
        for time in reversed(new.between(min(since, new.latest(now)) - GRID, now)):
            verdicts[time] = verdict(time)
            if verdicts[time].runs:
                break
        self._judge(verdicts, runs)
        if lacking:
            self._returned = now
            return
        for time in old.between(since, now):
            self._expect_entry(time, "a time that passes in an outage leaves an entry")
        if (time := new.latest(now)) > max(started, self._last_run or started) and time not in old:
            self._expect_entry(time, "the latest time of a standby's timetable leaves an entry", by_change=True)

    def _judge(self, verdicts, runs):
        """Compare the runs with the verdicts, which begin with the latest time, and remember the runs."""
        possible = [time for time, verdict in verdicts.items() if verdict.runs is not False]
        runs = [time or (possible or list(verdicts))[0] for time in runs]
        if len(runs) > 1 or not set(runs) <= verdicts.keys():
            self._fault("only the latest time that is owed runs", runs)
        for time, verdict in verdicts.items():
            self.rules.append(verdict.rule)
            if verdict.runs == (time not in runs):
                self._fault(verdict.rule, time)
            if time in runs:
                break
        for time in runs:
            if time in self._cancelled and time not in self._ran:
                self._fault("a time that is recorded as missed does not run", time)
            # Celery sends a time that the clocks skip later than cron does, and the history has cron's time.
            if not any(e.started and not e.manual and time - GRID <= e.scheduled <= time for e in self._entries):
                self._fault("a run is recorded under its scheduled time", time)
            self._ran.add(time)
            self._last_run, self._interrupted = time, None
            if self._step.kind == "due" or time == self._leader.timetable.latest(self._step.at - self._leader.slow):
                self._changes = []

    def _expect_entry(self, time, rule, *, by_change=False):
        """Check that the history records `time` as missed, unless it has run or the job was paused or absent."""
        if time in self._ran or time in self._paused_times or self._is_paused or time <= self._added:
            return
        if any(first <= time + SKEW and time <= last for first, last in self._pauses):
            return
        self.rules.append(rule)
        entries = [entry for entry in self._entries if entry.outcome == "missed" and self._covers(entry, time)]
        if not entries:
            self._fault(rule, time)
        elif by_change and not any(getattr(entry, "by_change", False) for entry in entries):
            self._fault("an entry says that a change is the cause", time)

    def _covers(self, entry, time):
        """Return whether a missed entry, which stands for `count` consecutive times, includes `time`."""
        return entry.scheduled >= time and any(
            time in each and entry.scheduled in each and len(each.between(time, entry.scheduled)) < entry.count
            for each in self._timetables
        )
