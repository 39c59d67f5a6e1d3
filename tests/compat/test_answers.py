"""Sends the same requests, including invalid ones, to a real etcd and a real raftkv node, and compares the answers.

A *story* is a generator of requests. `Side.tell` sends them to one server, and returns the method, the request and the
answers of each. An answer is the code and text of an error, or a dictionary of the response's fields. The IDs of the
cluster and the member, the term and raftkv's own fields are removed, and revisions count from the start of the story.
The stories state no expected answers, because etcd's answer is the expected one.

Requests to which raftkv answers differently on purpose are left out. They are listed in docs/start/etcd.md.
"""

from __future__ import annotations

import base64
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from google.protobuf.message import Message

from raftkv._pb import auth_pb2, cluster_pb2, election_pb2, kv_pb2, lease_pb2, lock_pb2, maintenance_pb2, watch_pb2
from tests.compat.answers import Side
from tests.support.clusters import running_cluster
from tests.support.kinds import ETCDS

pytestmark = [pytest.mark.system, pytest.mark.integration]

Revision = Callable[[int], int]
"""`at(n)` is the revision of the story's nth write, on the server that gets the request."""
Request = tuple[str, Message | list[Message]]
"""A method and its request. For a stream, it is a list of requests, and one answer is read for each."""
Story = Callable[[Revision], Iterator[Request]]

NOTHING = watch_pb2.WatchRequest(cancel_request=watch_pb2.WatchCancelRequest(watch_id=99))
"""Cancels a watch that does not exist. That gets no answer, so it makes the story read one more response of a watch."""
LEAST = -(1 << 63)
MOST = (1 << 63) - 1
Range = kv_pb2.RangeRequest
Put = kv_pb2.PutRequest
Delete = kv_pb2.DeleteRangeRequest
Txn = kv_pb2.TxnRequest
Compare = kv_pb2.Compare
Op = kv_pb2.RequestOp


@pytest.fixture(scope="module", params=ETCDS)
def sides(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Side, Side]]:
    """Connections to one etcd (3.4 or 3.5) and to one raftkv node, in that order."""
    with (
        running_cluster(request.param, tmp_path_factory.mktemp("etcd"), 1) as etcd,
        running_cluster("raftkv", tmp_path_factory.mktemp("raftkv"), 1) as ours,
    ):
        pair = Side(etcd.endpoints[0]), Side(ours.endpoints[0])
        yield pair
        for side in pair:
            side.close()


def get(**fields: Any) -> kv_pb2.RequestOp:
    return Op(request_range=Range(**fields))


def put(**fields: Any) -> kv_pb2.RequestOp:
    return Op(request_put=Put(**fields))


def delete(**fields: Any) -> kv_pb2.RequestOp:
    return Op(request_delete_range=Delete(**fields))


def inner(**fields: Any) -> kv_pb2.RequestOp:
    return Op(request_txn=Txn(**fields))


def puts(at: Revision) -> Iterator[Request]:
    """Puts with a missing key, unknown leases, each mix of `ignore_value` and `ignore_lease`, and extreme keys."""
    a = b"kv/a"
    for fields in (
        {}, {"value": b"x"}, {"key": a}, {"key": a, "value": b"1", "prev_kv": True}, {"key": b"kv/b", "prev_kv": True},
        {"key": a, "ignore_value": True}, {"key": a, "ignore_value": True, "value": b"x"},
        {"key": b"kv/none", "ignore_value": True}, {"key": b"kv/none", "ignore_lease": True},
        {"key": a, "ignore_lease": True, "lease": 5}, {"ignore_value": True, "value": b"x"},
        {"key": a, "ignore_lease": True, "ignore_value": True, "lease": 5, "value": b"x"},
        {"key": a, "ignore_lease": True, "ignore_value": True}, {"key": a, "lease": 5}, {"key": a, "lease": -5},
        {"key": b"\0", "value": b"\0"}, {"key": b"\xff\xff", "value": b"\xff"},
    ):  # fmt: skip
        yield "KV/Put", Put(**fields)
    yield "KV/Range", Range(key=b"\xff", range_end=b"\0")
    for key in (b"\0", b"\xff\xff"):
        yield "KV/DeleteRange", Delete(key=key)


