"""The transaction builder.

    await client.txn().when(Key("stock").value == b"1").then(Put("stock", "0")).otherwise(Get("stock")).commit()

`Key(...).version == 0` is a `Comparison`, not a bool. Using it as a bool raises TypeError.

This module also converts transactions to protobuf messages, and responses to results. The conversions take the client's
`Namespace`, a prefix that is added to the keys in requests and stripped from the keys in responses.

The `_fill` methods write a transaction directly into its protobuf request, and skip the fields that have their default
values. Passing submessages to protobuf constructors would copy them once for each level of nesting, which takes twice
as long.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Iterable
from dataclasses import KW_ONLY, dataclass
from typing import Any, Final, Generic, NoReturn, Protocol, Self, TypeAlias, TypeVar, cast

from raftkv._pb import kv_pb2
from raftkv.client.errors import InvalidRequest
from raftkv.client.keys import LeaseArg, Namespace, Text, lease_id_for_key, to_bytes
from raftkv.client.options import DEFAULT, Default, TimeoutArg
from raftkv.client.results import DeleteResult, OpResult, PutResult, RangeResult, TxnResult

Compare = kv_pb2.Compare
# The default limit of raftkv and etcd on the number of operations in a transaction.
TXN_OPS_MAX: Final = 128
_OPERATORS: Final = {"==": Compare.EQUAL, "!=": Compare.NOT_EQUAL, "<": Compare.LESS, ">": Compare.GREATER}
# The values that mean "not set" for a numeric argument. Other false values, such as "", must raise TypeError.
_UNSET: Final = (0, None)


@dataclass(frozen=True, slots=True)
class Comparison:
    """One condition of a transaction, created by comparing a field of a `Key`."""

    key: Text
    end: Text | None
    """The exclusive end of a range that starts at `key`."""
    prefix: bool
    """Whether to compare all keys that start with `key`."""
    field: str
    """The name of a property of `Key`, such as "version"."""
    operator: str
    """One of "==", "!=", "<" and ">"."""
    operand: int | bytes

    def __bool__(self) -> NoReturn:
        raise TypeError("a raftkv.Key comparison has no truth value; pass it to txn().when(...)")

    def _to_pb(self, namespace: Namespace) -> kv_pb2.Compare:
        """Convert to a protobuf message."""
        message = Compare()
        self._fill(message, namespace)
        return message

    def _fill(self, message: kv_pb2.Compare, namespace: Namespace) -> None:
        message.key, message.range_end = namespace.key_range(self.key, self.end, self.prefix)
        message.result = _OPERATORS[self.operator]
        operand = self.operand
        if isinstance(operand, bytes):
            message.target = Compare.VALUE
            message.value = operand
        elif self.field == "version":
            message.target = Compare.VERSION
            message.version = operand
        elif self.field == "create_revision":
            message.target = Compare.CREATE
            message.create_revision = operand
        elif self.field == "mod_revision":
            message.target = Compare.MOD
            message.mod_revision = operand
        else:
            message.target = Compare.LEASE
            message.lease = operand


class _Field:
    """A field of a `Key`. Comparing it with a value gives a `Comparison`."""

    __slots__ = ("_key", "_name")

    def __init__(self, key: Key, name: str) -> None:
        self._key = key
        self._name = name

    def _compare(self, operator: str, operand: object) -> Comparison:
        key = self._key
        if self._name == "value":
            if not isinstance(operand, (str, bytes)):
                raise TypeError(f"a value must be compared with str or bytes, not {type(operand).__name__}")
            return Comparison(key.key, key.end, key.prefix, self._name, operator, to_bytes(operand, "value"))
        if self._name == "lease":
            operand = lease_id_for_key(operand)  # type: ignore[arg-type]
        if not isinstance(operand, int) or isinstance(operand, bool):
            raise TypeError(f"{self._name} must be compared with an int, not {type(operand).__name__}")
        if not -(2**63) <= operand < 2**63:
            raise InvalidRequest(f"{self._name}: {operand} is not a signed 64-bit integer", code="INVALID_COMPARE")
        return Comparison(key.key, key.end, key.prefix, self._name, operator, operand)

    def __eq__(self, other: object) -> Comparison:  # type: ignore[override]
        return self._compare("==", other)

    def __ne__(self, other: object) -> Comparison:  # type: ignore[override]
        return self._compare("!=", other)

    def __lt__(self, other: int | Text) -> Comparison:
        return self._compare("<", other)

    def __gt__(self, other: int | Text) -> Comparison:
        return self._compare(">", other)

    # etcd's protocol has neither <= nor >=, so they are expressed as < the next higher value and > the next lower
    # value.

    def __le__(self, other: int | Text) -> Comparison:
        operand = self._compare("<", other).operand
        return self._compare("<", operand + b"\0" if isinstance(operand, bytes) else min(operand + 1, 2**63 - 1))

    def __ge__(self, other: int | Text) -> Comparison:
        operand = self._compare(">", other).operand
        if not isinstance(operand, bytes):
            return self._compare(">", max(operand - 1, -(2**63)))
        if not operand:
            return self._key.version > 0
        if not operand[-1]:
            return self._compare(">", operand[:-1])
        # No byte string lies directly below `operand`, so use a slightly lower bound that ends in 64 bytes of 0xff. The
        # result is wrong only for a longer value that begins with this bound, which UTF-8 text never does.
        return self._compare(">", operand[:-1] + bytes([operand[-1] - 1]) + b"\xff" * 64)

    def __repr__(self) -> str:
        return f"{self._key!r}.{self._name}"

    __hash__ = None  # type: ignore[assignment]


@dataclass(frozen=True, slots=True)
class Key:
    """A key whose value, version, revisions or lease a transaction compares. Each comparison is one condition.

    With `end` or `prefix`, the condition must hold for every key in that range.

    ```python
    client.put("stock/tea", "3")
    result = client.txn().when(raftkv.Key("stock/tea").value == "3").then(raftkv.Put("stock/tea", "2")).commit()
    assert result.succeeded
    ```

    etcd's protocol has no `>=` for values, so the SDK emulates it with `>`. The result is exact unless a value contains
    64 consecutive 0xff bytes, which text never does.
    """

    key: Text
    end: Text | None = None
    prefix: bool = False

    @property
    def version(self) -> _Field:
        """How many times the key was put since it was created; 0 if it does not exist."""
        return _Field(self, "version")

    @property
    def create_revision(self) -> _Field:
        """The revision in which the key was created; 0 if it does not exist."""
        return _Field(self, "create_revision")

    @property
    def mod_revision(self) -> _Field:
        """The revision of the key's last change; 0 if it does not exist."""
        return _Field(self, "mod_revision")

    @property
    def value(self) -> _Field:
        """The key's value. If the key does not exist, every comparison of its value is false."""
        return _Field(self, "value")

    @property
    def lease(self) -> _Field:
        """The key's lease; 0 if it has none or does not exist."""
        return _Field(self, "lease")


