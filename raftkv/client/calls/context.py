"""`ClientContext` holds a client's connections and settings, and makes its RPCs."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Final
from weakref import WeakValueDictionary

from raftkv.client.calls.caller import RpcCaller
from raftkv.client.calls.key_mutex import KeyMutex
from raftkv.client.connections.routing import RoutingPurpose
from raftkv.client.keys import Namespace
from raftkv.client.options import Consistency

# These enum members are cached because Python looks them up slowly.
_READ: Final = RoutingPurpose.READ
_STALE_READ: Final = RoutingPurpose.STALE_READ


@dataclass(frozen=True, slots=True)
class ClientContext(RpcCaller):
    """The settings of one client. Clones made by `with_options` have their own settings but share the `pool`."""

    # The namespace adds the client's prefix to each key, and removes the prefix from responses.
    namespace: Namespace
    consistency: Consistency  # the default for reads
    key_mutexes: WeakValueDictionary[bytes, KeyMutex] = field(default_factory=WeakValueDictionary, compare=False)

    def read_purpose(self, serializable: bool | None) -> RoutingPurpose:
        """Return the routing purpose for a read. If `serializable` is None, use the client's default consistency."""
        allows_stale = self.consistency == "serializable" if serializable is None else serializable
        return _STALE_READ if allows_stale else _READ
