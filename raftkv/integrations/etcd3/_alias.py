"""Makes the adapter answer to the name `etcd3`, for libraries whose imports cannot be edited."""

from __future__ import annotations

import sys
from types import ModuleType
from typing import Final

PACKAGE: Final = __name__.rpartition(".")[0]
SUBMODULES: Final = (
    "client",
    "etcdrpc",
    "events",
    "exceptions",
    "leases",
    "locks",
    "members",
    "transactions",
    "utils",
    "watch",
)


def install_as_etcd3() -> None:
    """Make `import etcd3` and the imports of its submodules give the adapter, even if python-etcd3 is installed.

    A second call changes nothing. A file named `etcd3.py` may make the call, and is then replaced by the adapter.

    Raises:
        RuntimeError: another `etcd3` has been imported. Its users would keep its classes, and not recognize ours.
    """
    package = sys.modules[PACKAGE]
    other = sys.modules.get("etcd3")
    if other not in (None, package) and vars(other) is not sys._getframe(1).f_globals:
        raise RuntimeError(f"{other!r} is already imported: call install_as_etcd3() before anything imports etcd3")
    for name in SUBMODULES:
        sys.modules[f"etcd3.{name}"] = sys.modules[f"{PACKAGE}.{name}"]
    for name in ("kv_pb2", "rpc_pb2"):
        sys.modules[f"etcd3.etcdrpc.{name}"] = sys.modules[f"{PACKAGE}.etcdrpc"]
    sys.modules["etcd3"] = package


class Package(ModuleType):
    """The class of the package, which completes a plain `sys.modules["etcd3"] = adapter`.

    After that assignment, Python loads a submodule a second time and stores the copy in the package. The copy's classes
    would match no event and no exception, and the module `client` would replace the callable.
    """

    def __setattr__(self, name: str, value: object) -> None:
        if name in SUBMODULES and isinstance(value, ModuleType) and value.__name__ == f"etcd3.{name}":
            install_as_etcd3()
            vars(value).update(vars(sys.modules[value.__name__]))  # the import under way returns the copy
        else:
            super().__setattr__(name, value)