def ranges(at: Revision) -> Iterator[Request]:
    """Reads and deletes with empty and reversed ranges, and reads with limits, revisions, orders and filters.

    `sort_order` 1 is ascending and 2 is descending. `sort_target` 1 to 4 are version, creation, modification and value.
    """
    for key in (b"a", b"b", b"c", b"a"):
        yield "KV/Put", Put(key=b"r/" + key, value=b"%d" % key[0])
    for fields in ({}, {"range_end": b"z"}, {"key": b"r/none"}, {"key": b"r0", "range_end": b"r/"},
                   {"key": b"r/", "range_end": b"r/"}, {"key": b"r/b", "range_end": b"\0", "count_only": True},
                   {"key": b"\0", "range_end": b"\0", "limit": 1, "keys_only": True}):  # fmt: skip
        yield "KV/Range", Range(**fields)
    for fields in (
        {"limit": 1}, {"limit": -1}, {"limit": 3}, {"limit": MOST}, {"revision": -1}, {"revision": at(2)},
        {"revision": at(100)}, {"revision": MOST}, {"revision": LEAST}, {"count_only": True}, {"keys_only": True},
        {"count_only": True, "keys_only": True}, {"count_only": True, "limit": 1}, {"sort_order": 1}, {"sort_order": 2},
        {"sort_order": 2, "sort_target": 1}, {"sort_target": 1}, {"sort_target": 2}, {"sort_target": 3},
        {"sort_target": 4}, {"sort_order": 2, "sort_target": 4}, {"sort_order": 2, "limit": 1}, {"serializable": True},
        {"min_mod_revision": at(3)}, {"max_mod_revision": at(3)}, {"min_create_revision": at(3)},
        {"max_create_revision": at(3)}, {"min_mod_revision": -1}, {"max_mod_revision": -1}, {"max_create_revision": -1},
        {"min_mod_revision": at(3), "limit": 1}, {"min_mod_revision": at(5), "max_mod_revision": at(2)},
        {"min_mod_revision": at(3), "count_only": True}, {"min_mod_revision": MOST},
        {"sort_order": 2, "limit": 1, "count_only": True},
    ):  # fmt: skip
        yield "KV/Range", Range(key=b"r/", range_end=b"r0", **fields)
    for fields in ({}, {"range_end": b"x"}, {"key": b"r/none"}, {"key": b"r/c", "range_end": b"r/a"},
                   {"key": b"r/a", "prev_kv": True}, {"key": b"r/", "range_end": b"r0", "prev_kv": True}):  # fmt: skip
        yield "KV/DeleteRange", Delete(**fields)


def compares(at: Revision) -> Iterator[Request]:
    """Comparisons of each target and each kind, on an existing key, a missing key and ranges. Target 3 is the value."""
    k = b"c/a"
    yield "KV/Put", Put(key=k, value=b"1")
    for fields in (
        {}, {"key": k}, {"key": k, "target": 3}, {"key": k, "target": 3, "value": b"1"},
        {"key": b"c/none", "target": 3, "value": b""}, {"key": k, "version": -1, "result": 1},
        {"key": b"c/", "range_end": b"c0", "version": 1}, {"key": b"c0", "range_end": b"c/", "version": 0},
        {"key": b"c/x", "range_end": b"c/y", "target": 3, "value": b""}, {"range_end": b"c/"},
        *({"key": key, "target": target} for key in (k, b"c/none") for target in range(5)),
        *({"key": k, "result": result, "version": 1} for result in range(4)),
    ):  # fmt: skip
        yield "KV/Txn", Txn(compare=[Compare(**fields)], success=[get(key=k)])
    yield "KV/DeleteRange", Delete(key=k)


