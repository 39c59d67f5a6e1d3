"""The programs that the workers run. Each uses one recipe as the manual shows it.

To add a recipe, write a function with the decorator `program`. The function starts its work and returns. If the recipe
needs input, `Observer.feed` must provide it.
"""

from __future__ import annotations

import contextvars
import json
import os
import random
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from enum import Enum, auto
from functools import partial
from typing import Any

import raftkv
from raftkv.recipes import blocking as recipes
from tests.soak.blocking_applications.journal import Journal, Kind

TTL_S = 3
PAUSE_S = 0.5
SHARDS = 4
SEGMENTS = ("b", "7cad", "order/12")
"""What nested names add to a name. The keys sort among those of any contender, among the SDK's, and after both."""
NESTED_OWNER = "a nested holder"
MISUSE = (raftkv.ConfigError, raftkv.InvalidRequest, raftkv.Closed)
"""The errors that blame the program, so that no fault may cause them."""


class Turns(Enum):
    """Which of the workers that run one program must get work."""

    EACH = auto()
    ANY = auto()
    ELECTED = auto()
    """One works, and each has a key as a candidate."""


@dataclass(frozen=True)
class Program:
    start: Callable[[App], None]
    turns: Turns = Turns.EACH
    parts: tuple[str, ...] = ()
    """The pieces of work that must all be done, by whichever worker."""
    silent_because: str = ""
    """The manual's reason why the program need not report an outage."""


PROGRAMS: dict[str, Program] = {}


def program(**options: Any) -> Callable[[Callable[[App], None]], None]:
    return lambda start: PROGRAMS.update({start.__name__: Program(start, **options)})


@dataclass
class Settings:
    written_at: float = 0.0


