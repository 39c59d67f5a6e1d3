"""Makes the adapter importable under the name `etcd3`, for libraries whose imports cannot be edited."""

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
    """Make `import etcd3` and imports of its submodules load this adapter, even if python-etcd3 is installed.

    A second call changes nothing. You can also call this from your own file `etcd3.py`, whose module is then replaced
    by the adapter.

    Raises:
        RuntimeError: another module named `etcd3` has already been imported. Code that uses that module would keep its
            classes, and would not recognize those of the adapter.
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
    """The module class of the adapter's package, which makes a plain `sys.modules["etcd3"] = adapter` work.

    After that assignment, importing `etcd3.events` or another submodule makes Python load the submodule a second time
    and store the copy in the package. The copy's classes would not match the adapter's events and exceptions, and the
    submodule `client` would replace the callable `client`. This class intercepts the copy and calls `install_as_etcd3`
    instead.
    """

    def __setattr__(self, name: str, value: object) -> None:
        if name in SUBMODULES and isinstance(value, ModuleType) and value.__name__ == f"etcd3.{name}":
            install_as_etcd3()
            # The import that is in progress returns the duplicate module, so give the duplicate the contents of the
            # original.
            vars(value).update(vars(sys.modules[value.__name__]))
        else:
            super().__setattr__(name, value)
