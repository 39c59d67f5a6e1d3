"""The nodes of a local cluster, their ports, and their files on disk.

DIR/cluster.json    the state file: the nodes, and while a supervisor runs, its process and control socket
DIR/cluster.lock    locked by the supervisor
DIR/upgrade.lock    locked by a new supervisor while it upgrades the nodes and takes them over
DIR/supervisor.log  what a detached supervisor wrote to stdout and stderr
DIR/code/           a copy of the code that the nodes run (node_code.py)
DIR/cluster-tls/    with TLS: the certificates of the nodes and of a client (certificates.py)
DIR/n1/node.log     what the node wrote to stderr, one JSON object a line
DIR/n1/data/        the node's data directory
"""

from __future__ import annotations

import contextlib
import dataclasses
import difflib
import json
import os
import shlex
from pathlib import Path
from typing import TYPE_CHECKING, Any

from raftkv.local.errors import LocalClusterError
from raftkv.private_files import opener
from raftkv.user_text import read_toml, variable

if TYPE_CHECKING:
    from raftkv.client.connections.tls import TLS

TLS_FOLDER = "cluster-tls"  # not "tls", which may be a folder of the user: this one is deleted with the cluster
STATE_FILE = "cluster.json"
LOCK_FILE = "cluster.lock"
UPGRADE_LOCK_FILE = "upgrade.lock"
SUPERVISOR_LOG_FILE = "supervisor.log"
VERSION = 1  # of the state file's format
# The end of each error message about a directory that cannot be used.
_CHOOSE_DIRECTORY = "say with --dir or RAFTKV_CLUSTER_DIR where the cluster is to live"
DEFAULT_BASE_PORT = 2379
"""etcd's client port, so that clients find the first node without being told."""


@dataclasses.dataclass(frozen=True, slots=True)
class NodeSpec:
    """One node: its name and ports."""

    name: str
    client_port: int
    peer_port: int


@dataclasses.dataclass(frozen=True, slots=True)
class Layout:
    """Directory, host, names and ports of a cluster: all that a supervisor needs to start it again."""

    directory: Path
    host: str
    nodes: tuple[NodeSpec, ...]
    tls: bool = False
    """Whether all ports have mutual TLS."""

    @property
    def names(self) -> tuple[str, ...]:
        """The nodes' names, in order."""
        return tuple(node.name for node in self.nodes)

    def client(self, node: NodeSpec) -> str:
        """The node's host:port for clients."""
        return address(self.host, node.client_port)

    def peer(self, node: NodeSpec) -> str:
        """The node's host:port for the other nodes."""
        return address(self.host, node.peer_port)

    def log(self, name: str) -> Path:
        """The node's log file."""
        return self.directory / name / "node.log"

    def data(self, name: str) -> Path:
        """The node's data directory."""
        return self.directory / name / "data"

    def arguments(self, node: NodeSpec) -> list[str]:
        """The arguments of `raftkv node` that this node needs in this cluster."""
        cluster = ",".join(f"{each.name}={self.peer(each)}" for each in self.nodes)
        return [
            *("--name", node.name),
            *("--data-dir", str(self.data(node.name))),
            *("--listen-client", self.client(node)),
            *("--listen-peer", self.peer(node)),
            *("--initial-cluster", cluster),
        ]

    def tls_arguments(self) -> list[str]:
        """The arguments of `raftkv node` for TLS, if the cluster has it. Missing certificates are made."""
        if not self.tls:
            return []
        from raftkv.local.certificates import cluster_certificates

        return cluster_certificates(self.directory / TLS_FOLDER, self.host)[0].node_arguments()

    def client_files(self) -> dict[str, str]:
        """The files that a client needs, by the names of their options: cacert, cert, key. Empty without TLS."""
        names = {"cacert": "ca.pem", "cert": "root.pem", "key": "root-key.pem"} if self.tls else {}
        return {option: str(self.directory / TLS_FOLDER / name) for option, name in names.items()}

    def client_tls(self) -> TLS | None:
        """The option `tls` for a client of the SDK. The certificate's common name is root."""
        if not (files := self.client_files()):
            return None
        from raftkv.client.connections.tls import TLS

        return TLS(ca=files["cacert"], cert=files["cert"], key=files["key"])

    def client_environment(self) -> dict[str, str]:
        """The variables with which commands and the SDK reach this cluster."""
        endpoints = ",".join(("https://" if self.tls else "") + self.client(node) for node in self.nodes)
        return {
            f"RAFTKV_{name.upper()}": text for name, text in {"endpoints": endpoints, **self.client_files()}.items()
        }

    def save(self, supervisor: dict[str, Any] | None) -> None:
        """Write the state file. `supervisor` is its record (see supervisor_record.py), or None if none runs."""
        content = {
            "version": VERSION,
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
            "supervisor": supervisor,
        }
        target = self.directory / STATE_FILE
        temporary = target.with_suffix(".json.new")
        with open(temporary, "w", opener=opener) as file:
            file.write(json.dumps(content, indent=2) + "\n")
            file.flush()
            os.fsync(file.fileno())  # otherwise a power failure could leave an empty file
        temporary.replace(target)