@dataclass(frozen=True, slots=True)
class Guard:
    """The condition that a lock is still held, for the `guards` of a write. `Lock.guard` returns it.

    The cluster checks the condition together with the write. If the lock was lost, the write changes nothing and raises
    `LockLost`. A write inside a lock's block has that lock's guard by default.

    ```python
    lock = client.lock("report").acquire()
    client.put("reports/latest", "done", guards=[lock.guard()])
    lock.release()
    ```
    """

    key: bytes
    """The lock's full key, which already starts with the client's namespace prefix."""
    token: int
    """The lock's fencing token, which is the create revision of its key."""

    def _compare(self) -> kv_pb2.Compare:
        """Convert to a transaction condition, which etcd supports too."""
        return Compare(key=self.key, target=Compare.CREATE, result=Compare.EQUAL, create_revision=self.token)

    def __call__(self) -> Self:
        """Return this guard, so that `ScheduledRun.guard`, an attribute, can be called like the method `Lock.guard`."""
        return self


class _HasGuard(Protocol):
    @property
    def guard(self) -> Callable[[], Guard]: ...


GuardArg: TypeAlias = Guard | _HasGuard
"""A `Guard`, or an object that provides one through its `guard` attribute.

Examples are a lock, a leadership, an election, and the recipes' `Permit`, `Claim`, `ScheduledRun` and `Attempt`.
"""
Guards: TypeAlias = GuardArg | Iterable[GuardArg] | Default
"""The argument `guards`: one `GuardArg`, or several. `DEFAULT` means the locks whose blocks the caller is inside."""