@dataclass
class App:
    """What a worker provides to one of its programs."""

    client: raftkv.Client
    prefix: str
    program: str
    journal: Journal
    stack: ExitStack
    """It is closed when the worker stops, before the client is."""
    stopping: threading.Event
    threads: list[threading.Thread]
    """They must end once the client is closed."""
    omits_guards: bool
    """Whether the program relies on its blocks to guard its writes."""

    @property
    def name(self) -> str:
        return self.prefix + self.program

    def note(self, kind: Kind, text: object = "") -> None:
        self.journal.add(kind, self.program, str(text))

    def attempt(self, step: Callable[[], object], errors: type[Exception] = raftkv.RaftkvError) -> None:
        """Call `step`. If it raises one of `errors`, report that and pause."""
        try:
            step()
        except errors as error:
            if not self.stopping.is_set():
                self.note(Kind.WRONG if isinstance(error, MISUSE) else Kind.RAISED, repr(error))
            self.stopping.wait(PAUSE_S)

    def repeat(self, step: Callable[[], object], errors: type[Exception] = raftkv.RaftkvError) -> None:
        """Call `step` again and again in a thread. Closing the client must end the last call, wherever it waits."""

        def loop() -> None:
            while not self.stopping.is_set():
                self.attempt(step, errors)

        self.start_thread(loop)

    def start_thread(self, function: Callable[[], object]) -> threading.Thread:
        thread = threading.Thread(target=function, name=f"program {self.program}")
        thread.start()
        self.threads.append(thread)
        return thread

    def put_guarded(self, guard: raftkv.Guard, part: object = "", share: float = 1) -> None:
        """Make a guarded write. `share` is the fraction of the resource that the holder has to itself."""
        value = json.dumps([guard.key.decode(), guard.token, share])
        options = {} if self.omits_guards else {"guards": [guard]}
        self.client.put(f"{self.prefix}guarded/{self.program}/{part}", value, **options)

    def write(self, guard: raftkv.Guard, part: object = "", share: float = 1) -> None:
        """Make a guarded write, and count it as work."""
        self.put_guarded(guard, part, share)
        self.note(Kind.WORKED, part)

    def write_last(self, lock: Any, guard: raftkv.Guard, part: object = "") -> None:
        """Write in a task that was told to end. That must succeed after a stop, and must fail after a loss."""
        try:
            self.put_guarded(guard, part)
        except raftkv.LockLost as error:
            if lock.is_really_held:
                self.note(Kind.WRONG, f"the task was only stopped, but a write raised {error!r}")

    @contextmanager
    def holding(self, lock: Any) -> Iterator[Any]:
        """Enter the block of `lock`, which must be the only open block, and check when the lock refuses a write.

        If the program omits its guards, the block leaves a thread behind that writes once more.
        """
        was_never_lost = Future[bool]()
        held_until = 0.0
        try:
            with lock as held:
                try:
                    yield held
                except raftkv.LockLost as error:
                    self._check_refusal(error, was_never_lost=held.held)
                    raise
                finally:
                    held_until = time.monotonic() + held.remaining()
                    if self.omits_guards:
                        write = partial(self._write_late, was_never_lost, is_lost=not held.held)
                        # The thread gets the block's context, as that of `asyncio.to_thread` does.
                        self.start_thread(partial(contextvars.copy_context().run, write))
        finally:
            was_never_lost.set_result(time.monotonic() < held_until)

    def _write_late(self, was_never_lost: Future[bool], *, is_lost: bool) -> None:
        """Write while or after a block ends. That must succeed after a release, and must fail after a loss."""
        # Without a pause, the write races with the release.
        time.sleep(random.choice((0, 0, 0.002, PAUSE_S)))
        with suppress(raftkv.Unavailable, raftkv.OutcomeUnknown, raftkv.Closed):
            try:
                self.client.put(f"{self.prefix}late/{self.program}", "")
            except raftkv.LockLost as error:
                self._check_refusal(error, was_never_lost=was_never_lost.result())
            else:
                if is_lost:
                    self.note(Kind.WRONG, "a thread has written after its block lost the lock")

    def _check_refusal(self, error: raftkv.LockLost, *, was_never_lost: bool) -> None:
        # Closing the client ends its locks. Otherwise, no fault takes a lock away before its lease has run out.
        if was_never_lost and not self.stopping.is_set():
            self.note(Kind.WRONG, f"the lock was never lost, but a write raised {error!r}")

    def labour(self, guard: raftkv.Guard, share: float = 1) -> None:
        """Write for a while without checking the hold. Some turns outlast the TTL, so that they need renewals."""
        self.write(guard, share=share)
        for pause_s in random.choices([[0.1], [PAUSE_S] * (2 * TTL_S + 1)], [9, 1])[0]:
            self.stopping.wait(pause_s)
            self.write(guard, share=share)

    def once(self, name: str) -> raftkv.Put:
        """Return a write that must take effect exactly once."""
        return raftkv.Put(f"{self.prefix}once/{self.program}/{name}", "")

    def saw(self, written_at: float) -> None:
        """Count a value as work if it is fresh."""
        if time.monotonic() - written_at < TTL_S:
            self.note(Kind.WORKED)

    def poll(self, read: Callable[[], float]) -> None:
        self.repeat(lambda: (self.saw(read()), self.stopping.wait(PAUSE_S)))


def _hold_in_turns(app: App, make_lock: Callable[[], Any], share: float = 1) -> None:
    def step() -> None:
        with app.holding(make_lock()) as held:
            app.labour(held.guard(), share)
        app.stopping.wait(PAUSE_S)

    app.repeat(step)


@program()
def lock(app: App) -> None:
    _hold_in_turns(app, lambda: app.client.lock(app.name, ttl=TTL_S))


@program()
def semaphore(app: App) -> None:
    # The block of a permit guards no writes.
    app.omits_guards = False
    for _ in range(2):
        _hold_in_turns(app, recipes.Semaphore(app.client, app.name, 2, ttl=TTL_S).permit, share=1 / 2)


@program()
def read_write(app: App) -> None:
    catalog = recipes.ReadWriteLock(app.client, app.name, ttl=TTL_S)
    _hold_in_turns(app, catalog.read, share=1 / 64)
    _hold_in_turns(app, catalog.write)


def _hold_below_and_above(
    app: App, make_lock: Callable[[str, str], Any], read_holder: Callable[[], raftkv.KeyValue | None]
) -> None:
    """Hold a nested name, such as `a/b`, while waiting for the outer name `a` and working under both.

    If the outer name waited for a nested one, the program would wait for itself, and would never work.

    Args:
        make_lock: gets a name and an owner.
        read_holder: returns the holder of the outer name.
    """

    def step() -> None:
        with make_lock(f"{app.name}/{random.choice(SEGMENTS)}", NESTED_OWNER):
            if (holder := read_holder()) and holder.text == NESTED_OWNER:
                app.note(Kind.WRONG, f"the SDK names {NESTED_OWNER}: {holder}")
            with make_lock(app.name, f"worker {os.getpid()}") as held:
                app.labour(held.guard())
        app.stopping.wait(PAUSE_S)

    app.repeat(step)