def transactions(at: Revision) -> Iterator[Request]:
    """Transactions with invalid operations, two writes of one key, nesting, and sizes around the limit of 128."""
    k = b"t/a"
    everything = {"key": b"t/", "range_end": b"t0"}
    from_there = {"key": b"t/", "range_end": b"\0"}
    yield "KV/Txn", Txn()
    yield "KV/Txn", Txn(failure=[Op()])
    for operations in (
        [Op()], [put(key=k)], [put(key=k), put(key=k)], [put(key=k), delete(key=k)], [delete(key=k), put(key=k)],
        [delete(key=k), delete(key=k)], [delete(**everything), put(key=k)], [delete(**from_there), put(key=k)],
        [put()], [get()], [delete()], [get(key=k, revision=at(1000))], [put(key=k), get(key=k, revision=at(1000))],
        [put(key=k, lease=77)], [put(key=k, lease=-77)], [put(key=k, ignore_value=True, value=b"x")],
        [put(key=k, ignore_lease=True, lease=3)], [put(key=b"t/none", ignore_value=True)],
        [put(key=k, prev_kv=True, value=b"5"), get(key=k), delete(key=k, prev_kv=True), get(key=k)],
        [inner(success=[put(key=k, value=b"n"), get(key=k)]), get(key=k)], [inner(success=[put(key=k)]), put(key=k)],
        [inner(compare=[Compare(key=k, version=5)], success=[put(key=k)], failure=[inner(success=[get(key=k)])])],
        [inner()], [get(key=k)] * 128, [get(key=k)] * 129, [*[get(key=k)] * 100, inner(success=[get(key=k)] * 28)],
    ):  # fmt: skip
        yield "KV/Txn", Txn(success=operations)
    yield "KV/Txn", Txn(failure=[get(key=k)] * 129)
    yield "KV/Txn", Txn(compare=[Compare(key=k)] * 129)
    yield "KV/DeleteRange", Delete(**everything)


def long_keys(at: Revision) -> Iterator[Request]:
    """A key of 1 MB in each kind of request, and then puts just below and above the limit of 1.5 MiB."""
    long = b"l" * 1_000_000
    lease = lease_pb2.LeaseGrantRequest(ID=1234, TTL=100)
    yield "Lease/LeaseGrant", lease
    yield "KV/Put", Put(key=long, value=b"v", lease=1234)
    yield "KV/Put", Put(key=long, prev_kv=True, lease=1234)
    yield "KV/Range", Range(key=long)
    yield "KV/Range", Range(key=long, range_end=long + b"\0", count_only=True)
    yield "KV/Range", Range(key=long, revision=at(1))
    yield "KV/Txn", Txn(compare=[Compare(key=long, version=2)], success=[get(key=b"l")])
    yield "Watch/Watch", [watch(key=long, start_revision=at(2)), NOTHING]
    yield "Lease/LeaseTimeToLive", lease_pb2.LeaseTimeToLiveRequest(ID=1234, keys=True)
    yield "Lease/LeaseRevoke", lease_pb2.LeaseRevokeRequest(ID=1234)
    yield "KV/Range", Range(key=b"l", range_end=b"m")
    yield "KV/Put", Put(key=b"l" * 1_500_000)
    yield "KV/Put", Put(key=b"l" * 1_572_870)
    yield "KV/Put", Put(key=b"l", value=bytes(1_572_870))
    yield "KV/DeleteRange", Delete(key=b"l", range_end=b"m")


def compactions(at: Revision) -> Iterator[Request]:
    """Compactions at invalid, future and repeated revisions, and then reads and hashes around the compact revision."""
    for _ in range(5):
        yield "KV/Put", Put(key=b"co")
    for revision in (-1, at(1000), MOST, LEAST, at(2), at(2), at(1), 0):
        yield "KV/Compact", kv_pb2.CompactionRequest(revision=revision)
    yield "KV/Compact", kv_pb2.CompactionRequest(revision=at(3), physical=True)
    for revision in (at(1), at(3)):
        yield "KV/Range", Range(key=b"co", revision=revision)
        yield "KV/Txn", Txn(success=[get(key=b"co", revision=revision)])
    # At the compacted revisions at(2) and at(3), the hashes differ on purpose; see docs/start/etcd.md.
    for revision in (0, at(1), at(4), at(5), at(1000), MOST):
        yield "Maintenance/HashKV", maintenance_pb2.HashKVRequest(revision=revision)
    yield "KV/DeleteRange", Delete(key=b"co")