@dataclasses.dataclass(frozen=True, slots=True)
class Topology:
    """Settings of a new cluster. None means that a setting is not given.

    They come from the command line, or from a topology file: the TOML file of `raftkv cluster up --config`.
    """

    nodes: int | None = None
    """The number of nodes."""
    base_port: int | None = None
    """The first port: see `nodes_from_port`."""
    host: str = "127.0.0.1"
    arguments: tuple[str, ...] = ()
    """More arguments for every `raftkv node`."""
    tls: bool | None = None

    def with_options(self, nodes: int | None, base_port: int | None, tls: bool | None = None) -> Topology:
        """A copy in which each option that is given (not None) replaces the topology's own setting."""
        return dataclasses.replace(
            self,
            nodes=self.nodes if nodes is None else nodes,
            base_port=self.base_port if base_port is None else base_port,
            tls=self.tls if tls is None else tls,
        )


# The keys of a topology file. The table `node` contains further options of `raftkv node`.
_TOPOLOGY_TYPES: dict[str, type] = {"nodes": int, "base_port": int, "host": str, "tls": bool, "node": dict}
# The supervisor sets these options for each node, so the table must not contain them.
_SET_BY_SUPERVISOR = ("name", "data_dir", "listen_client", "listen_peer", "initial_cluster")


def read_topology(path: Path) -> Topology:
    """Read a topology file.

    Raises:
        LocalClusterError: the file cannot be read, or a key is wrong. The message names the key.
    """
    try:
        content = read_toml(path)
    except (OSError, ValueError) as error:
        raise LocalClusterError(f"{path}: {error}") from error
    for key, value in content.items():
        expected_type = _TOPOLOGY_TYPES.get(key)
        if expected_type is None:
            nearest = difflib.get_close_matches(key, _TOPOLOGY_TYPES, 1) or [", ".join(_TOPOLOGY_TYPES)]
            raise LocalClusterError(f"{path}: unknown key {key!r} (known: {nearest[0]})")
        if type(value) is not expected_type:
            type_name = "a table" if expected_type is dict else expected_type.__name__
            raise LocalClusterError(f"{path}: {key}: {value!r} is not {type_name}")
    arguments: list[str] = []
    for key, value in content.pop("node", {}).items():
        if key.replace("-", "_") in _SET_BY_SUPERVISOR:
            raise LocalClusterError(f"{path}: node.{key}: the supervisor sets it for each node; leave it out")
        flag = f"--{key.replace('_', '-')}"
        if isinstance(value, bool):
            arguments += [flag] if value else []  # such a flag takes no value
        else:
            arguments += [flag, str(value)]
    return Topology(**content, arguments=tuple(arguments))


def address(host: str, port: int) -> str:
    """host:port. An IPv6 host is put in brackets."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def nodes_from_port(base_port: int, count: int) -> tuple[NodeSpec, ...]:
    """Nodes n1, n2, … with consecutive ports: each takes one for clients and the next one for peers."""
    return tuple(NodeSpec(f"n{i + 1}", base_port + 2 * i, base_port + 2 * i + 1) for i in range(count))


def read_state_file(directory: Path) -> tuple[Layout | None, dict[str, Any] | None]:
    """The cluster's layout, and the record of its supervisor if one runs. Both are None if there is no cluster here.

    Raises:
        LocalClusterError: the state file is damaged, or another version of raftkv has written it.
    """
    path = directory / STATE_FILE
    try:
        content = json.loads(path.read_text())
        if content["version"] != VERSION:
            raise LocalClusterError(f"{path}: version {content['version']} is not {VERSION}, which this raftkv writes")
        nodes = tuple(NodeSpec(each["name"], each["client_port"], each["peer_port"]) for each in content["nodes"])
        return Layout(directory, content["host"], nodes, content.get("tls", False)), content["supervisor"]
    except FileNotFoundError:
        return None, None
    except (ValueError, KeyError, TypeError) as error:
        raise LocalClusterError(
            f"{path} is damaged or not raftkv's ({error}): remove the directory, or choose another with --dir"
        ) from error


def command_text(words: str, directory: Path) -> str:
    """A command such as `raftkv cluster down` for the cluster in `directory`, as the user has to type it."""
    with contextlib.suppress(LocalClusterError):  # a user without a home directory has no default directory
        if directory == default_directory().absolute():
            return f"raftkv cluster {words}"
    return f"raftkv cluster {words} --dir {shlex.quote(str(directory))}"


def create_directory(directory: Path) -> None:
    """Create a cluster's directory if it is missing, accessible to its owner only.

    Raises:
        LocalClusterError: the directory cannot be created or written to. The message says what to set.
    """
    try:
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        usable = os.access(directory, os.W_OK | os.X_OK)
    except OSError as error:
        raise LocalClusterError(f"{directory} cannot be made ({error.strerror}): {_CHOOSE_DIRECTORY}") from error
    if not usable:
        raise LocalClusterError(f"{directory} cannot be written to: {_CHOOSE_DIRECTORY}")


def default_directory() -> Path:
    """Where `raftkv cluster` keeps its cluster: $RAFTKV_CLUSTER_DIR, else raftkv/cluster under XDG's state home.

    Raises:
        LocalClusterError: the user has no home directory. The message says what to set.
    """
    try:
        if chosen := variable("RAFTKV_CLUSTER_DIR"):
            return Path(chosen).expanduser()
        state_home = variable("XDG_STATE_HOME") or Path.home() / ".local" / "state"
        return Path(state_home).expanduser() / "raftkv" / "cluster"
    except RuntimeError:
        raise LocalClusterError(f"this user has no home directory: {_CHOOSE_DIRECTORY}") from None