@program()
def nested_locks(app: App) -> None:
    def make_lock(name: str, owner: str) -> raftkv.BlockingLock:
        return app.client.lock(name, ttl=TTL_S, owner=owner)

    _hold_below_and_above(app, make_lock, lambda: make_lock(app.name, "").holder())


@program()
def nested_elections(app: App) -> None:
    def campaign(name: str, owner: str) -> raftkv.BlockingLeadership:
        return app.client.election(name, ttl=TTL_S).campaign(owner)

    _hold_below_and_above(app, campaign, app.client.election(app.name).leader)


@program(turns=Turns.ELECTED)
def leader(app: App) -> None:
    def lead(leadership: raftkv.BlockingLeadership) -> None:
        guard = leadership.guard()
        while not leadership.lost.wait(PAUSE_S):
            app.write(guard)
        # After a loss, the function may either raise or return.
        if random.random() < 0.5:
            app.write_last(leadership, guard)
            leadership.check()

    task = app.stack.enter_context(recipes.LeaderTask(app.client, app.name, lead, ttl=TTL_S))
    app.stack.callback(task.stop)


@program(turns=Turns.ELECTED)
def schedule(app: App) -> None:
    def report(run: recipes.ScheduledRun) -> None:
        app.note(Kind.RAN, run.time)
        app.write(run.guard)
        run.lost.wait(PAUSE_S)
        app.write(run.guard)

    app.stack.enter_context(recipes.ScheduledTask(app.client, app.name, report, every=1, ttl=TTL_S))


@program(parts=tuple(str(shard) for shard in range(SHARDS)))
def shards(app: App) -> None:
    def poll(shard: int, lock: raftkv.BlockingLock) -> None:
        guard = lock.guard()
        while not lock.lost.wait(1):
            app.write(guard, shard)
        app.write_last(lock, guard, shard)

    app.stack.enter_context(recipes.ShardedTask(app.client, app.name, SHARDS, poll, ttl=TTL_S))


@program()
def queue(app: App) -> None:
    def step() -> None:
        with recipes.Queue(app.client, app.name).take(ttl=TTL_S) as job:
            guard = job.guard()
            app.stopping.wait(random.choices([0.1, 1.2 * TTL_S], [14, 1])[0])
            app.put_guarded(guard, job.item.text)
            job.done(app.once(job.item.text))
        app.note(Kind.WORKED)

    app.repeat(step)


@program(turns=Turns.ANY)
def saga(app: App) -> None:
    def reserve(step: recipes.StepAttempt) -> None:
        time.sleep(random.choices([0.1, 1.2 * TTL_S], [9, 1])[0])
        step.write(app.once(f"{step.saga_id}/reserved"))
        app.note(Kind.WORKED)

    def release(step: recipes.StepAttempt) -> None:
        step.write(app.once(f"{step.saga_id}/ended"))

    def charge(step: recipes.StepAttempt) -> None:
        if random.random() < 0.3:
            raise recipes.StepRefused("card declined")
        step.write(app.once(f"{step.saga_id}/ended"))

    steps = [recipes.Step(reserve, release, external=False), recipes.Step(charge, external=False)]
    orders = recipes.Saga(app.client, app.name, steps, ttl=TTL_S)
    app.stack.callback(app.start_thread(orders.work).join)
    app.stack.callback(orders.stop)


@program()
def registry(app: App) -> None:
    services = recipes.Registry(app.client, app.name)
    address = f"worker {os.getpid()}"

    def look() -> None:
        if address in [instance.address for instance in services.instances("billing")]:
            app.note(Kind.WORKED)

    def step() -> None:
        with services.register("billing", address, ttl=TTL_S):
            while not app.stopping.wait(PAUSE_S):
                app.attempt(look)

    app.repeat(step)


@program(silent_because='web.md: "During an outage, the last settings stay in effect."')
def settings(app: App) -> None:
    live = recipes.LiveSettings(app.client, f"{app.prefix}config", Settings, fallback=Settings())
    app.poll(lambda: live.get().written_at)


