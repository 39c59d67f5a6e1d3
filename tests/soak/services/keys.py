"""Clients that read and write keys, and the operator who changes users, quotas and history meanwhile."""

from __future__ import annotations

import asyncio
from typing import Any

from raftkv._pb import auth_pb2 as auth
from raftkv._pb.kv_pb2 import CompactionRequest, Compare, DeleteRangeRequest, PutRequest, RangeRequest, TxnRequest
from raftkv._pb.maintenance_pb2 import NOSPACE, AlarmRequest, MoveLeaderRequest
from raftkv._pb.quota_pb2 import QuotaDeleteRequest, QuotaListRequest, QuotaSetRequest
from tests.soak.services.client import Client

KEYS = [b"%c/%d" % (folder, number) for folder in b"ab" for number in range(6)]
SPANS = ((b"a/", b"a0"), (b"b/", b"b0"), (b"a/2", b"b/3"), (b"a", b"c"), (b"l", b"m"), (b"\0", b"\0"))
GRANTS = ((b"a", b"b"), (b"b", b"c"), (b"l", b"m"))
USERS = ("ann", "bob")  # each has a role of the same name


class KeyClient(Client):
    def span(self) -> dict[str, bytes]:
        key, end = self.random.choice(SPANS) if self.random.random() < 0.6 else (self.random.choice(KEYS), b"")
        return {"key": key, "range_end": end}

    def chance(self, share: float) -> bool:
        return self.random.random() < share

    def past_revision(self) -> int:
        return max(1, self.ledger.model.revision + 2 - int(self.random.random() ** 2 * 30))

    def put(self, key: bytes) -> PutRequest:
        leases = list(self.ledger.model.leases)
        return PutRequest(
            key=key,
            value=b"%d" % next(self.world.scheduler.serials) + b"." * self.random.choice((0, 0, 10, 60)),
            lease=self.random.choice(leases) if leases and self.chance(0.2) else 0,
            prev_kv=self.chance(0.3),
        )

    def range(self) -> RangeRequest:
        request = RangeRequest(**self.span(), keys_only=self.chance(0.1), count_only=self.chance(0.1))
        request.limit = self.random.choice((0, 0, 1, 3))
        request.revision = self.past_revision() if self.chance(0.25) else 0
        return request

    def txn(self) -> TxnRequest:
        """Return a transaction that changes many keys, so that a reader could see a part of it."""
        draw = self.random
        ops: list[dict[str, Any]] = [
            {"request_put": self.put(key)} for key in draw.sample(KEYS[:6], draw.randint(1, 6))
        ]
        if self.chance(0.5):
            ops += [{"request_put": self.put(key)} for key in draw.sample(KEYS[6:], draw.randint(0, 6))]
        else:
            ops.append(
                {"request_delete_range": DeleteRangeRequest(key=b"b/", range_end=b"b0", prev_kv=self.chance(0.5))}
            )
        ops.insert(draw.randint(0, len(ops)), {"request_range": RangeRequest(key=b"a", range_end=b"c")})
        exists = Compare(key=draw.choice(KEYS), target=Compare.VERSION, result=Compare.GREATER)
        return TxnRequest(compare=[exists] * self.chance(0.4), success=ops, failure=ops[:2])

    async def writer(self) -> None:
        while self.world.is_busy:
            await self.pause(self.world.think_s)
            share = self.random.random()
            if share < 0.5:
                await self.write("Put", self.put(self.random.choice(KEYS)))
            elif share < 0.85:
                await self.write("Txn", self.txn())
            elif not (span := self.span())["key"].startswith((b"l", b"\0")) or self.chance(0.2):
                await self.write("DeleteRange", DeleteRangeRequest(**span, prev_kv=self.chance(0.5)))

    async def reader(self) -> None:
        while self.world.is_busy:
            await self.pause(self.world.think_s)
            await self._read()

    async def _read(self) -> None:
        method, message = self.random.choice(("Range", "Range", "RangeStream", "Txn")), self.range()
        is_stale = message.serializable = self.chance(0.5)
        if method == "Range" and "bounded reads" in self.world.features and self.chance(0.7):
            await self._read_bounded(message)
            return
        if method == "Range" and self.chance(0.3):
            message.sort_target, message.sort_order = RangeRequest.CREATE, self.random.randint(1, 2)
        if method == "Txn":
            other = RangeRequest(**self.span(), serializable=is_stale)
            message = TxnRequest(success=[{"request_range": message}, {"request_range": other}])
        request = await self.call(method, message)
        first = request.applied if is_stale else request.committed
        self.check_read(request, first, lambda state: state.read(request.login, message))

    async def _read_bounded(self, message: RangeRequest) -> None:
        message.max_staleness_us = self.random.choice((0, 20_000, 200_000, 1_000_000))
        if not message.max_staleness_us or self.chance(0.3):
            message.min_revision = max(1, self.ledger.model.revision - self.random.randint(0, 5))
        request = await self.call("Range", message)
        age_us = message.max_staleness_us or 1 << 64
        if not request.error:
            assert request.response.age_us <= age_us, f"the age exceeds the bound: {request}"
            assert request.response.header.revision >= message.min_revision, f"the revision is too low: {request}"
            age_us = request.response.age_us
            request.response.age_us = 0
            self.counts["bounded reads without the leader"] += age_us > 0
        first = max(request.applied, self.ledger.index_at(request.sent_at - age_us / 1e6))
        self.check_read(request, first, lambda state: state.read(request.login, message))


