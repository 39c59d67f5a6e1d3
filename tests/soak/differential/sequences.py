"""Random sequences of requests.

A step is a kind of request and a seed. It becomes a request only when it is played, from the revisions and watches of
that moment, so a sequence still makes sense without some of its steps, or later on the same servers.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from typing import Any

from raftkv._pb.kv_pb2 import RangeRequest, RequestOp, TxnRequest
from raftkv._pb.watch_pb2 import WatchRequest
from tests.soak.differential.pair import ALL_KEYS, Pair
from tests.unit.state.ops import ENDS, KEYS, Chooser, Ops

LEAST, MOST = -(1 << 63), (1 << 63) - 1
LEASES = (1, 2, -3, MOST)
USERS = ("ann", "ann", "ann", "zoë", "zoë", "root", "certified", "")  # "certified" never has a password
ROLES = ("r", "r", "r", "é", "é", "root", "other", "")
PASSWORDS = ("p", "q", "pässword", "x" * 72, "x" * 73, "")
FAILED_LOGINS_MAX = 4
"""For each pair of servers. More would meet raftkv's rate limit."""


class Requests(Ops):
    """The requests of one step."""

    def __init__(self, pair: Pair, seed: int) -> None:
        super().__init__(Chooser(seed), leases=(0, 0, 0, 0, 0, 0, 1, 2))
        self.keys = KEYS[2:-1]  # "Equal values of the `sort_target`": etcd's sort is stable for up to 12 keys
        self.first_revision, self.revision = pair.first_revision, pair.revision
        self.compact_revision = pair.compact_revision
        self.pair = pair
        self.pick, self.chance = self.choose.pick, self.choose.chance
        self.caller = self.pick(("root", "ann", "ann", "zoë", self.pick(("root", "ann", "nobody", "forger"))))

    def _odd(self, request: Any, **choices: Sequence[Any]) -> Any:
        """Seldom, give a field an invalid or extreme value."""
        if self.chance(6):
            name = self.pick(tuple(choices))
            setattr(request, name, self.pick(choices[name]))
        return request

    def put(self) -> Any:
        request = super().put()
        granted = [each.ID for _, method, each, _ in self.pair.history if method == "LeaseGrant" and each.ID]
        if not request.ignore_lease and self.chance(30 if granted else 2):
            request.lease = self.pick(granted or LEASES)
        return self._odd(request, key=(b"",), prev_kv=(True,), lease=(77,), ignore_value=(True,))

    def delete(self) -> Any:
        return self._odd(super().delete(), key=(b"",), range_end=self.keys, prev_kv=(True,))

    def range(self) -> Any:
        request, extremes = super().range(), (-1, LEAST, MOST)
        if request.revision and self.chance(60):
            request.revision = self.choose.number(max(1, self.compact_revision), self.revision)
        request.serializable = self.chance(20)
        if self.chance(30):
            request.MergeFrom(RangeRequest(**ALL_KEYS))
        filters = {f"{bound}_{kind}_revision": extremes for bound in ("min", "max") for kind in ("mod", "create")}
        return self._odd(
            request, key=(b"",), sort_order=(3,), sort_target=(5,), revision=extremes, limit=extremes, **filters
        )

    def compare(self) -> Any:
        return self._odd(super().compare(), key=(b"",), result=(4,), target=(5,), version=(-1, MOST), lease=LEASES)

    def send_put(self) -> None:
        self.pair.send(self.caller, "Put", self.put())

    def send_range(self) -> None:
        self.pair.send(self.caller, "Range", self.range())

    def send_delete(self) -> None:
        self.pair.send(self.caller, "DeleteRange", self.delete())

    def send_txn(self) -> None:
        request = self.txn(depth=self.pick((0, 1, 2)))
        if self.chance(3):  # near the limit of 128, which nested transactions share
            filler = [RequestOp(request_range={"key": b"c"})] * self.choose.number(122, 128)
            request = TxnRequest(success=[RequestOp(request_txn=request)], failure=filler)
        self.pair.send(self.caller, "Txn", request)

    def send_compact(self) -> None:
        self.pair.send(self.caller, "Compact", self._odd(self.compact(), revision=(0, -1, LEAST, MOST)))

    def send_lease(self) -> None:
        lease = self.pick((*LEASES, *LEASES, 0))
        grant = ("LeaseGrant", {"ID": lease, "TTL": self.pick((3600, 3600, 7200, 7200, 9_000_000_000, 9_000_000_001))})
        method, fields = self.pick((
            grant, grant, grant, ("LeaseRevoke", {"ID": lease}), ("LeaseKeepAlive", {"ID": lease}),
            ("LeaseTimeToLive", {"ID": lease, "keys": self.chance(80)}), ("LeaseLeases", {}),
        ))  # fmt: skip
        self.pair.call(self.caller, method, **fields)

    def send_watch(self) -> None:
        past = self.choose.number(max(1, self.compact_revision), self.revision)
        create = {
            **(ALL_KEYS if self.chance(30) else {"key": self.pick((*self.keys, b"")), "range_end": self.pick(ENDS)}),
            "start_revision": self.pick(
                (0, 0, past, past, self.some_revision(), self.pick((-1, MOST, self.revision + 4)))
            ),
            "filters": self.pick(([], [], [], [], [0], [1], [0, 1], [1, 1, 7])),
            "watch_id": self.pick((0, 0, 0, 1, 2, -5)),
            "prev_kv": self.chance(50),
            "fragment": self.chance(30),
            "progress_notify": self.chance(20),
        }
        cancel = {"watch_id": self.pick((0, 0, 1, 2, 3, -5))}
        kinds = [{"create_request": create}] * 6 + [{"cancel_request": cancel}, {"progress_request": {}}]
        self.pair.watch(self.caller, WatchRequest(**self.pick(kinds)))

    def send_large(self) -> None:
        """Make a revision whose events need fragments. Compact it, since each server groups past events in its way."""
        pair, span = self.pair, {"key": b"d/", "range_end": b"d0"}
        pair.watch("root", WatchRequest(create_request={**span, "prev_kv": True, "fragment": self.chance(80)}))
        for key in (b"d/", b"d/a", b"d/b"):
            pair.compare_events()
            pair.call("root", "Put", key=key, value=b"L" * self.pick((700_000, 900_000, 1_100_000)))
        pair.compare_events()
        pair.call("root", "DeleteRange", **span)
        pair.compare_events()
        pair.call("root", "Put", key=b"c")
        pair.call("root", "Compact", revision=pair.revision)

    def _permission(self) -> dict[str, Any]:
        span = {"key": self.pick((b"\0", b"a", b"a", b"b", b"c", b"d/")), "range_end": self.pick(ENDS)}
        return ALL_KEYS if self.chance(20) else span

    def send_auth(self) -> None:
        user, role, password = self.pick(USERS), self.pick(ROLES), self.pick(PASSWORDS)
        perm = {**self._permission(), "permType": self.pick((0, 0, 1, 1, 2, 2, 2, 2, 3))}
        grants = [request for _, method, request, _ in self.pair.history if method == "RoleGrantPermission"]
        if grants and self.chance(50):
            earlier = self.pick(grants)
            if earlier.perm.key:
                role, perm = earlier.name, {**perm, "key": earlier.perm.key, "range_end": earlier.perm.range_end}
        grant = ("RoleGrantPermission", {"name": role, "perm": perm if self.chance(97) else None})
        revoke = ("RoleRevokePermission", {"role": role, "key": perm["key"], "range_end": perm["range_end"]})
        options = {"no_password": True} if user == "certified" else self.pick(({}, None))
        new_password = "p" if user == "root" and not password else password  # or nobody could reset the servers
        method, fields = self.pick((
            grant, grant, grant, revoke, revoke,
            ("RoleAdd", {"name": role}), ("RoleGet", {"role": role}), ("RoleDelete", {"role": role}), ("RoleList", {}),
            ("UserAdd", {"name": user, "password": new_password, "options": options}), ("UserGet", {"name": user}),
            ("UserChangePassword", {"name": user, "password": new_password}), ("UserDelete", {"name": user}),
            ("UserGrantRole", {"user": user, "role": role}), ("UserRevokeRole", {"name": user, "role": role}),
            ("UserList", {}), ("AuthEnable", {}), (self.pick(("AuthEnable", "AuthDisable")), {}),
        ))  # fmt: skip
        self.pair.call("root" if self.chance(75) else self.caller, method, **fields)

    def send_login(self) -> None:
        pair, user = self.pair, self.pick(("root", *USERS))
        if not pair.auth_enabled and self.chance(80):
            return
        password = pair.passwords.get(user, "") if self.chance(90) else "wrong"
        if pair.auth_enabled and (not password or password != pair.passwords.get(user)):
            if pair.failed_logins == FAILED_LOGINS_MAX:
                return
            pair.failed_logins += 1
        pair.call(self.caller, "Authenticate", name=user, password=password)

    def set_up_users(self) -> None:
        """Enable authentication with users who may do something, which random requests would seldom achieve."""
        pair = self.pair
        for user, role in (("root", "root"), ("ann", "r"), ("zoë", "é")):
            pair.call("root", "UserAdd", name=user, password="p", options={})
            pair.call("root", "RoleAdd", name=role)
            pair.call("root", "UserGrantRole", user=user, role=role)
            for _ in range(0 if user == "root" else self.choose.number(1, 4)):
                perm = {**self._permission(), "permType": self.pick((0, 1, 2, 2))}
                pair.call("root", "RoleGrantPermission", name=role, perm=perm)
        pair.call("root", "AuthEnable")
        for user, password in pair.passwords.items():
            pair.call("nobody", "Authenticate", name=user, password=password)


