"""Finds the local cluster that this user has started with `raftkv cluster up`.

A client that was given no endpoints uses the nodes of that cluster.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from raftkv.client.connections.addresses import DEFAULT_ENDPOINT


@dataclass(frozen=True, slots=True)
class LocalNodes:
    """The nodes of the running local cluster. Both mappings are empty if no local cluster is running."""

    names: Mapping[str, str]  # address -> name
    # The environment variables that make a client connect to these nodes.
    variables: Mapping[str, str]

    def name_at(self, address: str) -> str:
        """Return the name of the node at `host:port`, or ""."""
        return self.names.get(_numeric(address), "")

    @property
    def default_endpoints(self) -> tuple[str, ...]:
        """The endpoints for a client that was given none.

        These are all the local nodes if one of them listens at `DEFAULT_ENDPOINT`, and otherwise only that address.
        """
        return tuple(self.names) if DEFAULT_ENDPOINT in self.names else (DEFAULT_ENDPOINT,)


def find_local_nodes() -> LocalNodes:
    """Return the nodes of the running local cluster, as its state file lists them. Never raises."""
    # The import is lazy, because a client that can reach its own endpoints never needs it.
    from raftkv.common.stored_cluster import StoredCluster

    stored = StoredCluster.find_running()
    if stored is None:
        return LocalNodes({}, {})
    return LocalNodes({_numeric(stored.client(node)): node.name for node in stored.nodes}, stored.client_environment())


def _numeric(address: str) -> str:
    return address.replace("localhost:", "127.0.0.1:") if address.startswith("localhost:") else address
