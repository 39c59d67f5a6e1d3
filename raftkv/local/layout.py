"""Describes a local cluster's nodes, ports and files, and reads and writes its state file.

The "supervisor" is the process that starts and controls the nodes. It accepts commands on its control socket.

A cluster directory DIR contains:

DIR/cluster.json    the state file: the node list, plus the running supervisor's pid and control socket
DIR/cluster.lock    locked by the supervisor
DIR/upgrade.lock    locked by a new supervisor while it takes over the nodes from the old one, to upgrade raftkv
DIR/supervisor.log  stdout and stderr of a supervisor that runs in the background
DIR/code/           a copy of the code that the nodes run (see node_code.py)
DIR/cluster-tls/    with TLS: the certificates of the nodes and of a client (see certificates.py)
DIR/n1/node.log     the node's log, one JSON object per line
DIR/n1/data/        the node's data directory

The directory may also hold the user's files. The module `cluster_files` distinguishes them from raftkv's files.
"""

from __future__ import annotations

import contextlib
import dataclasses
import difflib
import json
import os
from pathlib import Path
from typing import TYPE_CHECKING, Any

from raftkv.common.file_sync import sync_descriptor
from raftkv.common.host_port import join_host_port
from raftkv.common.own_files import private_file_opener
from raftkv.common.stored_cluster import (
    STATE_FILE,
    STATE_FILE_VERSION,
    TLS_FOLDER,
    NodeSettings,
    NodeSpec,
    StoredCluster,
    UnsupportedVersion,
    directory_from_environment,
)
from raftkv.common.user_text import read_env_variable, read_toml, shell_word
from raftkv.local.errors import LocalClusterError, StateFileDamaged

if TYPE_CHECKING:
    from raftkv.client.connections.tls import TLS

LOCK_FILE = "cluster.lock"
UPGRADE_LOCK_FILE = "upgrade.lock"
SUPERVISOR_LOG_FILE = "supervisor.log"
# Appended to error messages about an unusable cluster directory.
_CHOOSE_DIRECTORY_HINT = "choose a cluster directory with --dir or RAFTKV_CLUSTER_DIR"
DEFAULT_BASE_PORT = 2379
"""etcd's default client port, so that clients reach the first node without any configuration."""


