"""Tries every call with every kind of permission, and the management of users, on one real node of raftkv or etcd.

A `Login` is one caller with its token. `await login(method, **fields)` makes a gRPC call, and `login.outcome(...)`
returns `OK` or the text of the error. `add_user` adds a user with a role of the same name, whose permissions are
READWRITE by default. The password is "secret of NAME". `enable` adds root, enables authentication and returns root's
login. `under(prefix)` is the range of a prefix, and `METHODS` has all methods of the API.

etcd 3.4 lacks some checks that raftkv has. In a row with `stricter`, it may let further callers pass. etcd 3.5.30 has
most of them, and further ones that raftkv makes with --strict-auth.
"""

from __future__ import annotations

import dataclasses
import itertools
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import grpc
import pytest
from google.protobuf.message_factory import GetMessageClass

from raftkv._pb import session_pb2
from raftkv.local import AsyncLocalCluster
from tests.compat.logins import BAD_TOKEN, DENIED, METHODS, NO_USER, OK, Login, under
from tests.support.clusters import COMMANDS
from tests.support.kinds import ALL_KINDS

pytestmark = pytest.mark.integration

KEY = {"key": b"app/k"}
PREFIX = under(b"app/")
# There is one user for each entry, with that name and those permissions.
PERMISSIONS: dict[str, list[dict[str, Any]]] = {
    "nothing": [],
    "elsewhere": [under(b"other/")],
    "one key": [KEY],
    "read": [{**PREFIX, "permType": "READ"}],
    "write": [{**PREFIX, "permType": "WRITE"}],
    "both": [PREFIX],
    "halves": [{"key": b"app/", "range_end": b"app/m"}, {"key": b"app/m", "range_end": b"app0"}],
    "all keys": [{"key": b"\0", "range_end": b"\0"}],
}
# These are the sets of callers that the rows allow. READ, WRITE and BOTH have that right for all of `PREFIX`.
ROOT = {"root"}
ALL_KEYS = ROOT | {"all keys"}
BOTH = ALL_KEYS | {"both", "halves"}
READ = BOTH | {"read"}
WRITE = BOTH | {"write"}
ONE = {"one key"}
USERS = ROOT | set(PERMISSIONS)
ANYONE = USERS | {"no token", "bad token"}
LEASE = 1
"""It has the key app/leased, so using the lease needs the right to that key."""
EMPTY_LEASE = 2
CHANGES_LEASES = {"LeaseRevoke", "Lock", "Campaign"}


@dataclasses.dataclass
class Row:
    """One request, and the callers that may make it. All other callers must be refused."""

    method: str
    fields: dict[str, Any]
    allowed: set[str]
    answer: str = OK
    """What the allowed callers get. Many rows name something that does not exist, so that they change nothing."""
    stricter: bool = False
    """Whether raftkv makes a check here that etcd 3.4 lacks."""

    def expected(self, caller: str) -> str:
        return (
            self.answer if caller in self.allowed else {"no token": NO_USER, "bad token": BAD_TOKEN}.get(caller, DENIED)
        )


def txn(branch: str = "success", **op: Any) -> dict[str, Any]:
    """Return the fields of a transaction with these operations in one branch, such as `txn(put=KEY)`."""
    return {branch: [{f"request_{name}": fields} for name, fields in op.items()]}


