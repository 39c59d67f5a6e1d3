"""The conditions and operations of a python-etcd3 transaction. Each is built as the corresponding SDK object."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, ClassVar

import raftkv
from raftkv import Comparison, Op, Text
from raftkv.integrations.etcd3.utils import lease_to_id

if TYPE_CHECKING:
    from raftkv.integrations.etcd3.leases import Lease

__all__ = ["BaseCompare", "Create", "Delete", "Get", "Mod", "Put", "Transactions", "Txn", "Value", "Version"]


class BaseCompare:
    """A field of a key, or of all keys in a range. Comparing it with `==`, `!=`, `<` or `>` gives a condition."""

    _name: ClassVar[str]

    def __init__(self, key: Text, range_end: Text | None = None) -> None:
        self._field = getattr(raftkv.Key(key, range_end or None), self._name)

    def _compare(self, operator: str, operand: Text | int) -> Comparison:
        comparison: Comparison = getattr(self._field, operator)(operand if self._name == "value" else int(operand))
        return comparison

    def __eq__(self, other: Text | int) -> Comparison:  # type: ignore[override]
        return self._compare("__eq__", other)

    def __ne__(self, other: Text | int) -> Comparison:  # type: ignore[override]
        return self._compare("__ne__", other)

    def __lt__(self, other: Text | int) -> Comparison:
        return self._compare("__lt__", other)

    def __gt__(self, other: Text | int) -> Comparison:
        return self._compare("__gt__", other)


class Value(BaseCompare):
    _name = "value"


class Version(BaseCompare):
    _name = "version"


class Create(BaseCompare):
    _name = "create_revision"


class Mod(BaseCompare):
    _name = "mod_revision"


def Put(key: Text, value: Text, lease: Lease | int | None = None, prev_kv: bool = False) -> raftkv.Put:
    return raftkv.Put(key, value, lease_to_id(lease), prev_kv)


def Get(key: Text, range_end: Text | None = None) -> raftkv.Get:
    return raftkv.Get(key, range_end or None)


def Delete(key: Text, range_end: Text | None = None, prev_kv: bool = False) -> raftkv.Delete:
    return raftkv.Delete(key, end=range_end or None, prev=prev_kv)


def Txn(
    compare: Iterable[Comparison], success: Iterable[Op] | None = None, failure: Iterable[Op] | None = None
) -> raftkv.Branches:
    branches = raftkv.Branches(tuple(compare), tuple(success or ()), tuple(failure or ()))
    if not all(isinstance(each, Comparison) for each in branches.when):
        raise ValueError("compare: each entry needs one of ==, !=, < and >, as in transactions.version(key) > 0")
    if not all(isinstance(each, Op) for each in branches.then + branches.otherwise):
        raise TypeError("success and failure: each entry must come from transactions.put, get, delete or txn")
    return branches


class Transactions:
    """Creates the conditions and operations for `Etcd3Client.transaction`. It is available as `client.transactions`.

    ```python
    with Etcd3Client() as etcd:
        etcd.put("stock/tea", "3")
        sold, _ = etcd.transaction(
            compare=[etcd.transactions.value("stock/tea") == "3"],
            success=[etcd.transactions.put("stock/tea", "2")],
        )
        assert sold
    ```
    """

    value = Value
    version = Version
    create = Create
    mod = Mod
    put = staticmethod(Put)
    get = staticmethod(Get)
    delete = staticmethod(Delete)
    txn = staticmethod(Txn)
