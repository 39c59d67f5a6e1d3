"""Finds the cluster that `raftkv cluster up` runs for this user, whose nodes a client without endpoints uses."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from raftkv.client.connections.addresses import DEFAULT_ENDPOINT


@dataclass(frozen=True, slots=True)
class LocalNodes:
    """The nodes of the running local cluster. There are none if it does not run."""

    names: Mapping[str, str]  # address -> name
    variables: Mapping[str, str]  # the environment that points a client at them

    def name_at(self, address: str) -> str:
        """Return the name of the node at `host:port`, or ""."""
        return self.names.get(_numeric(address), "")

    @property
    def default_endpoints(self) -> tuple[str, ...]:
        """The endpoints of a client that was given none. Nodes count only if the default address is one of theirs."""
        return tuple(self.names) if DEFAULT_ENDPOINT in self.names else (DEFAULT_ENDPOINT,)


def find_local_nodes() -> LocalNodes:
    """Read the local cluster's state file. Never raises."""
    from raftkv.common.stored_cluster import StoredCluster  # not needed by a client that reaches its endpoints

    stored = StoredCluster.find_running()
    if stored is None:
        return LocalNodes({}, {})
    return LocalNodes({_numeric(stored.client(node)): node.name for node in stored.nodes}, stored.client_environment())


def _numeric(address: str) -> str:
    return address.replace("localhost:", "127.0.0.1:") if address.startswith("localhost:") else address