NO_SUCH_USER = "etcdserver: user name not found"
NO_SUCH_ROLE = "etcdserver: role name not found"
NO_SUCH_MEMBER = "etcdserver: member not found"
LEADER = {"leader": {"name": b"app/e", "key": b"app/e/7", "rev": 1}}
TABLE = [
    Row("Range", KEY, READ | ONE),
    Row("Range", {**KEY, "serializable": True}, READ | ONE),
    Row("Range", PREFIX, READ),
    Row("Range", {**PREFIX, "count_only": True}, READ),
    Row("Range", {"key": b"app/", "range_end": b"app1"}, ALL_KEYS),
    Row("Range", {**KEY, "range_end": b"\0"}, ALL_KEYS),
    Row("Put", {**KEY, "value": b"v"}, WRITE | ONE),
    Row("Put", {"key": b"app0", "value": b"v"}, ALL_KEYS),
    Row("Put", {**KEY, "prev_kv": True}, BOTH | ONE),
    Row("Put", {**KEY, "lease": LEASE}, WRITE),
    Row("DeleteRange", KEY, WRITE | ONE),
    Row("DeleteRange", {**KEY, "prev_kv": True}, BOTH | ONE),
    Row("DeleteRange", under(b"app/k"), WRITE),
    Row("Txn", {"compare": [KEY]}, READ | ONE),
    Row("Txn", {"compare": [PREFIX], **txn(put=KEY)}, BOTH),
    Row("Txn", txn(range=PREFIX), READ),
    Row("Txn", txn(put=KEY), WRITE | ONE),
    Row("Txn", txn("failure", put=KEY), WRITE | ONE),
    Row("Txn", txn(put=KEY, range=PREFIX), BOTH),
    Row("Txn", txn(delete_range={**KEY, "prev_kv": True}), BOTH | ONE),
    Row("Txn", txn(put={**KEY, "prev_kv": True}), BOTH | ONE, stricter=True),
    Row("Txn", txn(put={**KEY, "lease": LEASE}), WRITE, stricter=True),
    Row("Txn", txn(txn=txn(put=KEY)), WRITE | ONE, stricter=True),
    Row("Txn", txn(txn=txn(range=KEY)), READ | ONE, stricter=True),
    Row(
        "Compact",
        {"revision": 1 << 40},
        ROOT,
        "etcdserver: mvcc: required revision is a future revision",
        stricter=True,
    ),
    Row("Watch", {"create_request": KEY}, READ | ONE),
    Row("Watch", {"create_request": PREFIX}, READ),
    Row("Watch", {"create_request": {**KEY, "range_end": b"\0"}}, ALL_KEYS, stricter=True),
    Row("LeaseGrant", {"TTL": 600}, USERS, stricter=True),
    Row("LeaseRevoke", {"ID": LEASE}, WRITE),
    Row("LeaseRevoke", {"ID": EMPTY_LEASE}, USERS, stricter=True),
    Row("LeaseKeepAlive", {"ID": LEASE}, WRITE, stricter=True),
    Row("LeaseTimeToLive", {"ID": LEASE}, USERS, stricter=True),
    Row("LeaseTimeToLive", {"ID": LEASE, "keys": True}, READ, stricter=True),
    Row("LeaseLeases", {}, USERS, stricter=True),
    Row("Lock", {"name": b"app/l", "lease": EMPTY_LEASE}, BOTH),
    Row("Unlock", {"key": b"app/l/7"}, WRITE),
    Row("Campaign", {"name": b"app/c", "lease": EMPTY_LEASE}, BOTH),
    Row("Proclaim", LEADER, BOTH, "election: not leader"),
    Row("Resign", LEADER, BOTH),
    Row("Leader", {"name": b"app/e"}, READ),
    Row("Observe", {"name": b"app/e"}, READ, stricter=True),
    Row("MemberList", {}, ANYONE),
    # The test replaces "OWN" by the node's own peer URLs.
    Row("MemberAdd", {"peerURLs": ["OWN"]}, ROOT, "etcdserver: Peer URLs already exists"),
    Row("MemberRemove", {"ID": 7}, ROOT, NO_SUCH_MEMBER),
    Row("MemberUpdate", {"ID": 7, "peerURLs": ["OWN"]}, ROOT, NO_SUCH_MEMBER),
    Row("MemberPromote", {"ID": 7}, ROOT, NO_SUCH_MEMBER),
    Row("Status", {}, ANYONE),
    Row("Alarm", {}, USERS, stricter=True),
    Row("Alarm", {"action": "DEACTIVATE", "memberID": 7, "alarm": "NOSPACE"}, ROOT, stricter=True),
    Row("Defragment", {}, ROOT),
    Row("Hash", {}, ROOT),
    Row("HashKV", {}, ROOT),
    Row("Snapshot", {}, ROOT),
    Row("MoveLeader", {"targetID": 7}, ROOT, "etcdserver: bad leader transferee", stricter=True),
    Row("Authenticate", {"name": "read", "password": "secret of read"}, ANYONE),
    Row("AuthEnable", {}, ROOT),
    Row("UserAdd", {"name": "read", "password": "p", "options": {}}, ROOT, "etcdserver: user name already exists"),
    Row("UserGet", {"name": "read"}, ROOT | {"read"}),
    Row("UserList", {}, ROOT),
    Row("UserDelete", {"name": "x"}, ROOT, NO_SUCH_USER),
    Row("UserChangePassword", {"name": "x", "password": "p"}, ROOT, NO_SUCH_USER),
    Row("UserGrantRole", {"user": "read", "role": "x"}, ROOT, NO_SUCH_ROLE),
    Row("UserRevokeRole", {"name": "read", "role": "write"}, ROOT, "etcdserver: role is not granted to the user"),
    Row("RoleAdd", {"name": "read"}, ROOT, "etcdserver: role name already exists"),
    Row("RoleGet", {"role": "read"}, ROOT | {"read"}),
    Row("RoleList", {}, ROOT),
    Row("RoleDelete", {"role": "x"}, ROOT, NO_SUCH_ROLE),
    Row("RoleGrantPermission", {"name": "x", "perm": KEY}, ROOT, NO_SUCH_ROLE),
    Row("RoleRevokePermission", {"role": "read", **KEY}, ROOT, "etcdserver: permission is not granted to the role"),
    # This must be the last row, because it succeeds for root, who is the last caller.
    Row("AuthDisable", {}, ROOT),
]
GUARDED = {"guards": [{"key": b"app/l/7", "token": 1}]}
"""A guard of a lock that nobody holds. Checking it needs the right to read its key."""
LOCK_LOST = "raftkv: lock lost: its key is gone or has another owner"
NOT_IN_3_4 = [
    Row("RangeStream", PREFIX, READ),
    Row("Range", {**PREFIX, "max_staleness_us": 10**9}, READ),
    Row("Put", {**KEY, **GUARDED}, BOTH, LOCK_LOST),
    Row("DeleteRange", {**KEY, **GUARDED}, BOTH, LOCK_LOST),
    Row("Txn", GUARDED, READ, LOCK_LOST),
    Row("Lock", {"name": b"app/l", "lease": 7, "fence": 2}, BOTH, "mutex: session is expired"),
    Row("MemberReplace", {"ID": 7}, ROOT, NO_SUCH_MEMBER),
    Row("Downgrade", {}, ROOT, "raftkv: Downgrade: there is no earlier version of raftkv to go back to"),
    Row("ConfirmSnapshot", {}, ROOT),
    Row("AuthStatus", {}, ANYONE),
    Row("QuotaSet", {"prefix": b"q/", "max_keys": 1}, ROOT),
    Row("QuotaDelete", {"prefix": b"q/"}, ROOT),
    Row("QuotaList", {}, USERS),
    Row("Sizes", PREFIX, READ),
    Row("Sizes", KEY, READ | ONE),
    Row("Sizes", {"key": b"app/", "range_end": b"app1"}, ALL_KEYS),
    Row("Largest", {}, ROOT),
]
STRICT = {"MemberList": USERS, "Status": USERS, "AuthStatus": ROOT, "LeaseLeases": ROOT}
"""Who is allowed with --strict-auth, which follows etcd 3.5.30, except for that version's bug in Status."""
SESSION_METHODS = {
    name.removeprefix("SESSION_METHOD_").title().replace("_", ""): number
    for name, number in session_pb2.SessionMethod.items()
}