class Operator(KeyClient):
    async def insist(self, method: str, message: Any) -> None:
        while (error := (await self.write(method, message, 2)).error) and not error.endswith("_EXISTS"):
            await self.pause(0.2)

    async def add_users(self) -> None:
        self._must_log_in = False
        await asyncio.gather(
            *(
                self.insist("UserAdd", auth.AuthUserAddRequest(name=name, password="secret"))
                for name in ("root", *USERS)
            ),
            *(self.insist("RoleAdd", auth.AuthRoleAddRequest(name=name)) for name in USERS),
        )
        await asyncio.gather(
            *(self.insist("UserGrantRole", auth.AuthUserGrantRoleRequest(user=n, role=n)) for n in ("root", *USERS)),
            *(self.insist("RoleGrantPermission", _grant(role, span)) for role in USERS for span in GRANTS),
        )
        await self.insist("AuthEnable", auth.AuthEnableRequest())

    async def change_users(self) -> None:
        """Take something away, and mostly give it back after a while."""
        while self.world.is_busy:
            await self.pause(1)
            user, span = self.random.choice(USERS), self.random.choice(GRANTS)
            grant = ("RoleGrantPermission", _grant(user, span))
            join = ("UserGrantRole", auth.AuthUserGrantRoleRequest(user=user, role=user))
            add = ("UserAdd", auth.AuthUserAddRequest(name=user, password="secret"))
            revoke = auth.AuthRoleRevokePermissionRequest(role=user, key=span[0], range_end=span[1])
            changes = (
                (("RoleRevokePermission", revoke), grant),
                (("RoleGrantPermission", _grant(user, span, self.random.randint(0, 1))), grant),
                (("UserRevokeRole", auth.AuthUserRevokeRoleRequest(name=user, role=user)), join),
                (("UserChangePassword", auth.AuthUserChangePasswordRequest(name=user, password="secret")),),
                (("UserDelete", auth.AuthUserDeleteRequest(name=user)), add, join),
                (("AuthDisable", auth.AuthDisableRequest()), ("AuthEnable", auth.AuthEnableRequest())),
            )
            for method, message in self.random.choice(changes):
                self.counts["changes of permissions"] += not (await self.write(method, message)).error
                await self.pause(0.5)

    async def change_quotas(self) -> None:
        draw = self.random
        await self.insist("QuotaSet", QuotaSetRequest(prefix=b"b/", max_keys=5))
        while self.world.is_busy:
            await self.pause(1)
            prefix = draw.choice((b"a", b"a/", b"a/1", b"b/", b"l"))
            if self.chance(0.4):
                await self.write("QuotaDelete", QuotaDeleteRequest(prefix=prefix))
            else:
                limits = draw.choice(({"max_keys": draw.randint(2, 6)}, {"max_bytes": draw.randint(50, 300)}))
                await self.write("QuotaSet", QuotaSetRequest(prefix=prefix, **limits))
            request = await self.call("QuotaList", QuotaListRequest())
            request.response = request.error or list(request.response.quotas)
            self.check_read(
                request, request.committed, lambda s, login=request.login: s.denial(login, None) or s.quotas()
            )

    async def compact(self) -> None:
        while self.world.is_busy:
            await self.pause(1.5)
            await self.write("Compact", CompactionRequest(revision=self.past_revision(), physical=self.chance(0.2)))

    async def clear_alarms(self) -> None:
        while self.world.is_busy:
            await self.pause(1)
            if self.ledger.model.alarms:
                self.counts["space alarms"] += 1
                await self.write("DeleteRange", DeleteRangeRequest(key=b"a", range_end=b"c"))
                await self.call("Alarm", AlarmRequest(action=AlarmRequest.DEACTIVATE, alarm=NOSPACE))

    async def move_leader(self, leader: Any) -> None:
        target = self.random.choice(self.world.nodes).node.api.node_id
        await self.call("MoveLeader", MoveLeaderRequest(targetID=target), node=leader)


def _grant(role: str, span: tuple[bytes, bytes], kind: int = auth.Permission.READWRITE) -> Any:
    return auth.AuthRoleGrantPermissionRequest(name=role, perm={"permType": kind, "key": span[0], "range_end": span[1]})