def guards_of(guards: Any) -> tuple[Guard, ...] | Default:
    """Convert a `guards` argument to a tuple of `Guard` objects. Raise LockLost for a lock that is not held.

    `DEFAULT` stays as it is, because the default guards are read anew for each request.
    """
    # A wrapper that passes on its own `guards=None` must not turn the fencing off.
    if guards is DEFAULT or guards is None:
        return Default.DEFAULT
    if not guards:
        return ()
    is_several = isinstance(guards, Iterable) and not isinstance(guards, str | bytes)
    return tuple(map(guard_of, guards if is_several else [guards]))


def guards_to_keep(guards: Any) -> Guards:
    """Resolve a `guards` argument now, as `guards_of` does, for a request that is sent later.

    By the time of that request, an iterator might be exhausted, and a lock might have been acquired again with a new
    token.
    """
    found = guards_of(guards)
    is_plain = isinstance(guards, Collection) and tuple(guards) == found
    # If the caller has passed a collection of `Guard` objects, keep that collection, because the caller may still add
    # to it.
    return cast("Guards", guards) if is_plain else found


def guard_of(given: Any) -> Guard:
    """Return the guard of one `GuardArg`. Raise LockLost for a lock that is not held."""
    # An object with a `token` is a `Guard`, or the protobuf message of a guard.
    if hasattr(given, "token"):
        return given  # type: ignore[no-any-return]
    # If the caller has passed the method `lock.guard` without calling it, use its lock.
    given = getattr(given, "__self__", given)
    if not callable(guard := getattr(given, "guard", None)):
        raise TypeError(f"guards takes locks, elections, runs and their guards, not {type(given).__name__}")
    return guard()  # type: ignore[no-any-return]


@dataclass(frozen=True, slots=True)
class Put:
    """An operation of a transaction that writes a key. The arguments are those of `AsyncClient.put`.

    ```python
    client.txn().then(raftkv.Put("from", "90"), raftkv.Put("to", "10")).commit()  # both or neither
    ```
    """

    key: Text
    value: Text = b""
    lease: LeaseArg = 0
    prev: bool = False
    """Whether to return the previous key-value pair."""
    ignore_value: bool = False
    ignore_lease: bool = False

    def _to_pb(self, namespace: Namespace) -> kv_pb2.PutRequest:
        """Convert to a protobuf message."""
        message = kv_pb2.PutRequest()
        self._fill(message, namespace)
        return message

    def _fill(self, message: kv_pb2.PutRequest, namespace: Namespace) -> None:
        message.key = namespace.prefixed_key(self.key)
        message.value = to_bytes(self.value, "value")
        if (lease := lease_id_for_key(self.lease)) not in _UNSET:
            message.lease = lease
        if self.prev:
            message.prev_kv = self.prev
        if self.ignore_value:
            message.ignore_value = self.ignore_value
        if self.ignore_lease:
            message.ignore_lease = self.ignore_lease


@dataclass(frozen=True, slots=True)
class Get:
    """An operation of a transaction that reads a key or a range. The arguments are those of `AsyncClient.range`.

    ```python
    result = client.txn().then(raftkv.Get("orders/", prefix=True), raftkv.Get("stock/", prefix=True)).commit()
    orders, stock = result.results  # from the same revision
    ```
    """

    key: Text
    end: Text | None = None
    prefix: bool = False
    limit: int = 0
    keys_only: bool = False
    count_only: bool = False
    revision: int = 0

    def _to_pb(self, namespace: Namespace) -> kv_pb2.RangeRequest:
        """Convert to a protobuf message."""
        message = kv_pb2.RangeRequest()
        self._fill(message, namespace)
        return message

    def _fill(self, message: kv_pb2.RangeRequest, namespace: Namespace) -> None:
        message.key, message.range_end = namespace.key_range(self.key, self.end, self.prefix)
        if self.limit not in _UNSET:
            message.limit = self.limit
        if self.keys_only:
            message.keys_only = self.keys_only
        if self.count_only:
            message.count_only = self.count_only
        if self.revision not in _UNSET:
            message.revision = self.revision


