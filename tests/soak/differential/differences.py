"""The only ways in which raftkv may answer differently from etcd 3.4 and 3.5. Each row quotes its line of the manual.

A row is a function of an `Exchange`. It returns the answer that raftkv must give, or `SAME` to leave that to the later
rows and finally to etcd. It may edit the request before etcd gets it. If a row answers without reading `theirs`, etcd
never gets the request, so a write that only etcd would accept does not set the servers apart.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import cached_property
from typing import Any, NamedTuple

from raftkv._pb.auth_pb2 import Permission
from raftkv._pb.kv_pb2 import Compare, RangeRequest, RequestOp, TxnRequest
from raftkv._pb.watch_pb2 import WatchResponse
from tests.compat.logins import BAD_TOKEN, DENIED, NO_USER
from tests.soak.differential.server import Answer, Server, Status

SAME = object()
ETCD, AUTH = "docs/start/etcd.md", "docs/operate/auth.md"


@dataclass
class Exchange:
    """A request that raftkv has answered."""

    caller: str
    method: str
    request: Any
    ours: Answer
    etcd: Server
    auth_enabled: bool
    send_to_etcd: Callable[[str, str, Any], Answer]

    @cached_property
    def theirs(self) -> Answer:
        return self.send_to_etcd(self.caller, self.method, self.request)

    def succeeded(self, *methods: str) -> bool:
        return self.method in methods and not isinstance(self.ours, Status) and not isinstance(self.theirs, Status)

    def refusal(self, method: str, /, **fields: Any) -> Any:
        """Return etcd's reason to refuse this caller a request that has no effect, or `SAME`."""
        answer = self.etcd.ask(self.caller, method, **fields)
        return answer if isinstance(answer, Status) and answer.message in (NO_USER, BAD_TOKEN, DENIED) else SAME

    def refusal_of(self, *operations: Any) -> Any:
        """The same for operations, which go into a branch that does not run."""
        distinct = {operation.SerializeToString(): operation for operation in operations}.values()
        refusals = (self.refusal("Txn", failure=[operation]) for operation in distinct)
        return next((refusal for refusal in refusals if refusal is not SAME), SAME)

    def keys_of(self, lease: int) -> list[bytes]:
        return list(self.etcd.inspect("LeaseTimeToLive", ID=lease, keys=True).keys) if lease else []

    def transactions(self) -> list[TxnRequest]:
        def within(txn: TxnRequest) -> Iterator[TxnRequest]:
            yield txn
            for operation in (*txn.success, *txn.failure):
                if operation.HasField("request_txn"):
                    yield from within(operation.request_txn)

        return list(within(self.request)) if self.method == "Txn" else []

    def operations(self, kind: str) -> list[Any]:
        """The requests of this kind in a transaction, at any depth."""
        operations = (operation for txn in self.transactions() for operation in (*txn.success, *txn.failure))
        return [getattr(each, f"request_{kind}") for each in operations if each.HasField(f"request_{kind}")]


class Difference(NamedTuple):
    page: str
    quote: str
    answer: Callable[[Exchange], Any] | None
    """None if `pair.py` or `sequences.py` allows for it, where a comment has the quote."""


def _is_invalid(x: Exchange) -> bool:
    """Whether validation has refused the request. It comes before permissions, and etcd has to agree."""
    texts = ["key is not provided", "is provided", "too many operations", "duplicate key"]
    if any(RequestOp() in (*txn.success, *txn.failure) for txn in x.transactions()):
        texts.append("key not found")
    return isinstance(x.ours, Status) and any(text in x.ours.message for text in texts)


def _refused_with(x: Exchange, text: str) -> Any:
    """For a request that is invalid only for raftkv. If it has another fault too, either error will do."""
    is_expected = _is_invalid(x) or (isinstance(x.ours, Status) and text in x.ours.message)
    return x.ours if is_expected and x.ours.code == "INVALID_ARGUMENT" else Status("INVALID_ARGUMENT", text)


def watch_refusal(refusal: Status) -> str:
    return f"rpc error: code = {refusal.code.title().replace('_', '')} desc = {refusal.message}"


def _watch_refused(x: Exchange, reason: str) -> WatchResponse:
    header = x.etcd.header()
    return WatchResponse(header=header, watch_id=-1, created=True, canceled=True, cancel_reason=reason)


def _ignored_token(x: Exchange) -> Any:
    if not x.auth_enabled or x.method == "Authenticate":
        x.caller = "nobody"
    return SAME


def _login_first(x: Exchange) -> Any:
    if not x.auth_enabled or x.method in ("Authenticate", "Watch"):
        return SAME
    refusal = x.refusal("Range", key=b"z", serializable=True)
    return SAME if refusal is SAME or refusal.message == DENIED else refusal


def _unknown_sort(x: Exchange) -> Any:
    for each in [x.request] if x.method == "Range" else x.operations("range"):
        if each.sort_order > RangeRequest.DESCEND or each.sort_target > RangeRequest.VALUE:
            return _refused_with(x, "etcdserver: invalid sort option")
    return SAME


