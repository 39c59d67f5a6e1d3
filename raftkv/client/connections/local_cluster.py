"""Finds the local cluster that this user has started with `raftkv cluster up`.

A client that was given no endpoints uses the nodes of that cluster, but only if one of them has the default address.
If none has, the client refuses to use the other server there. The command line uses the cluster at any address.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from raftkv.client.connections.addresses import DEFAULT_ENDPOINT, DEFAULT_PORT
from raftkv.common.user_text import shell_word

# A node that listens at any of these addresses accepts the connections to `DEFAULT_ENDPOINT`.
_DEFAULT_LISTENERS: Final = frozenset({DEFAULT_ENDPOINT, f"0.0.0.0:{DEFAULT_PORT}", f"[::]:{DEFAULT_PORT}"})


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
    def export_command(self) -> str:
        """The shell command that makes clients connect to these nodes."""
        return " ".join(["export", *(f"{name}={shell_word(value)}" for name, value in self.variables.items())])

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


def default_address_problem() -> str:
    """Return why a client without endpoints must not use the default address, or "" if it may."""
    local = find_local_nodes()
    if not local.names or not _DEFAULT_LISTENERS.isdisjoint(local.names):
        return ""
    return (
        f"none were given, and the default address {DEFAULT_ENDPOINT} is not that of your local cluster, which the "
        f"`raftkv` command uses. To use the local cluster, run `{local.export_command}` before the program. To use the "
        f"other server, run `export RAFTKV_ENDPOINTS={DEFAULT_ENDPOINT}`, or pass that address to the client"
    )


def _numeric(address: str) -> str:
    return address.replace("localhost:", "127.0.0.1:") if address.startswith("localhost:") else address