@dataclass(frozen=True, slots=True)
class Delete:
    """An operation of a transaction that deletes a key or a range. The arguments are those of `AsyncClient.delete`.

    ```python
    client.txn().then(raftkv.Delete("pending/17"), raftkv.Put("done/17", "tea")).commit()  # both or neither
    ```
    """

    key: Text
    # `Delete("a", "b")` looks like the deletion of two keys, so "b" must become neither `end` nor `prefix`.
    _: KW_ONLY
    end: Text | None = None
    prefix: bool = False
    prev: bool = False
    """Whether to return the deleted key-value pairs."""

    def _to_pb(self, namespace: Namespace) -> kv_pb2.DeleteRangeRequest:
        """Convert to a protobuf message."""
        message = kv_pb2.DeleteRangeRequest()
        self._fill(message, namespace)
        return message

    def _fill(self, message: kv_pb2.DeleteRangeRequest, namespace: Namespace) -> None:
        message.key, message.range_end = namespace.key_range(self.key, self.end, self.prefix)
        if self.prev:
            message.prev_kv = self.prev


@dataclass(frozen=True, slots=True)
class Branches:
    """A whole transaction, as data for `commit`. It can be an operation of another transaction (etcd >= 3.3).

    The operations in `then` run if all conditions in `when` hold, and otherwise those in `otherwise` run.

    ```python
    create = raftkv.Branches(when=(raftkv.Key("color").version == 0,), then=(raftkv.Put("color", "green"),))
    client.txn().then(create, raftkv.Get("color")).commit()
    ```
    """

    when: tuple[Comparison, ...] = ()
    then: tuple[Op, ...] = ()
    otherwise: tuple[Op, ...] = ()

    def _writes(self) -> bool:
        """Return whether any branch writes. A transaction without writes is a read and is safe to retry."""
        for op in (*self.then, *self.otherwise):
            if op._writes() if isinstance(op, Branches) else not isinstance(op, Get):
                return True
        return False

    def _to_pb(self, namespace: Namespace) -> kv_pb2.TxnRequest:
        """Convert to a protobuf message."""
        message = kv_pb2.TxnRequest()
        self._fill(message, namespace)
        return message

    def _fill(self, message: kv_pb2.TxnRequest, namespace: Namespace) -> None:
        for comparison in self.when:
            comparison._fill(message.compare.add(), namespace)
        if self.then:
            _fill_branch(message.success.add, self.then, namespace)
        if self.otherwise:
            _fill_branch(message.failure.add, self.otherwise, namespace)


@dataclass(frozen=True, slots=True)
class Bundle(Branches):
    """Unconditional operations of a recipe. The last one is left out if an earlier bundle of the same branch has it.

    Several bundles can therefore need the same write, although a transaction may not write a key twice.
    """

    namespace: bytes = b""
    """The namespace of the recipe's client, which applies whichever client commits the bundle."""


Op: TypeAlias = Put | Get | Delete | Branches
"""An operation of a transaction."""


def _fill_branch(add: Callable[[], kv_pb2.RequestOp], ops: tuple[Op, ...], namespace: Namespace) -> None:
    tails: tuple[tuple[bytes, Op], ...] = ()
    for op in ops:
        if type(op) is not Bundle:
            _fill_op(add(), op, namespace)
        elif (tail := (op.namespace, op.then[-1])) in tails:
            _fill_op(add(), Branches(then=op.then[:-1]), Namespace(op.namespace))
        else:
            tails += (tail,)
            _fill_op(add(), op, Namespace(op.namespace))


def _fill_op(message: kv_pb2.RequestOp, op: Op, namespace: Namespace) -> None:
    if isinstance(op, Put):
        op._fill(message.request_put, namespace)
    elif isinstance(op, Get):
        op._fill(message.request_range, namespace)
    elif isinstance(op, Delete):
        op._fill(message.request_delete_range, namespace)
    else:
        # Mark the field as set, because the nested transaction may be empty.
        message.request_txn.SetInParent()
        op._fill(message.request_txn, namespace)


# The result of `commit`: a `TxnResult`, or an awaitable that returns a `TxnResult`.
_CommitResult = TypeVar("_CommitResult")