@dataclasses.dataclass(frozen=True, slots=True)
class Layout(StoredCluster):
    """The directory, host and nodes of a cluster. The state file keeps the layout for the next start."""

    @property
    def names(self) -> tuple[str, ...]:
        """The nodes' names, in order."""
        return tuple(node.name for node in self.nodes)

    def peer(self, node: NodeSpec) -> str:
        """Return the node's peer address (host:port)."""
        return join_host_port(self.host, node.peer_port)

    def log(self, name: str) -> Path:
        """Return the node's log file."""
        return self.directory / name / "node.log"

    def data(self, name: str) -> Path:
        """Return the node's data directory."""
        return self.directory / name / "data"

    def arguments(self, node: NodeSpec) -> list[str]:
        """Return the arguments of `raftkv node` that this node needs in this cluster."""
        initial_cluster = ",".join(f"{member.name}={self.peer(member)}" for member in self.nodes)
        return [
            *("--name", node.name),
            *("--data-dir", str(self.data(node.name))),
            *("--listen-client", self.client(node)),
            *("--listen-peer", self.peer(node)),
            *("--initial-cluster", initial_cluster),
        ]

    def tls_arguments(self) -> list[str]:
        """Return the TLS flags for `raftkv node`, or [] without TLS. Generate the certificates if they are missing."""
        if not self.tls:
            return []
        from raftkv.local.certificates import cluster_certificates

        node_files, _client_files = cluster_certificates(self.directory / TLS_FOLDER, self.host)
        return node_files.node_arguments()

    def client_tls(self) -> TLS | None:
        """Return SDK TLS settings that authenticate as the user root, or None without TLS."""
        if not (files := self.client_files()):
            return None
        from raftkv.client.connections.tls import TLS

        return TLS(ca=files["cacert"], cert=files["cert"], key=files["key"])

    def client_flags(self) -> str:
        """Return the flags with which a client command reaches this cluster, for use in printed hints.

        Each flag is preceded by a space. The result is "" if commands reach this cluster by default.
        """
        variables = (read_env_variable(f"{prefix}_ENDPOINTS") for prefix in ("RAFTKV", "ETCDCTL"))
        if is_default_everywhere(self.directory) and not any(variables):
            return ""
        endpoints = ",".join(f"{'https' if self.tls else 'http'}://{self.client(node)}" for node in self.nodes)
        flags = {"endpoints": endpoints, **self.client_files()}
        return "".join(f" --{name} {shell_word(value)}" for name, value in flags.items())

    def save(self, supervisor: dict[str, Any] | None) -> None:
        """Write the state file atomically. `supervisor` holds the running supervisor's pid and socket, or is None."""
        content = {
            "version": STATE_FILE_VERSION,
            "host": self.host,
            "tls": self.tls,
            "nodes": [
                {
                    **dataclasses.asdict(node),
                    "client": self.client(node),
                    "peer": self.peer(node),
                    "log": str(self.log(node.name)),
                }
                for node in self.nodes
            ],
            **({"config": dataclasses.asdict(self.settings)} if self.settings.names else {}),
            "supervisor": supervisor,
        }
        target = self.directory / STATE_FILE
        temporary = target.with_suffix(".json.new")
        with open(temporary, "w", opener=private_file_opener) as file:
            file.write(json.dumps(content, indent=2) + "\n")
            file.flush()
            # Without this sync, a power failure could leave an empty state file.
            sync_descriptor(file.fileno())
        temporary.replace(target)


@dataclasses.dataclass(frozen=True, slots=True)
class Topology:
    """Settings of a new cluster. None means that a setting is not given.

    The settings come from the options of `raftkv cluster up`, or from its --config file, the *topology file*.
    """

    nodes: int | None = None
    """The number of nodes."""
    base_port: int | None = None
    """The first of the nodes' consecutive ports."""
    host: str = "127.0.0.1"
    arguments: tuple[str, ...] = ()
    """Extra arguments for every `raftkv node`."""
    tls: bool | None = None
    settings: NodeSettings = dataclasses.field(default_factory=NodeSettings)
    """The path of the --config file from which `arguments` were read, and the names of the settings in it."""

    def with_options(self, nodes: int | None, base_port: int | None, tls: bool | None = None) -> Topology:
        """Return a copy with these settings overridden. Arguments that are None are ignored."""
        return dataclasses.replace(
            self,
            nodes=self.nodes if nodes is None else nodes,
            base_port=self.base_port if base_port is None else base_port,
            tls=self.tls if tls is None else tls,
        )


# The keys of a topology file. The TOML table `[node]` contains further options of `raftkv node`.
_TOPOLOGY_TYPES: dict[str, type] = {"nodes": int, "base_port": int, "host": str, "tls": bool, "node": dict}
# The supervisor sets these options for each node, so the `node` table must not contain them.
_SET_BY_SUPERVISOR = ("name", "data_dir", "listen_client", "listen_peer", "initial_cluster")