def _unknown_compare(x: Exchange) -> Any:
    for compare in (compare for txn in x.transactions() for compare in txn.compare):
        if compare.result > Compare.NOT_EQUAL or compare.target > Compare.LEASE:
            return _refused_with(x, "compare.")
    return SAME


def _is_empty_range(request: Any) -> bool:
    return request.range_end not in (b"", b"\0") and (request.key or b"\0") >= request.range_end


def _checked_span(request: Any) -> dict[str, bytes]:
    return {"key": request.key or b"\0", "range_end": b"" if _is_empty_range(request) else request.range_end}


def _refusal_of_parts(x: Exchange) -> Any:
    """Ask etcd about each permission that a transaction, read or delete needs."""
    puts = x.operations("put")
    deletes = [x.request] if x.method == "DeleteRange" else x.operations("delete_range")
    reads = [x.request] if x.method == "Range" else x.operations("range")
    reads += (compare for txn in x.transactions() for compare in txn.compare)
    return x.refusal_of(
        *(RequestOp(request_range=_checked_span(read)) for read in reads),
        *(RequestOp(request_delete_range={**_checked_span(each), "prev_kv": each.prev_kv}) for each in deletes),
        *(RequestOp(request_range={"key": put.key}) for put in puts if put.prev_kv),
        *(RequestOp(request_put={"key": key}) for put in puts for key in (put.key, *x.keys_of(put.lease))),
    )


def _right_to_empty_range(x: Exchange) -> Any:
    if not x.auth_enabled or _is_invalid(x):
        return SAME
    if x.method == "Watch" and _is_empty_range(create := x.request.create_request):
        refusal = x.refusal("Range", **_checked_span(create))
        return _watch_refused(x, "mvcc: watcher range is empty" if refusal is SAME else watch_refusal(refusal))
    spans = (
        [x.request] if x.method in ("Range", "DeleteRange") else x.operations("range") + x.operations("delete_range")
    )
    if not any(map(_is_empty_range, (*spans, *(compare for txn in x.transactions() for compare in txn.compare)))):
        return SAME
    refusal, x.caller = _refusal_of_parts(x), "admin"
    return refusal


def _unchecked_in_txn(x: Exchange) -> Any:
    return _refusal_of_parts(x) if x.auth_enabled and x.method == "Txn" and not _is_invalid(x) else SAME


def _unchecked_end_of_watch(x: Exchange) -> Any:
    if x.auth_enabled and x.method == "Watch" and (create := x.request.create_request).range_end == b"\0":
        refusal = x.refusal("Range", key=create.key or b"\0", range_end=b"\0")
        return SAME if refusal is SAME else _watch_refused(x, watch_refusal(refusal))
    return SAME


def _open_to_anyone(x: Exchange) -> Any:
    if not x.auth_enabled:
        return SAME
    if x.method == "LeaseKeepAlive":
        return x.refusal_of(*(RequestOp(request_put={"key": key}) for key in x.keys_of(x.request.ID)))
    if x.method == "LeaseTimeToLive" and x.request.keys:
        return x.refusal_of(*(RequestOp(request_range={"key": key}) for key in x.keys_of(x.request.ID)))
    needs_root = x.method == "Compact" or (x.method, x.etcd.kind) == ("LeaseLeases", "etcd-3.5")  # --strict-auth
    return x.refusal("UserList") if needs_root else SAME


def _negative_revision_in_txn(x: Exchange) -> Any:
    for each in x.operations("range"):
        each.revision = max(0, each.revision)
    return SAME


def _put_needs_deleted_key(x: Exchange) -> Any:
    if x.ours == Status("INVALID_ARGUMENT", "etcdserver: key not found"):
        for key in (put.key for put in x.operations("put") if put.ignore_value or put.ignore_lease):
            for delete in x.operations("delete_range"):
                if delete.key <= key and (key == delete.key or key < delete.range_end or delete.range_end == b"\0"):
                    return x.ours
    return SAME


def _negative_start(x: Exchange) -> Any:
    if x.method != "Watch" or (create := x.request.create_request).start_revision >= 0:
        return SAME
    if _is_empty_range(create) or (x.auth_enabled and x.refusal("Range", **_checked_span(create)) is not SAME):
        create.start_revision = 0  # or 3.5 would report this fault first
        return SAME
    return _watch_refused(x, "etcdserver: mvcc: required revision has been compacted")


def _leases_by_id(x: Exchange) -> Any:
    if x.succeeded("LeaseLeases"):
        x.theirs.leases.sort(key=lambda lease: lease.ID)
    return SAME


def _lease_keys_sorted(x: Exchange) -> Any:
    if x.succeeded("LeaseTimeToLive"):
        x.theirs.keys.sort()
    return SAME