Step = tuple[Callable[[Requests], None], int]
WEIGHTS = {
    Requests.send_put: (10, 20), Requests.send_range: (3, 15), Requests.send_delete: (1, 3), Requests.send_txn: (3, 15),
    Requests.send_compact: (0, 1, 2), Requests.send_lease: (1, 10), Requests.send_watch: (0, 3, 10),
}  # fmt: skip
"""Each sequence picks one weight for each kind, so that sequences differ in character."""


def random_steps(choose: random.Random) -> list[Step]:
    weights = {kind: choose.choice(options) for kind, options in WEIGHTS.items()}
    has_users = choose.random() < 0.5
    weights[Requests.send_auth] = choose.choice((2, 8, 20) if has_users else (0, 0, 5))
    weights[Requests.send_login] = weights[Requests.send_auth] // 2
    kinds = choose.choices(list(weights), list(weights.values()), k=choose.randint(40, 160))
    if choose.random() < 0.1:
        kinds.insert(choose.randrange(len(kinds)), Requests.send_large)
    if has_users:
        kinds.insert(choose.randrange(20), Requests.set_up_users)
    return [(kind, choose.getrandbits(64)) for kind in kinds]


def play(pair: Pair, steps: Sequence[Step]) -> None:
    for kind, seed in steps:
        kind(Requests(pair, seed))
    pair.compare_events()
    pair.call("root", "Range", **ALL_KEYS)
