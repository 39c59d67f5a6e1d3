"""A client with several watches on one stream. It may read slowly, and resumes on any node."""

from __future__ import annotations

from bisect import bisect_left
from dataclasses import dataclass, field

from raftkv._pb.common_pb2 import Event, KeyValue
from raftkv._pb.kv_pb2 import RangeRequest
from raftkv._pb.watch_pb2 import WatchCreateRequest, WatchRequest, WatchResponse
from tests.soak.services.client import UNAVAILABLE, parse
from tests.soak.services.keys import KeyClient
from tests.soak.services.ledger import Request
from tests.support.virtual.loop import running
from tests.support.virtual.network import Call
from tests.unit.state.model import inside


@dataclass
class Watch:
    create: WatchCreateRequest  # its `start_revision` is the next revision that the client needs
    fragments: list[Event] = field(default_factory=list)

    @property
    def needs(self) -> RangeRequest:
        return RangeRequest(key=self.create.key, range_end=self.create.range_end)


class Watcher(KeyClient):
    async def run(self) -> None:
        self._watches: dict[int, Watch] = {}  # by id, once they are created
        self._creating: list[Watch] = []
        self._is_slow = self.chance(0.5)
        while True:
            await self.prepare()
            resumed, self._watches, self._creating = [*self._watches.values(), *self._creating], {}, []
            with self.open("Watch", None, window=self.random.choice((0, 2, 100))) as (self._request, self._call):
                for watch in resumed:
                    self.counts["resumed watches"] += 1
                    self._create(watch.create)
                asking = running().spawn(self._ask(self._call))
                try:
                    await self._follow(self._request, self._call)
                finally:
                    asking.cancel()
            assert self._request.error in ("", *UNAVAILABLE), f"a watch stream has failed: {self._request}"
            await self.pause(0.3)

    async def _follow(self, request: Request, call: Call) -> None:
        while not (self.world.is_busy and (self._must_log_in or self.chance(0.02))):
            response = parse("Watch", await call.read())
            self.world.scheduler.note(self.user, "sees", response)
            self._check(request, response)
            if self._is_slow and self.world.is_busy:
                await self.pause(1 if self.chance(0.1) else 0.1)

    async def _ask(self, call: Call) -> None:
        while self.world.is_busy:
            if len(self._watches) + len(self._creating) < 3:
                create = WatchCreateRequest(**self.span(), watch_id=next(self.world.scheduler.serials))
                create.start_revision = self.random.choice((0, self.past_revision(), self.past_revision() + 5))
                create.prev_kv, create.fragment, create.progress_notify = (self.chance(0.5) for _ in range(3))
                create.filters.extend(self.random.choice(((), (), (), (0,), (1,))))
                self._create(create)
            elif self._watches and self.chance(0.1):
                cancel = {"watch_id": self.random.choice(list(self._watches))}
                call.send(WatchRequest(cancel_request=cancel).SerializeToString())
            else:
                call.send(WatchRequest(progress_request={}).SerializeToString())
            await self.pause(0.5)

    def _create(self, create: WatchCreateRequest) -> None:
        self.world.scheduler.note(self.user, "creates", str(create.watch_id), create.start_revision, create)
        self._creating.append(Watch(create))
        self._call.send(WatchRequest(create_request=create).SerializeToString())

    def _check(self, request: Request, response: WatchResponse) -> None:
        revision = response.header.revision
        assert revision <= self.ledger.model.revision, f"W8: revision {revision} is not committed"
        if response.canceled:
            self._check_end(
                request, self._creating.pop(0) if response.created else self._watches.pop(response.watch_id), response
            )
        elif response.created:
            watch = self._watches[response.watch_id] = self._creating.pop(0)
            assert revision >= self.ledger.states[request.applied].revision, "W6: a watch starts in the past"
            watch.create.start_revision = watch.create.start_revision or revision + 1
            self._check_permission(request, watch, request.applied)
        elif response.fragment:
            assert self._watches[response.watch_id].create.fragment, "W4: a fragment that was not asked for"
            self._watches[response.watch_id].fragments += response.events
            self.counts["watch fragments"] += 1
        else:
            self.counts["progress notices"] += not response.events
            for watch in self._watches.values() if response.watch_id == -1 else [self._watches[response.watch_id]]:
                self._advance(request, watch, [*watch.fragments, *response.events], revision)

    def _advance(self, request: Request, watch: Watch, events: list[Event], revision: int) -> None:
        """Check a response that claims to bring a watch up to `revision`."""
        create = watch.create
        assert revision >= create.start_revision - 1, f"W5: watch {create.watch_id} goes back to revision {revision}"
        expected = self._expected(create, revision)
        for event, wanted in zip(events, expected, strict=False):
            if event.kv.mod_revision <= self.ledger.model.compact_revision and not event.HasField("prev_kv"):
                wanted.ClearField("prev_kv")
        assert events == expected, f"W1 to W7: watch {create.watch_id} got {events}, the model has {expected}"
        if events:
            # A node that applies a revocation and the next grant in one batch need not notice the gap.
            self._check_permission(
                request, watch, max(request.applied, self.ledger.index_of[events[-1].kv.mod_revision])
            )
        create.start_revision, watch.fragments = revision + 1, []
        self.counts["watch events"] += len(events)

    def _expected(self, create: WatchCreateRequest, last: int) -> list[Event]:
        model, events = self.ledger.model, []
        low, high = (bisect_left(model.events, (revision,)) for revision in (create.start_revision, last + 1))
        for revision, kind, key, item in model.events[low:high]:
            if inside(key, create.key, create.range_end) and int(item is None) not in create.filters:
                kv = item.message(key) if item else KeyValue(key=key, mod_revision=revision)
                old = model.past[revision - 1].get(key) if create.prev_kv else None
                events.append(
                    Event(type=int(item is None), kv=kv, prev_kv=old and old.message(key), expired=kind == "expire")
                )
        return events

    def _check_permission(self, request: Request, watch: Watch, first: int) -> None:
        assert self.some_state(first, lambda state: not state.denial(request.login, watch.needs)), (
            f"A3: watch {watch.create.watch_id} is served, but has had no permission since index {first}"
        )

    def _check_end(self, request: Request, watch: Watch, response: WatchResponse) -> None:
        if response.compact_revision:
            assert watch.create.start_revision < response.compact_revision <= self.ledger.model.compact_revision, (
                f"W3: watch {watch.create.watch_id} is cancelled for history that it does not need, or that exists"
            )
            self.counts["watches ended by compaction"] += 1
            watch.create.start_revision = response.compact_revision
            self._create(watch.create)
        elif response.cancel_reason:
            assert self.some_state(request.applied, lambda state: state.denial(request.login, watch.needs)), (
                f"watch {watch.create.watch_id} is cancelled without cause: {response.cancel_reason}"
            )
            self.counts["watches ended by a revocation"] += not response.created
            self._must_log_in |= "permission denied" not in response.cancel_reason

    def unfinished(self) -> str:
        """Say what the open watches still wait for."""
        model = self.ledger.model
        for watch in self._watches.values():
            if self._expected(watch.create, model.revision) or model.denial(self._request.login, watch.needs):
                return f"watch {watch.create.watch_id} to catch up or end (W3, A3)"
        return "a watch to be created" if self._creating else ""
