"""A raftkv node and an etcd that get the same requests, and the comparison of their responses and events."""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from raftkv._pb.common_pb2 import Event
from raftkv._pb.watch_pb2 import WatchCreateRequest, WatchRequest, WatchResponse
from tests.soak.differential.differences import Exchange, expected_answer, watch_refusal
from tests.soak.differential.server import Answer, Server, Status, WatchStream, message, readable
from tests.soak.scratch import scratch_folder
from tests.support.clusters import running_cluster

ALL_KEYS = {"key": b"\0", "range_end": b"\0"}
CHANGES_RIGHTS = (
    "AuthEnable", "AuthDisable", "UserDelete", "UserChangePassword", "UserRevokeRole", "RoleDelete",
    "RoleGrantPermission", "RoleRevokePermission",
)  # fmt: skip


class Mismatch(AssertionError):
    def __init__(self, method: str, history: Sequence[tuple[str, str, Any, Answer]], ours: Any, theirs: Any) -> None:
        lines = (
            f"  {caller}: {name} {readable(request)}\n      {readable(answer)[:200]}"
            for caller, name, request, answer in history
        )
        super().__init__(
            "\n".join(
                [f"{method} differs after:", *lines, f"raftkv:   {readable(ours)}", f"expected: {readable(theirs)}"]
            )
        )
        self.method = method


@dataclass
class Streams:
    """One caller's watch stream at each server."""

    ours: WatchStream
    theirs: WatchStream
    watches: dict[int, WatchCreateRequest] = field(default_factory=dict)
    rounds_due: int = 0  # for `drain_etcd`
    survivors: dict[int, set[bytes]] = field(default_factory=dict)  # for a watch from the compact revision: its keys


