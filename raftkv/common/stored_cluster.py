"""Reads a local cluster's state file, by which clients find its nodes. `raftkv.local.layout` writes the file."""

from __future__ import annotations

import dataclasses
import json
from pathlib import Path
from typing import Any, Self

from raftkv.common import supervisor_record
from raftkv.common.host_port import join_host_port
from raftkv.common.user_text import read_env_variable

# The name is not plain "tls", because a user may have a folder of that name.
TLS_FOLDER = "cluster-tls"
STATE_FILE = "cluster.json"
STATE_FILE_VERSION = 1


class UnsupportedVersion(ValueError):
    """The state file has a format that this version cannot read."""


@dataclasses.dataclass(frozen=True, slots=True)
class NodeSpec:
    """One node: its name and ports."""

    name: str
    client_port: int
    peer_port: int


@dataclasses.dataclass(frozen=True, slots=True)
class NodeSettings:
    """The --config file of the last `raftkv cluster up`, and the names of the settings taken from
    its table `[node]`.
    """

    file: str = ""
    names: tuple[str, ...] = ()


@dataclasses.dataclass(frozen=True, slots=True)
class StoredCluster:
    """What a client needs to know to reach a local cluster."""

    directory: Path
    host: str
    nodes: tuple[NodeSpec, ...]
    tls: bool = False
    """Whether all ports have mutual TLS."""
    settings: NodeSettings = dataclasses.field(default_factory=NodeSettings)

    @classmethod
    def read(cls, directory: Path) -> tuple[Self, dict[str, Any] | None]:
        """Return the cluster and its supervisor's record. A damaged file raises ValueError, KeyError or TypeError."""
        content = json.loads((directory / STATE_FILE).read_text())
        if content["version"] != STATE_FILE_VERSION:
            raise UnsupportedVersion(f"unsupported version {content['version']} (expected {STATE_FILE_VERSION})")
        nodes = tuple(NodeSpec(node["name"], node["client_port"], node["peer_port"]) for node in content["nodes"])
        config = content.get("config") or {}
        settings = NodeSettings(config.get("file", ""), tuple(config.get("names", ())))
        return cls(directory, content["host"], nodes, content.get("tls", False), settings), content["supervisor"]

    @classmethod
    def find_running(cls, directory: Path | None = None) -> Self | None:
        """Return the cluster that is running in `directory` or the default one, or None. Never raises."""
        try:
            cluster, supervisor = cls.read(directory or directory_from_environment())
            return cluster if supervisor and supervisor_record.is_alive(supervisor) else None
        except OSError, RuntimeError, ValueError, KeyError, TypeError, AttributeError:
            return None

    def client(self, node: NodeSpec) -> str:
        """Return the node's client address (host:port)."""
        return join_host_port(self.host, node.client_port)

    def client_files(self) -> dict[str, str]:
        """Return the client's TLS file paths, keyed by "cacert", "cert" and "key". Return {} without TLS.

        "root" in the file names is the user that the certificate identifies.
        """
        names = {"cacert": "ca.pem", "cert": "root.pem", "key": "root-key.pem"} if self.tls else {}
        return {option: str(self.directory / TLS_FOLDER / name) for option, name in names.items()}

    def client_environment(self) -> dict[str, str]:
        """Return the environment variables that point the CLI and the SDK at this cluster."""
        endpoints = ",".join(("https://" if self.tls else "") + self.client(node) for node in self.nodes)
        return {
            f"RAFTKV_{name.upper()}": text for name, text in {"endpoints": endpoints, **self.client_files()}.items()
        }


def directory_from_environment() -> Path:
    """Return $RAFTKV_CLUSTER_DIR, or else $XDG_STATE_HOME/raftkv/cluster.

    Raise RuntimeError if the path depends on a home directory that cannot be determined.
    """
    if configured_directory := read_env_variable("RAFTKV_CLUSTER_DIR"):
        return Path(configured_directory).expanduser()
    state_home = read_env_variable("XDG_STATE_HOME") or Path.home() / ".local" / "state"
    return Path(state_home).expanduser() / "raftkv" / "cluster"