def leases(at: Revision) -> Iterator[Request]:
    """Leases with negative, extreme, repeated and unknown IDs, and with extreme TTLs."""
    grant = lease_pb2.LeaseGrantRequest
    look = lease_pb2.LeaseTimeToLiveRequest
    keep = lease_pb2.LeaseKeepAliveRequest
    some = (5, -5, -1, LEAST, MOST)
    for lease in (*some, 5, -5):
        yield "Lease/LeaseGrant", grant(ID=lease, TTL=100)
    for number, ttl in enumerate((0, -7, LEAST, 9_000_000_000, 9_000_000_001, MOST), 6):
        yield "Lease/LeaseGrant", grant(ID=number, TTL=ttl)
    yield "Lease/LeaseGrant", grant(ID=5, TTL=MOST)
    for lease in some:
        yield "KV/Put", Put(key=b"le/%d" % lease, lease=lease)
    yield "KV/Put", Put(key=b"le/second", lease=-1)
    yield "KV/Range", Range(key=b"le/", range_end=b"le0")
    for compared in (Compare(lease=-5), Compare(lease=0, result=Compare.LESS)):
        compared.key, compared.target = b"le/-5", Compare.LEASE
        yield "KV/Txn", Txn(compare=[compared])
    for lease in (*some, 0, 77, -77):
        yield "Lease/LeaseTimeToLive", look(ID=lease, keys=True)
        yield "Lease/LeaseKeepAlive", keep(ID=lease)
    yield "Lease/LeaseTimeToLive", look(ID=-1)
    for lease in (-1, -1, 0, 77, 5, -5, LEAST, MOST, 9):
        yield "Lease/LeaseRevoke", lease_pb2.LeaseRevokeRequest(ID=lease)
        yield "KV/Range", Range(key=b"le/", range_end=b"le0", keys_only=True)


def alarms(at: Revision) -> Iterator[Request]:
    """Raises, lists and clears alarms, and tries writes while one is active. Alarm 1 is NOSPACE, and 2 is CORRUPT."""
    on = {"action": 1}
    off = {"action": 2}
    for fields in (
        {}, off, {**off, "alarm": 1}, {**off, "alarm": 1, "memberID": 5}, {**on, "alarm": 1, "memberID": 5},
        {**on, "alarm": 1, "memberID": 5}, {**on, "alarm": 1, "memberID": 6}, {**on, "alarm": 1, "memberID": MOST}, {},
        {"alarm": 1}, {"alarm": 2}, {**off, "alarm": 1, "memberID": 6}, {**off, "alarm": 1, "memberID": 6},
        {**off, "alarm": 2, "memberID": 5}, {},
    ):  # fmt: skip
        yield "Maintenance/Alarm", maintenance_pb2.AlarmRequest(**fields)
    yield "KV/Put", Put(key=b"al")
    for operations in ({"success": [put(key=b"al")]}, {"failure": [put(key=b"al")]}, {"success": [delete(key=b"al")]}):
        yield "KV/Txn", Txn(**operations)
    yield "KV/DeleteRange", Delete(key=b"al")
    yield "Lease/LeaseGrant", lease_pb2.LeaseGrantRequest(ID=4, TTL=100)
    for fields in ({**off, "alarm": 1, "memberID": 5}, {**off, "alarm": 1, "memberID": MOST}, {}):
        yield "Maintenance/Alarm", maintenance_pb2.AlarmRequest(**fields)
    yield "KV/Put", Put(key=b"al")
    yield "Maintenance/Alarm", maintenance_pb2.AlarmRequest(action=1, memberID=5, alarm=2)  # type: ignore[arg-type]
    yield "KV/Put", Put(key=b"al")
    yield "KV/DeleteRange", Delete(key=b"al")
    yield "Lease/LeaseRevoke", lease_pb2.LeaseRevokeRequest(ID=4)
    yield "KV/Compact", kv_pb2.CompactionRequest(revision=at(1))
    yield "Maintenance/Alarm", maintenance_pb2.AlarmRequest(action=2, memberID=5, alarm=2)  # type: ignore[arg-type]
    yield "KV/DeleteRange", Delete(key=b"al")