@pytest.fixture(params=[*ALL_KINDS, pytest.param("raftkv-strict", marks=pytest.mark.full)])
def kind(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture
async def anonymous(kind: str, tmp_path: Path) -> AsyncIterator[Login]:
    """A caller without a token, at a new node of that kind. Authentication is still off."""
    command = (*COMMANDS["raftkv"], "--strict-auth") if kind == "raftkv-strict" else COMMANDS[kind]
    async with (
        AsyncLocalCluster(1, directory=tmp_path, command=command, arguments=["--bcrypt-cost", "4"]) as cluster,
        grpc.aio.insecure_channel(cluster.endpoints[0]) as channel,
    ):
        yield Login(channel)


def table_of(kind: str) -> list[Row]:
    """Return the rows that apply to this kind of server."""
    rows = NOT_IN_3_4 + TABLE
    if kind.startswith("etcd"):
        rows = [row for row in NOT_IN_3_4 if (kind, row.method) == ("etcd-3.5", "AuthStatus")] + TABLE
    if kind in ("etcd-3.5", "raftkv-strict"):
        strict = STRICT | ({"Status": ROOT} if kind == "etcd-3.5" else {})
        rows = [dataclasses.replace(row, allowed=strict.get(row.method, row.allowed)) for row in rows]
    return rows


async def renew_leases(root: Login) -> None:
    """Create `LEASE` with its key and `EMPTY_LEASE` anew, because an earlier call may have changed them."""
    for lease in (LEASE, EMPTY_LEASE):
        await root.outcome("LeaseRevoke", ID=lease)
        await root("LeaseGrant", ID=lease, TTL=600)
    await root("Put", key=b"app/leased", lease=LEASE)


def test_the_table_has_every_call() -> None:
    """Only raftkv's `Stream` has no row. It carries other requests, and the next test sends those through it too."""
    assert {row.method for row in TABLE + NOT_IN_3_4} == set(METHODS) - {"Stream"}


async def test_every_call_against_every_right(kind: str, anonymous: Login) -> None:
    """Each caller makes the request of each row, and gets the row's answer or the right refusal."""
    for name, permissions in PERMISSIONS.items():
        await anonymous.add_user(name, *permissions)
    root = await anonymous.enable()
    callers = {"no token": anonymous, "bad token": Login(anonymous.channel, root.token[:8])}
    callers |= {name: await anonymous.log_in(name) for name in (*PERMISSIONS, "root")}
    own_urls = (await root("MemberList")).members[0].peerURLs
    # The election app/e needs a leader, so that `Leader` and `Observe` have an answer.
    await root("Put", key=b"app/e/1")
    await renew_leases(root)
    wrong = []
    for row, (name, caller) in itertools.product(table_of(kind), callers.items()):
        ways = [(row.method, {**row.fields, "peerURLs": own_urls} if "peerURLs" in row.fields else row.fields)]
        if kind.startswith("raftkv") and row.method in SESSION_METHODS:
            payload = GetMessageClass(METHODS[row.method].input_type)(**row.fields).SerializeToString()
            ways.append(("Stream", {"requests": [{"method": SESSION_METHODS[row.method], "payload": payload}]}))
        for method, fields in ways:
            outcome = await caller.outcome(method, **fields)
            if outcome != row.expected(name) and not (
                kind.startswith("etcd") and is_etcd_quirk(kind, row, name, outcome)
            ):
                wrong.append(f"{method} {row.fields} by {name}: {outcome}")
            if outcome == OK and row.method in CHANGES_LEASES:
                await renew_leases(root)
    assert not wrong, "\n".join(wrong)


def lax_in_3_5(row: Row) -> set[str]:
    """The further callers that 3.5.30 lets pass. It lists leases to those who may read all their keys."""
    return {"Watch": READ | ONE, "Observe": ANYONE, "LeaseLeases": READ}.get(row.method, set())


def is_etcd_quirk(kind: str, row: Row, caller: str, outcome: str) -> bool:
    """Return whether an unexpected outcome is one of etcd's known deviations from the table."""
    if (row.method, caller) == ("Authenticate", "bad token"):
        return outcome == BAD_TOKEN
    # In the Maintenance service, etcd sends the text of its inner error, which begins with "auth: ".
    is_lax = row.stricter and (kind == "etcd" or caller in lax_in_3_5(row))
    return outcome.replace("auth: ", "etcdserver: ") == row.expected(caller) or (is_lax and outcome == row.answer)


async def test_users_and_roles_are_managed_as_in_etcd(anonymous: Login) -> None:
    # Authentication needs the user root with the role root, and neither can be removed while it is on.
    assert await anonymous.outcome("AuthEnable") == "etcdserver: root user does not exist"
    await anonymous("UserAdd", name="root", password="secret of root", options={})
    assert await anonymous.outcome("AuthEnable") == "etcdserver: root user does not have root role"
    await anonymous("RoleAdd", name="root")
    await anonymous("UserGrantRole", user="root", role="root")
    await anonymous("AuthEnable")
    root = await anonymous.log_in("root")
    for method, fields in (
        ("UserDelete", {"name": "root"}),
        ("RoleDelete", {"role": "root"}),
        ("UserRevokeRole", {"name": "root", "role": "root"}),
    ):
        assert await root.outcome(method, **fields) == "etcdserver: invalid auth management"
    # A wrong password and an unknown user get the same error.
    for name in ("root", "nobody"):
        outcome = await anonymous.outcome("Authenticate", name=name, password="wrong")
        assert outcome == "etcdserver: authentication failed, invalid user ID or password"

    # A second permission for a key replaces the first. The type 2 is READWRITE, and 0 is READ.
    await root.add_user("zoë", {"key": b"b"}, {"key": b"a"}, {"key": b"b", "permType": "READ"})
    await root("UserGrantRole", user="zoë", role="zoë")
    assert [(each.key, each.permType) for each in (await root("RoleGet", role="zoë")).perm] == [(b"a", 2), (b"b", 0)]
    assert (await root("UserList")).users == (await root("RoleList")).roles == ["root", "zoë"]
    assert (await root("UserGet", name="zoë")).roles == ["zoë"]
    user = await root.log_in("zoë")
    assert await user.outcome("Put", key=b"a") == OK
    # A revoked permission takes effect at once, and a deleted role leaves its users.
    await root("RoleRevokePermission", role="zoë", key=b"a")
    assert await user.outcome("Put", key=b"a") == DENIED
    await root("RoleDelete", role="zoë")
    assert (await root("UserGet", name="zoë")).roles == []
    # A change of the password ends the user's tokens, and so does a deletion, even if the name is used again.
    await root("UserChangePassword", name="zoë", password="secret of zoë")
    assert await user.outcome("Range", key=b"b") == BAD_TOKEN
    user = await root.log_in("zoë")
    await root("UserDelete", name="zoë")
    await root.add_user("zoë", {"key": b"b"})
    assert await user.outcome("Range", key=b"b") == BAD_TOKEN

    # Disabling authentication ends all tokens.
    await root("AuthDisable")
    assert await anonymous.outcome("Put", key=b"a") == OK
    await anonymous("AuthEnable")
    assert await root.outcome("UserList") == BAD_TOKEN