class TxnBuilder(Generic[_CommitResult]):
    """Builds a transaction. `commit` sends it; the other methods return the builder."""

    __slots__ = ("_otherwise", "_send", "_then", "_when")

    def __init__(self, send: Callable[[Branches, TimeoutArg], _CommitResult]) -> None:
        # The client's function that executes a transaction.
        self._send = send
        self._when: tuple[Comparison, ...] = ()
        self._then: tuple[Op, ...] = ()
        self._otherwise: tuple[Op, ...] = ()

    def __repr__(self) -> str:
        counts = f"when={len(self._when)} then={len(self._then)} otherwise={len(self._otherwise)}"
        return f"<Txn {counts}, sent by commit()>"

    @property
    def branches(self) -> Branches:
        """The transaction built so far, which can be nested in another transaction."""
        return Branches(self._when, self._then, self._otherwise)

    def when(self, *comparisons: Comparison) -> Self:
        """Add conditions, all of which must hold. Without conditions, the `then` branch is always executed."""
        for comparison in comparisons:
            if not isinstance(comparison, Comparison):
                raise TypeError(f"when() takes comparisons of Key(...), not {comparison!r}")
        self._when += comparisons
        return self

    def then(self, *ops: Op | TxnBuilder[_CommitResult]) -> Self:
        """Add operations to execute if all conditions hold."""
        self._then += _to_ops("then", ops)
        return self

    def otherwise(self, *ops: Op | TxnBuilder[_CommitResult]) -> Self:
        """Add operations to execute if some condition does not hold."""
        self._otherwise += _to_ops("otherwise", ops)
        return self

    def commit(self, *, timeout: TimeoutArg = DEFAULT) -> _CommitResult:
        """Send the transaction. The operations of the chosen branch are executed atomically, in one revision.

        Args:
            timeout: overrides the client's timeout for this call.
        Raises:
            InvalidRequest: too many operations, a key put twice, ...
            OutcomeUnknown: the transaction contains writes, and its response did not arrive.
            Unavailable: nothing was executed.
        """
        return self._send(self.branches, timeout)


def _to_ops(method_name: str, ops: tuple[object, ...]) -> tuple[Op, ...]:
    converted: list[Op] = []
    for op in ops:
        if isinstance(op, (Put, Get, Delete, Branches)):
            converted.append(op)
        elif isinstance(op, TxnBuilder):
            converted.append(op.branches)
        else:
            raise TypeError(f"{method_name}() takes Put, Get, Delete or a transaction, not {op!r}")
    return tuple(converted)


Txn: TypeAlias = TxnBuilder[Awaitable[TxnResult]]
"""What `AsyncClient.txn()` returns."""


def range_result(response: kv_pb2.RangeResponse, namespace: Namespace, revision: int, age: float = 0.0) -> RangeResult:
    """Convert a RangeResponse. `age` is an upper bound on the staleness of its data, in seconds."""
    return RangeResult(
        tuple(map(namespace.unprefixed_item, response.kvs)), response.count, response.more, revision, age
    )


def put_result(response: kv_pb2.PutResponse, namespace: Namespace, revision: int) -> PutResult:
    """Convert a PutResponse."""
    return PutResult(revision, namespace.unprefixed_item(response.prev_kv) if response.HasField("prev_kv") else None)


def delete_result(response: kv_pb2.DeleteRangeResponse, namespace: Namespace, revision: int) -> DeleteResult:
    """Convert a DeleteRangeResponse."""
    return DeleteResult(response.deleted, revision, tuple(map(namespace.unprefixed_item, response.prev_kvs)))


def txn_result(response: kv_pb2.TxnResponse, namespace: Namespace, revision: int) -> TxnResult:
    """Convert a TxnResponse.

    Only the outermost response has the revision in its header, so `revision` is passed down to nested responses.
    """
    results: list[OpResult] = []
    for op in response.responses:
        kind = op.WhichOneof("response")
        if kind == "response_range":
            results.append(range_result(op.response_range, namespace, revision))
        elif kind == "response_put":
            results.append(put_result(op.response_put, namespace, revision))
        elif kind == "response_delete_range":
            results.append(delete_result(op.response_delete_range, namespace, revision))
        elif kind == "response_txn":
            results.append(txn_result(op.response_txn, namespace, revision))
    return TxnResult(response.succeeded, revision, tuple(results))