def operators(at: Revision) -> Iterator[Request]:
    """Maintenance and membership requests, with unknown members and malformed URLs."""
    for target in (0, 55):
        yield "Maintenance/MoveLeader", maintenance_pb2.MoveLeaderRequest(targetID=target)
    yield "Maintenance/Defragment", maintenance_pb2.DefragmentRequest()
    # etcd may answer a change of membership before its Raft has marked it as applied, and until then drops the next
    # change in silence. A linearizable read is answered only after that mark.
    settle = "KV/Range", Range(key=b"absent")
    for urls in ([], [""], ["http://"], ["x"], ["http://127.0.0.1"], ["http://127.0.0.1:1/x"], ["127.0.0.1:5"]):
        yield "Cluster/MemberAdd", cluster_pb2.MemberAddRequest(peerURLs=urls)
        yield "Cluster/MemberUpdate", cluster_pb2.MemberUpdateRequest(ID=55, peerURLs=urls)
        yield settle
    for member in (0, 55):
        yield "Cluster/MemberRemove", cluster_pb2.MemberRemoveRequest(ID=member)
        yield settle
        yield "Cluster/MemberPromote", cluster_pb2.MemberPromoteRequest(ID=member)
        yield settle


def users(at: Revision) -> Iterator[Request]:
    """Requests about users and roles that do not exist or have no name, while authentication is off."""
    yield "Auth/Authenticate", auth_pb2.AuthenticateRequest()
    yield "Auth/Authenticate", auth_pb2.AuthenticateRequest(name="u", password="p")
    yield "Auth/AuthDisable", auth_pb2.AuthDisableRequest()
    yield "Auth/UserList", auth_pb2.AuthUserListRequest()
    yield "Auth/RoleList", auth_pb2.AuthRoleListRequest()
    for name in ("", "u"):
        yield "Auth/UserGet", auth_pb2.AuthUserGetRequest(name=name)
        yield "Auth/RoleGet", auth_pb2.AuthRoleGetRequest(role=name)
        yield "Auth/UserDelete", auth_pb2.AuthUserDeleteRequest(name=name)
        yield "Auth/RoleDelete", auth_pb2.AuthRoleDeleteRequest(role=name)
        yield "Auth/UserGrantRole", auth_pb2.AuthUserGrantRoleRequest(user=name, role=name)
        yield "Auth/UserRevokeRole", auth_pb2.AuthUserRevokeRoleRequest(name=name, role=name)
        yield "Auth/RoleRevokePermission", auth_pb2.AuthRoleRevokePermissionRequest(role=name, key=b"k")
        grant = auth_pb2.AuthRoleGrantPermissionRequest(name=name, perm=auth_pb2.Permission(key=b"k"))
        yield "Auth/RoleGrantPermission", grant
        yield "Auth/UserChangePassword", auth_pb2.AuthUserChangePasswordRequest(name=name, password="p")
    yield "Auth/UserAdd", auth_pb2.AuthUserAddRequest(password="p")
    yield "Auth/RoleAdd", auth_pb2.AuthRoleAddRequest()


def locks(at: Revision) -> Iterator[Request]:
    """Locks and elections with unknown leases, with a negative lease ID, and with keys that do not exist."""
    lock = lock_pb2.LockRequest
    campaign = election_pb2.CampaignRequest
    key = election_pb2.LeaderKey
    for lease in (5, -5):
        yield "Lock/Lock", lock(name=b"lo", lease=lease)
        yield "Election/Campaign", campaign(name=b"el", lease=lease)
    yield "Lease/LeaseGrant", lease_pb2.LeaseGrantRequest(ID=-255, TTL=100)
    yield "Lock/Lock", lock(name=b"lo", lease=-255)
    yield "KV/Range", Range(key=b"lo/", range_end=b"lo0")
    for gone in (b"", b"lo/none", b"lo/-ff", b"lo/-ff"):
        yield "Lock/Unlock", lock_pb2.UnlockRequest(key=gone)
    yield "Election/Campaign", campaign(name=b"el", lease=-255, value=b"v")
    yield "Election/Leader", election_pb2.LeaderRequest(name=b"el")
    yield "Election/Observe", election_pb2.LeaderRequest(name=b"el")
    yield "Election/Leader", election_pb2.LeaderRequest(name=b"el/none")
    for leader in (None, key(), key(name=b"el", key=b"el/none", rev=5, lease=4)):
        yield "Election/Proclaim", election_pb2.ProclaimRequest(leader=leader)
        yield "Election/Resign", election_pb2.ResignRequest(leader=leader)
    yield "Lease/LeaseRevoke", lease_pb2.LeaseRevokeRequest(ID=-255)