def read_topology(path: Path) -> Topology:
    """Read a topology file.

    Raises:
        LocalClusterError: the file cannot be read, or a key is invalid. The message names the key.
    """
    try:
        content = read_toml(path)
    except (OSError, ValueError) as error:
        raise LocalClusterError(f"{path}: {error}") from error
    for key, value in content.items():
        expected_type = _TOPOLOGY_TYPES.get(key)
        if expected_type is None:
            suggestions = difflib.get_close_matches(key, _TOPOLOGY_TYPES, n=1) or [", ".join(_TOPOLOGY_TYPES)]
            raise LocalClusterError(f"{path}: unknown key {key!r} (known: {suggestions[0]})")
        if type(value) is not expected_type:
            type_name = "a table" if expected_type is dict else expected_type.__name__
            raise LocalClusterError(f"{path}: {key}: {value!r} is not {type_name}")
    arguments: list[str] = []
    table = content.pop("node", {})
    for key, value in table.items():
        if key.replace("-", "_") in _SET_BY_SUPERVISOR:
            raise LocalClusterError(f"{path}: node.{key}: the supervisor sets it for each node; leave it out")
        flag = f"--{key.replace('_', '-')}"
        if isinstance(value, bool):
            # Boolean flags take no value.
            arguments += [flag] if value else []
        else:
            arguments += [flag, str(value)]
    settings = NodeSettings(str(path.absolute()), tuple(key for key, value in table.items() if value is not False))
    return Topology(**content, arguments=tuple(arguments), settings=settings)


def node_names(count: int) -> list[str]:
    """Return the names of the nodes in a cluster of this size."""
    return [f"n{number}" for number in range(1, count + 1)]


def nodes_from_port(base_port: int, count: int) -> tuple[NodeSpec, ...]:
    """Return nodes n1, n2, … on consecutive ports. Each node uses a client port followed by a peer port."""
    return tuple(NodeSpec(f"n{i + 1}", base_port + 2 * i, base_port + 2 * i + 1) for i in range(count))


def read_state_file(directory: Path) -> tuple[Layout | None, dict[str, Any] | None]:
    """Return (layout, supervisor record) from the state file, or (None, None) if the file does not exist.

    The supervisor record holds the supervisor's pid and control socket. It is None if the cluster was stopped.

    Raises:
        LocalClusterError: the state file is damaged, or has an unsupported format version.
    """
    path = directory / STATE_FILE
    try:
        return Layout.read(directory)
    except UnsupportedVersion as error:
        raise LocalClusterError(f"{path}: {error}") from None
    except FileNotFoundError:
        return None, None
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        raise StateFileDamaged(path, str(error)) from error


def command_text(subcommand: str, directory: Path, *, for_any_terminal: bool = False) -> str:
    """Return the command line `raftkv cluster SUBCOMMAND` for use in hints, adding --dir if it is needed.

    With `for_any_terminal`, the command does not rely on RAFTKV_CLUSTER_DIR. A supervisor needs this, because its
    message may be read in a terminal with different environment variables.
    """
    is_default = is_default_everywhere(directory) if for_any_terminal else _is_default(directory)
    option = "" if is_default else f" --dir {shell_word(directory.absolute())}"
    return f"raftkv cluster {subcommand}{option}"


def is_default_everywhere(directory: Path) -> bool:
    """Return whether commands find this directory without --dir, even if RAFTKV_CLUSTER_DIR is not set."""
    return not read_env_variable("RAFTKV_CLUSTER_DIR") and _is_default(directory)


def _is_default(directory: Path) -> bool:
    # A user without a home directory has no default cluster directory.
    with contextlib.suppress(LocalClusterError):
        return directory == default_directory().absolute()
    return False


def create_directory(directory: Path) -> None:
    """Create a cluster's directory if it is missing, accessible to its owner only.

    Raises:
        LocalClusterError: the directory cannot be created or written to.
    """
    try:
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        is_writable = os.access(directory, os.W_OK | os.X_OK)
    except OSError as error:
        raise LocalClusterError(
            f"{directory} cannot be created ({error.strerror}): {_CHOOSE_DIRECTORY_HINT}"
        ) from error
    if not is_writable:
        raise LocalClusterError(f"{directory} cannot be written to: {_CHOOSE_DIRECTORY_HINT}")


def default_directory() -> Path:
    """Return the cluster directory that is used when the user does not specify one.

    Raises:
        LocalClusterError: the user has no home directory.
    """
    try:
        return directory_from_environment()
    except RuntimeError:
        raise LocalClusterError(f"this user has no home directory: {_CHOOSE_DIRECTORY_HINT}") from None