def _invalid_permission(x: Exchange) -> Any:
    if x.method != "RoleGrantPermission" or (x.auth_enabled and x.refusal("UserList") is not SAME):
        return SAME
    if not x.request.HasField("perm"):
        return Status("INVALID_ARGUMENT", "etcdserver: permission not given")
    perm = x.request.perm
    if perm.permType <= Permission.READWRITE and not _is_empty_range(perm):
        return SAME
    role = x.etcd.ask(x.caller, "RoleGet", role=x.request.name)
    return role if isinstance(role, Status) else Status("INVALID_ARGUMENT", "etcdserver: invalid auth management")


def _permission_replaced(x: Exchange) -> Any:
    if x.method == "RoleGrantPermission":
        perm = x.request.perm
        x.etcd.ask(x.caller, "RoleRevokePermission", role=x.request.name, key=perm.key, range_end=perm.range_end)
    return SAME


def _long_password(x: Exchange) -> Any:
    is_stored = x.method == "UserChangePassword" or (x.method == "UserAdd" and not x.request.options.no_password)
    if not is_stored or len(x.request.password.encode()) <= 72:
        return SAME
    if x.method == "UserAdd" and not x.request.name:
        x.request.password = "p"  # or 3.5 would report this fault first
        return SAME
    refusal = x.refusal("UserList") if x.auth_enabled else SAME
    return _refused_with(x, "password") if refusal is SAME else refusal


def _changed_to_empty_password(x: Exchange) -> Any:
    if x.method == "UserChangePassword" and not x.request.password and x.etcd.kind == "etcd":
        x.request.password = "nobody tries this one"
    return SAME


def _login_with_empty_password(x: Exchange) -> Any:
    if x.method == "Authenticate" and not x.request.password:
        x.request.password = "nobody has this one"
    return SAME


def _root_role(x: Exchange) -> Any:
    if x.succeeded("RoleGet") and x.request.role == "root":
        del x.theirs.perm[:]
        x.theirs.perm.add(permType=Permission.READWRITE, range_end=b"\0")
    return SAME


def _without_password(x: Exchange) -> Any:
    if x.method == "UserChangePassword" and x.request.name == "certified" and not isinstance(x.theirs, Status):
        return Status("INVALID_ARGUMENT", "etcdserver: invalid auth management")
    if x.method == "Authenticate" and isinstance(x.theirs, Status) and "no password user" in x.theirs.message:
        return Status("INVALID_ARGUMENT", "etcdserver: authentication failed, invalid user ID or password")
    return SAME


DIFFERENCES = (
    Difference(AUTH, "Rejects invalid tokens in a login, or while authentication is disabled", _ignored_token),
    Difference(AUTH, "Validates a request before its token", _login_first),
    Difference(ETCD, "`Range` with unknown `sort_order` or `sort_target`", _unknown_sort),
    Difference(ETCD, "`Compare` with unknown `result` or `target`", _unknown_compare),
    Difference(ETCD, "Transaction that deletes a key, then puts it with", _put_needs_deleted_key),
    Difference(AUTH, "Allows a request for an empty range", _right_to_empty_range),
    Difference(AUTH, "Does not check nested transactions, `prev_kv` and leases of puts", _unchecked_in_txn),
    Difference(AUTH, "or the end of open-ended watches", _unchecked_end_of_watch),
    Difference(AUTH, "Lets anyone compact", _open_to_anyone),
    Difference(ETCD, "Negative `revision` in a transaction", _negative_revision_in_txn),
    Difference(ETCD, "Watch from a negative revision", _negative_start),
    Difference(ETCD, "`LeaseLeases`", _leases_by_id),
    Difference(ETCD, "Keys in `LeaseTimeToLive`", _lease_keys_sorted),
    Difference(AUTH, "Accepts a permission with an empty range or unknown type", _invalid_permission),
    Difference(AUTH, "May keep the old permission", _permission_replaced),
    Difference(AUTH, "Ignores the rest of a password after 72 bytes", _long_password),
    Difference(AUTH, "Accepts the empty password after a change to it", _changed_to_empty_password),
    Difference(AUTH, "Accepts the empty password of a user who was added with it", _login_with_empty_password),
    Difference(AUTH, "Lists only the permissions granted to the `root` role", _root_role),
    Difference(AUTH, "a user who has no password", _without_password),
    Difference(AUTH, "Keeps a watch after revocation", None),
    Difference(ETCD, "Equal values of the `sort_target`", None),
    Difference(ETCD, "Progress request while a watch lags or starts in the future", None),
    Difference(ETCD, "Events of several revisions", None),
    Difference(ETCD, "Event of a key that one transaction deletes and puts again", None),
    Difference(ETCD, "Watch from the compact revision", None),
    Difference(ETCD, "Watch cancelled by compaction", None),
)


def expected_answer(x: Exchange) -> Answer:
    x.request = copy.deepcopy(x.request)
    for difference in DIFFERENCES:
        if difference.answer and (answer := difference.answer(x)) is not SAME:
            return answer
    return x.theirs