def watch(**fields: Any) -> watch_pb2.WatchRequest:
    return watch_pb2.WatchRequest(create_request=watch_pb2.WatchCreateRequest(**fields))


def watches(at: Revision) -> Iterator[Request]:
    """Watches with repeated and negative IDs, empty ranges, past and future revisions, and filters."""
    progress = watch_pb2.WatchRequest(progress_request=watch_pb2.WatchProgressRequest())
    cancel = watch_pb2.WatchRequest(cancel_request=watch_pb2.WatchCancelRequest(watch_id=-5))
    yield "KV/Put", Put(key=b"w", value=b"1")
    for requests in (
        [watch()], [watch(key=b"w", watch_id=5), watch(key=b"w", watch_id=5)], [watch(key=b"w", watch_id=-5), cancel],
        [watch(key=b"w", watch_id=-1)], [watch(key=b"x", range_end=b"w")], [watch(key=b"x", range_end=b"x")],
        [watch(range_end=b"x")], [watch(key=b"w", start_revision=at(1)), NOTHING],
        [watch(key=b"w", start_revision=at(100))], [watch(key=b"w", filters=[0, 1])], [watch(key=b"w", filters=[7])],
        [watch(key=b"w"), progress], [watch(key=b"w", watch_id=1), *[watch(key=b"w")] * 3],
    ):  # fmt: skip
        yield "Watch/Watch", requests
    yield "KV/DeleteRange", Delete(key=b"w")


def progress_without_a_watch(at: Revision) -> Iterator[Request]:
    yield "Watch/Watch", [watch_pb2.WatchRequest(progress_request=watch_pb2.WatchProgressRequest())]


STORIES: list[Story] = [
    puts, ranges, compares, transactions, long_keys, leases, alarms, operators, users, locks, watches, compactions,
]  # fmt: skip


@pytest.mark.parametrize("story", STORIES)
def test_answers_are_etcds(sides: tuple[Side, Side], story: Story) -> None:
    compare(sides, story)


@pytest.mark.parametrize("sides", ["etcd"], indirect=True)
def test_a_progress_request_without_a_watch_is_answered_as_by_3_4(sides: tuple[Side, Side]) -> None:
    """This story is compared only with etcd 3.4, whose answer raftkv follows."""
    compare(sides, progress_without_a_watch)


def compare(sides: tuple[Side, Side], story: Story) -> None:
    """Send a story to both servers, and fail with a list of the requests whose answers differ."""
    told = [side.tell(story) for side in sides]
    different = [
        f"{method} {str(request)[:300]}\n  etcd: {str(theirs)[:600]}\n  ours: {str(ours)[:600]}"
        for (method, request, theirs), (_, _, ours) in zip(*told, strict=True)
        if not is_same(method, theirs, ours)
    ]
    assert not different, "\n".join(different)


def is_same(method: str, theirs: list[Any], ours: list[Any]) -> bool:
    """Return whether etcd's answers and raftkv's are equal, apart from the differences that do not matter."""
    # etcd 3.4 lists alarms in any order, and without a header.
    if method == "Maintenance/Alarm" and isinstance(ours[0], dict):
        if "header" not in theirs[0]:
            ours[0].pop("header")
        theirs[0].get("alarms", []).sort(key=lambda alarm: int(alarm.get("memberID", 0)))
    # The remaining TTL depends on the clock, and etcd lists the keys of a lease in any order.
    if method == "Lease/LeaseTimeToLive" and "grantedTTL" in theirs[0]:
        assert abs(int(theirs[0].pop("TTL")) - int(ours[0].pop("TTL"))) < 60
        theirs[0].get("keys", []).sort(key=base64.b64decode)
    # Each server has a hash function of its own, and etcd has `hash_revision` only since 3.6.
    if method == "Maintenance/HashKV" and isinstance(ours[0], dict):
        ours[0].pop("hash_revision")
        for answer in (theirs[0], ours[0]):
            assert answer.pop("hash")
    # Where etcd has forgotten to give an error a code, only the texts must be equal.
    if isinstance(theirs[0], tuple) and theirs[0][0] == "UNKNOWN":
        return isinstance(ours[0], tuple) and theirs[0][1] == ours[0][1]
    return theirs == ours