@program(silent_because='cache.md: "While the cluster is unreachable, no invalidations arrive"')
def key_cache(app: App) -> None:
    cache = recipes.KeyCache(app.client, f"{app.prefix}config", ttl=3600)
    app.poll(lambda: json.loads(cache.get(f"{app.prefix}config"))["written_at"])


@program(silent_because='cache.md: "While the cluster is unreachable, no invalidations arrive"')
def cache(app: App) -> None:
    # The cached value is the time of its loading, so it stays fresh only while invalidations arrive.
    times = recipes.Cache(app.client, app.name, lambda _: time.monotonic(), ttl=3600)
    app.poll(lambda: times.get("now"))


@program(silent_because='watches.md: "the SDK resumes the watch on another node after a failure"')
def watch(app: App) -> None:
    def step() -> None:
        with app.client.watch(f"{app.prefix}config") as events:
            see = _in_order(app)
            for event in events:
                see(event.item.version, event.item.value)

    app.repeat(step)


@program(silent_because='watches.md: `follow` "does the reading, watching and recovering for you"')
def follow(app: App) -> None:
    def step() -> None:
        for state in recipes.follow(app.client, f"{app.prefix}config"):
            for each in state.decode(raftkv.Json(Settings)).values():
                app.saw(each.written_at)

    app.repeat(step)


def _in_order(app: App) -> Callable[[int, bytes], None]:
    """Return a function that takes the events of one watch, and checks that each comes once and in order."""
    versions: list[int] = []

    def see(version: int, value: bytes) -> None:
        if versions and version != versions[-1] + 1:
            app.note(Kind.WRONG, f"the watch has reported version {version} after {versions[-1]}")
        versions.append(version)
        app.saw(json.loads(value)["written_at"])

    return see


@program(silent_because='etcd3.md: a watch "Resumes, however long that takes"')
def etcd3_watch(app: App) -> None:
    from raftkv.integrations import etcd3

    def step() -> None:
        see = _in_order(app)

        def on_response(response: Any) -> None:
            for event in response.events:
                see(event.version, event.value)

        with etcd3.client() as etcd:
            etcd.add_watch_callback(f"{app.prefix}config", on_response)
            app.stopping.wait()

    app.repeat(step, etcd3.exceptions.Etcd3Exception)


@program(turns=Turns.ELECTED)
def apscheduler(app: App) -> None:
    from apscheduler.events import EVENT_JOB_EXECUTED
    from apscheduler.schedulers.background import BackgroundScheduler

    def on_executed(event: Any) -> None:
        app.note(Kind.RAN, event.scheduled_run_time)
        app.note(Kind.WORKED)

    def step() -> None:
        scheduler = BackgroundScheduler(
            jobstores={"default": {"type": "raftkv", "name": app.name, "ttl": TTL_S}},
            job_defaults={"misfire_grace_time": 60},
            timezone="UTC",
        )
        scheduler.add_listener(on_executed, EVENT_JOB_EXECUTED)
        scheduler.add_job("time:sleep", "cron", [0.1], second="*", id="report", replace_existing=True)
        scheduler.start()
        app.stopping.wait()
        scheduler.shutdown()

    app.repeat(step)


@program(turns=Turns.ELECTED)
def beat(app: App) -> None:
    """Run the command `celery beat`. It takes over the main thread and SIGTERM, so it needs a worker to itself."""
    from celery import Celery, signals

    def on_start(sender: Any, **_: object) -> None:
        def on_sent(**_: object) -> None:
            app.note(Kind.RAN, sender.scheduler.schedule["report"].total_run_count)
            app.note(Kind.WORKED)

        signals.after_task_publish.connect(on_sent, weak=False)
        app.note(Kind.STARTED)

    celery = Celery("shop", broker="memory://127.0.0.1")
    celery.conf.raftkv_name = app.name
    celery.conf.raftkv_ttl = TTL_S
    celery.conf.beat_schedule = {"report": {"task": "report", "schedule": 1}}
    signals.beat_init.connect(on_start)
    # If this signal has a receiver, Celery leaves the worker's log handler in place.
    signals.setup_logging.connect(lambda **_: None, weak=False)
    celery.start(["beat", "-S", "raftkv"])
    app.stopping.set()