class Pair:
    def __init__(self, raftkv: Server, etcd: Server) -> None:
        self.raftkv, self.etcd = raftkv, etcd
        self.covered: Counter[str] = Counter()
        self.history: list[tuple[str, str, Any, Answer]] = []
        self.first_revision, self.revision, self.compact_revision = 0, 1, -1
        self.auth_enabled = False
        self.passwords: dict[str, str] = {}
        self.failed_logins = 0
        self.streams: dict[str, Streams] = {}
        self.reset()  # so that revision 1 is compacted, for `drain_etcd`

    def call(self, caller: str, method: str, /, **fields: Any) -> None:
        self.send(caller, method, message(method, **fields))

    def send(self, caller: str, method: str, request: Any) -> None:
        """Send a unary request or a keepalive to both servers, and compare."""
        if method in ("Compact", "Authenticate", *CHANGES_RIGHTS):
            self.compare_events()  # or the outcome would depend on how far each watch has got
        ours = self.raftkv.send(caller, method, request)
        self.history.append((caller, method, request, ours))
        exchange = Exchange(caller, method, request, ours, self.etcd, self.auth_enabled, self.etcd.send)
        if method == "LeaseGrant" and not request.ID and not isinstance(ours, Status):
            exchange.request = message(method, ID=ours.ID, TTL=request.TTL)  # raftkv has chosen it at random
        expected = expected_answer(exchange)
        if exchange.succeeded("LeaseTimeToLive") and 0 < ours.TTL <= ours.grantedTTL:
            expected.TTL = ours.TTL  # it depends on the clock
        self._check(method, ours, expected)
        self.covered["requests"] += 1
        if isinstance(ours, Status):
            self.covered["errors"] += 1
        else:
            self._note_success(method, request, ours.header.revision)

    def _check(self, method: str, ours: Any, expected: Any) -> None:
        if ours != expected:
            raise Mismatch(method, self.history, ours, expected)

    def _note_success(self, method: str, request: Any, revision: int) -> None:
        if revision > self.revision:
            self.revision = revision
            for streams in self.streams.values():
                streams.rounds_due = max(1, streams.rounds_due)
        if method == "Compact":
            self.compact_revision = request.revision
        elif method == "UserDelete" or (method == "UserChangePassword" and not request.password):
            self.passwords.pop(request.name, None)
        elif method in ("UserAdd", "UserChangePassword") and request.name != "certified":
            self.passwords[request.name] = request.password
        elif method == "Authenticate":
            self._close_streams(request.name)  # so that a stream always has its caller's current token
        elif method in ("AuthEnable", "AuthDisable"):
            self.auth_enabled = method == "AuthEnable"
        if self.auth_enabled and method in ("AuthEnable", "UserChangePassword"):
            self.etcd.log_in_as_admin(self.passwords["root"])
        if method in CHANGES_RIGHTS:
            self._compare_revoked_watches()
            if not self.auth_enabled:
                self._close_streams(*(caller for caller in self.streams if caller != "nobody"))

    def watch(self, caller: str, request: WatchRequest) -> None:
        """Send a request on the caller's watch stream to both servers, and compare."""
        caller = caller if self.auth_enabled else "nobody"
        if caller not in self.streams:
            self.streams[caller] = Streams(WatchStream(self.raftkv, caller), WatchStream(self.etcd, caller))
        streams, create = self.streams[caller], request.create_request
        if not request.HasField("create_request"):
            self.compare_events()
        ours = streams.ours.send(request)
        self.history.append((caller, "Watch", request, ours))
        is_withheld = request.HasField("progress_request") and self.etcd.kind == "etcd-3.5"

        def send(_caller: str, _method: str, adjusted: WatchRequest) -> Answer:
            return streams.theirs.send(WatchRequest() if is_withheld else adjusted)

        expected = expected_answer(Exchange(caller, "Watch", request, ours, self.etcd, self.auth_enabled, send))
        starts = (watch.start_revision for watch in streams.watches.values())
        if request.HasField("progress_request") and max(starts, default=0) > self.revision + 1:
            expected = None  # "Progress request while a watch lags or starts in the future"
        elif is_withheld:  # 3.5 responds later or never, and nothing shows which. 3.4 checks this response.
            expected = WatchResponse(header=self.etcd.header(), watch_id=-1)
        self._check("Watch", ours, expected)
        self.covered["requests"] += 1
        if ours is not None and ours.canceled:
            streams.watches.pop(ours.watch_id, None)
        elif ours is not None and ours.created:
            streams.watches[ours.watch_id] = create
            if 0 < create.start_revision <= self.revision:
                streams.rounds_due = 2
            if 0 < create.start_revision == self.compact_revision:
                span = {"key": create.key or b"\0", "range_end": create.range_end}
                found = self.etcd.ask(caller, "Range", **span, revision=create.start_revision)
                streams.survivors[ours.watch_id] = {each.key for each in found.kvs}
            if 0 < create.start_revision < self.compact_revision:
                self.compare_events()  # or the next ID would depend on when the watch is cancelled

    def compare_events(self) -> None:
        """Wait until all watches are up to date, and compare what each has received."""
        for streams in self.streams.values():
            if streams.watches and streams.rounds_due:
                streams.theirs.drain_etcd(next(iter(streams.watches.values())).key, streams.rounds_due)
                streams.ours.drain_raftkv()
            streams.rounds_due = 0
            for watch_id in sorted({*streams.ours.received, *streams.theirs.received}):
                ours, theirs = streams.ours.received.pop(watch_id, []), streams.theirs.received.pop(watch_id, [])
                if theirs and theirs[-1].compact_revision:  # "Watch cancelled by compaction"
                    theirs[-1].header.revision = self.revision
                    streams.theirs.send(WatchRequest(cancel_request={"watch_id": watch_id}))
                    del streams.watches[watch_id]
                survivors = streams.survivors.get(watch_id)
                self._check(f"Watch {watch_id}", self._unpacked(ours, survivors), self._unpacked(theirs, survivors))
                self.covered["watch events"] += sum(len(response.events) for response in ours)
                self.covered["watch fragments"] += sum(response.fragment for response in ours)
            streams.survivors.clear()

    def _unpacked(self, responses: list[WatchResponse], survivors: set[bytes] | None) -> list[Any]:
        """List events without their grouping ("Events of several revisions"), unless that splits a revision."""
        found: list[Any] = []
        revision = 0
        for response in responses:
            if not response.events:
                found.append(response)
                continue
            if response.events[0].kv.mod_revision == revision:
                found.append("the revision continues")
            for event in response.events:
                revision = event.kv.mod_revision
                if self.etcd.kind == "etcd-3.5" and event.kv.version == 1:
                    event.ClearField("prev_kv")  # "Event of a key that one transaction deletes and puts again"
                is_deleted = survivors is not None and (event.type == Event.DELETE or event.kv.key not in survivors)
                if not (is_deleted and revision == self.compact_revision):  # "Watch from the compact revision"
                    found.append(event)
            if response.fragment:
                found.append("fragment")
            if not revision <= response.header.revision <= self.revision:
                found.append(response.header)
        return found

    def _compare_revoked_watches(self) -> None:
        """Expect raftkv to cancel the watches whose range etcd refuses to read ("Keeps a watch after revocation")."""
        for caller, streams in self.streams.items():
            expected = {}
            for watch_id, watch in list(streams.watches.items()) if self.auth_enabled else ():
                answer = self.etcd.ask(caller, "Range", key=watch.key or b"\0", range_end=watch.range_end)
                if isinstance(answer, Status):
                    expected[watch_id] = streams.theirs.send(WatchRequest(cancel_request={"watch_id": watch_id}))
                    expected[watch_id].cancel_reason = watch_refusal(answer)
                    del streams.watches[watch_id]
            streams.ours.send(WatchRequest())
            ours = [each for watch_id in sorted(streams.ours.received) for each in streams.ours.received.pop(watch_id)]
            self._check("Revocation", ours, [expected[watch_id] for watch_id in sorted(expected)])

    def _close_streams(self, *callers: str) -> None:
        for caller in callers:
            if streams := self.streams.pop(caller, None):
                streams.ours.close()
                streams.theirs.close()

    def reset(self) -> None:
        """Empty both servers and bring them to the same revision, even after a mismatch."""
        self._close_streams(*self.streams)
        servers = (self.raftkv, self.etcd)
        for server in servers:
            server.tokens = {"forger": server.tokens["forger"]}
            server.ask("nobody", "Authenticate", name="root", password=self.passwords.get("root"))
            server.must("AuthDisable")
            server.tokens.pop("root", None)
            for user in server.must("UserList").users:
                server.must("UserDelete", name=user)
            for role in server.must("RoleList").roles:
                server.must("RoleDelete", role=role)
            for lease in server.must("LeaseLeases").leases:
                server.must("LeaseRevoke", ID=lease.ID)
        revision = max(server.must("Put", key=b"a").header.revision for server in servers) + 1
        for server in servers:
            while server.must("Put", key=b"a").header.revision < revision:
                pass
            server.must("DeleteRange", **ALL_KEYS)
            server.must("Compact", revision=revision + 1)
        self.first_revision = self.revision = self.compact_revision = revision + 1
        self.auth_enabled, self.passwords, self.history = False, {}, []

    def close(self) -> None:
        self._close_streams(*self.streams)
        self.raftkv.channel.close()
        self.etcd.channel.close()


@contextlib.contextmanager
def running_pair(command: Sequence[str], kind: str) -> Iterator[Pair]:
    arguments = ["--bcrypt-cost", "4"]
    strict = ["--strict-auth"] if kind == "etcd-3.5" else []
    with (
        scratch_folder("differential") as folder,
        running_cluster("raftkv", Path(folder, "raftkv"), 1, command=command, arguments=arguments + strict) as raftkv,
        running_cluster(kind, Path(folder, "etcd"), 1, arguments=arguments) as etcd,
        contextlib.closing(Pair(Server(raftkv.leader()), Server(etcd.leader(), kind))) as pair,
    ):
        yield pair
