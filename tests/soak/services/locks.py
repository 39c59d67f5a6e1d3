"""Clients that hold leases, take locks, campaign, and observe an election."""

from __future__ import annotations

from typing import Any

from raftkv._pb.election_pb2 import CampaignRequest, LeaderRequest, LeaderResponse, ProclaimRequest, ResignRequest
from raftkv._pb.kv_pb2 import Compare, PutRequest, RangeRequest, TxnRequest
from raftkv._pb.lease_pb2 import LeaseGrantRequest, LeaseKeepAliveRequest, LeaseRevokeRequest
from raftkv._pb.lock_pb2 import LockRequest, UnlockRequest
from raftkv.state.results import RefusalCode
from tests.soak.services.client import UNAVAILABLE, name_of, parse
from tests.soak.services.keys import KEYS, KeyClient
from tests.soak.services.ledger import Request
from tests.soak.services.model import NodeModel
from tests.support.virtual.loop import running

SHORT_TTL_S = 2
LONG_TTL_S = 1000  # a waiter that misses its turn is not saved by the end of its lease
NAME = b"lock"
QUEUE = RangeRequest(key=NAME + b"/", range_end=NAME + b"0")


class Contender(KeyClient):
    async def run(self) -> None:
        while self.world.is_busy:
            await self.pause(0.5)
            lease, ttl_s = next(self.world.scheduler.serials), self.random.choice((SHORT_TTL_S, LONG_TTL_S))
            grant = await self.write("LeaseGrant", LeaseGrantRequest(ID=lease, TTL=ttl_s))
            if grant.error:
                continue
            self.world.promised[lease] = grant.sent_at + ttl_s
            renewing = running().spawn(self._renew(lease, ttl_s))
            for _ in range(self.random.randint(1, 5)):
                if self.world.is_busy and not await self._take_turn(lease):
                    break
            renewing.cancel()
            if ttl_s == LONG_TTL_S or self.chance(0.5):
                revoke = LeaseRevokeRequest(ID=lease)
                while (await self.world.operator.write("LeaseRevoke", revoke)).error not in ("", "LEASE_NOT_FOUND"):
                    await self.pause(0.3)

    async def _renew(self, lease: int, ttl_s: int) -> None:
        for _ in range(self.random.choice((0, 1, 4))):
            request = await self.call("LeaseKeepAlive", LeaseKeepAliveRequest(ID=lease))
            if not request.error:
                is_alive = request.response.TTL > 0
                states = self.ledger.states[request.committed :]
                assert any((lease in state.leases) == is_alive for state in states), f"L3, L5: {request}"
                if is_alive:
                    self.world.promised[lease] = request.sent_at + ttl_s
                self.counts["lease renewals"] += 1
            await self.pause(1.5)

    async def _take_turn(self, lease: int) -> bool:
        """Try to get the lock, use it and release it. Return whether the lease is worth another turn."""
        key, is_campaign = b"%s/%x" % (NAME, lease), self.chance(0.4)
        message = (CampaignRequest if is_campaign else LockRequest)(name=NAME, lease=lease)
        if not is_campaign and self.chance(0.3):  # the SDK creates the key itself, and then only waits
            put = {"request_put": PutRequest(key=key, lease=lease)}
            create = await self.write(
                "Txn", TxnRequest(compare=[Compare(key=key, target=Compare.CREATE)], success=[put])
            )
            message.fence = create.response.header.revision if not create.error and create.response.succeeded else 0
        request = await self.call("Campaign" if is_campaign else "Lock", message, self.random.choice((0, 0, 0.05, 0.4)))
        if request.error:
            self._check_failure(request, key, lease)
            return request.error in UNAVAILABLE
        response, model = request.response, self.ledger.model
        token = response.leader.rev if is_campaign else response.fence
        holder = model.oldest(NAME, response.header.revision)
        assert holder is not None, f"L6: the lock is granted to {key!r}, but the queue is empty"
        assert (holder.key, holder.create_revision, holder.lease) == (key, token, lease), (
            f"L1, L6: the lock is granted to {key!r}, but the head of the queue is {holder}"
        )
        assert response.header.revision >= self.ledger.states[request.committed].revision, "L6: a grant from the past"
        self.world.held.add((key, token))
        self.counts["granted locks"] += 1
        self.counts["locks granted after a wait"] += model.oldest(NAME, token).key != key
        await self.pause(3 if self.chance(0.1) else 0.3)
        guard = {"key": key, "token": token}
        await self.write("Put", PutRequest(key=self.random.choice(KEYS), value=b"%d" % token, guards=[guard]))
        if is_campaign:
            await self._write_if_held("Proclaim", ProclaimRequest(leader=response.leader, value=b"news"), key, token)
            release = await self._write_if_held("Resign", ResignRequest(leader=response.leader), key, token)
        else:
            release = await self._write_if_held("Unlock", UnlockRequest(key=key, fence=token), key, token)
            if self.chance(0.5):
                running().spawn(self._unlock_again(key, token))
        return not release.error

    async def _unlock_again(self, key: bytes, token: int) -> None:
        await self.pause(0.3)
        await self._write_if_held("Unlock", UnlockRequest(key=key, fence=token), key, token)

    async def _write_if_held(self, method: str, message: Any, key: bytes, token: int) -> Request:
        request = await self.call(method, message)
        if not request.outcomes or request.error in UNAVAILABLE:
            self.check_early_refusal(request, PutRequest(key=key))
            return request
        [(_, result)] = request.outcomes
        if isinstance(result, RefusalCode):
            assert request.error == name_of(result), f"the model refuses {request}"
            return request
        item = self.ledger.model.past[result.header.revision - result.succeeded].get(key)
        assert result.succeeded == bool(item and item.create_revision == token), f"L8: {request} met {item}"
        assert request.error == ("NOT_ELECTED" if method == "Proclaim" and not result.succeeded else ""), request
        assert method != "Unlock" or request.response.released == result.succeeded, request
        return request

    def _check_failure(self, request: Request, key: bytes, lease: int) -> None:
        fence = getattr(request.message, "fence", 0)
        if request.error in ("LEASE_EXPIRED", "NOT_ELECTED"):
            model, since = self.ledger.model, self.ledger.states[request.committed].revision
            items = [model.past[revision].get(key) for revision in range(since, model.revision + 1)]
            assert any(item is None or fence not in (0, item.create_revision) for item in items), f"L9: {request}"
            self.counts["waiters that lost their keys"] += 1
        elif request.error not in [name_of(result) for _, result in request.outcomes]:
            put = PutRequest(key=key, lease=0 if fence else lease)
            needs = TxnRequest(success=[{"request_range": QUEUE}, {"request_put": put}])
            self.check_early_refusal(request, needs)


class Observer(KeyClient):
    async def run(self) -> None:
        while True:
            await self.pause(0.5)
            asked = await self.call("Leader", LeaderRequest(name=NAME))
            self.check_read(asked, asked.committed, lambda state, login=asked.login: _leader(state, login))
            with self.open("Observe", LeaderRequest(name=NAME), window=self.random.choice((0, 100))) as (request, call):
                revision = self.ledger.states[request.committed].revision
                while True:
                    response = parse("Observe", await call.read())
                    assert response.header.revision >= revision, f"an observer goes back to {response}"
                    revision = response.header.revision
                    assert response.kv == self.ledger.model.oldest(NAME, revision), f"not the leader: {response}"
                    first = max(request.committed, self.ledger.index_of[revision])
                    assert self.some_state(first, lambda state: not state.denial(request.login, QUEUE)), "A3: Observe"
                    self.counts["observed leaders"] += 1
                    await self.pause(0.3)
            self.check_early_refusal(request, QUEUE)


def _leader(state: NodeModel, login: Any) -> Any:
    kv = state.oldest(NAME, state.revision)
    return state.denial(login, QUEUE) or (
        LeaderResponse(header={"revision": state.revision}, kv=kv) if kv else "NOBODY_ELECTED"
    )
