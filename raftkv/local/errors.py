"""Exceptions raised by local clusters. Each message is a single line and suggests a fix where possible.

A *local cluster* runs all its nodes on this machine. Its *supervisor* is the process that starts and controls the
nodes. An *upgrade* restarts the nodes one at a time with another version of raftkv.
"""

from __future__ import annotations

from pathlib import Path


class LocalClusterError(Exception):
    """Base of all errors of a local cluster."""

    def __reduce__(self) -> tuple[object, ...]:
        # By default, unpickling calls `__init__` with the finished message, but the subclasses take other arguments. So
        # restore the exception without calling `__init__`.
        return Exception.__new__, (type(self), *self.args), vars(self)


def _command(subcommand: str, directory: Path) -> str:
    # This import is lazy because `layout` imports this module.
    from raftkv.local.layout import command_text

    return f"`{command_text(subcommand, Path(directory))}`"


class PortInUse(LocalClusterError):
    """A node's port is already taken. `use` names the node and the kind of traffic, as in "n1, clients".

    `directory` is given for a cluster that exists already. Its members know each other by their ports, so it cannot
    move to other ports.
    """

    def __init__(self, port: int, use: str, host: str, *, directory: Path | None = None) -> None:
        self.port = port
        self.use = use
        self.host = host
        if directory is None:
            alternative = ", or choose other ports with --base-port (0 picks free ports)"
        else:
            alternative = (
                f", because the cluster in {directory} cannot change its ports. To leave that cluster as it is and "
                "start an empty one, run `raftkv cluster up --dir NEW_DIRECTORY --base-port 0`. To delete all of its "
                f"data and start again, run {_command('down --remove', directory)} and then "
                f"{_command('up --base-port 0', directory)}"
            )
        super().__init__(
            f"port {port} on {host} ({use}) is already in use: stop the process that is using it{alternative}"
        )


class NodeExited(LocalClusterError):
    """A node's process exited unexpectedly. `last_line` is the last line of its log.

    If the first start of a cluster fails, the log file is removed. The message then quotes the node's last lines of
    output, given as `output`, instead of the log's path.
    """

    def __init__(self, name: str, exit_code: int, last_line: str, log: Path, *, output: tuple[str, ...] = ()) -> None:
        self.name = name
        self.exit_code = exit_code
        self.last_line = last_line
        self.log = log
        exit_description = f"was killed by signal {-exit_code}" if exit_code < 0 else f"exited with code {exit_code}"
        detail = output[-1] if output else f"{last_line or 'no output'} (log: {log})"
        # The command that prints this message begins it with its own "Error: ".
        detail = detail.removeprefix("Error: ")
        if len(output) > 1:
            detail += f" (earlier output: {' | '.join(line.strip() for line in output[:-1])})"
        super().__init__(f"node {name} {exit_description}: {detail}")


class FileInTheWay(LocalClusterError):
    """One of the user's files has a name that the cluster needs for a file of its own."""

    def __init__(self, path: Path) -> None:
        self.path = path
        super().__init__(
            f"{path} was not created by raftkv, and the cluster needs this name; nothing was changed: "
            "move it, or choose another --dir"
        )


class StateFileDamaged(LocalClusterError):
    """The state file, cluster.json, is damaged, or belongs to another program."""

    def __init__(self, path: Path, problem: str) -> None:
        self.path = path
        super().__init__(
            f"{path} is damaged or is not a raftkv file ({problem}): choose another --dir. If it belongs to a cluster "
            f"that you no longer need, run {_command('down --remove', path.parent)}"
        )


class NotReady(LocalClusterError):
    """A wait timed out.

    `wanted` describes the expected cluster state, such as "serving requests on n1". `seen` is the last observed state.
    """

    def __init__(self, wanted: str, timeout_s: float, seen: str) -> None:
        self.wanted = wanted
        self.timeout_s = timeout_s
        self.seen = seen
        super().__init__(f"not {wanted} after {timeout_s:g} s; last seen: {seen}")


class UnknownNode(LocalClusterError):
    """No node matches `target`, the text with which the user chose a node, such as "n2" or "leader".

    With `accepts_roles`, the message also suggests `leader`, `followers` and `all`.
    """

    def __init__(
        self, target: str, names: tuple[str, ...], reason: str = "no such node", *, accepts_roles: bool = False
    ) -> None:
        self.target = target
        self.names = names
        roles = "; you can also use `leader`, `followers` or `all`" if accepts_roles else ""
        super().__init__(f"{target!r}: {reason}; the nodes are {', '.join(names)}{roles}")


class ClusterRunning(LocalClusterError):
    """Another supervisor already runs a cluster in this directory."""

    def __init__(self, directory: Path, pid: int | None) -> None:
        self.directory = directory
        self.pid = pid
        pid_suffix = f" (pid {pid})" if pid else ""
        super().__init__(
            f"a cluster is already running in {directory}{pid_suffix}: use it, "
            f"stop it with {_command('down', directory)}, or choose another --dir"
        )


class ClusterNotRunning(LocalClusterError):
    """No supervisor is running for this directory."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        super().__init__(
            f"no cluster is running in {directory}: start one with {_command('up', directory)}, or specify its --dir"
        )


class ClusterUnreachable(LocalClusterError):
    """The cluster's supervisor is running but is not accepting commands.

    Either the supervisor is starting or stopping, or it is part of a Python program and has no control socket.
    """

    def __init__(self, directory: Path, pid: int | None) -> None:
        self.directory = directory
        self.pid = pid
        process_description = f"process {pid}" if pid else "a process"
        super().__init__(
            f"{process_description} is just starting or stopping the cluster in {directory}, "
            "or is running it from Python: try again later"
        )


class UpgradeFailed(LocalClusterError):
    """A node failed to serve requests after its upgrade. `outcome` describes which version the nodes now run."""

    def __init__(self, node: str, reason: str, outcome: str) -> None:
        self.node = node
        self.reason = reason
        self.outcome = outcome
        super().__init__(f"the upgrade failed at {node}: {reason}; {outcome}")


class TopologyMismatch(LocalClusterError):
    """The cluster stored in the directory does not match the requested node count or base port.

    `field` identifies the mismatch: "nodes" or "base port".
    """

    def __init__(self, directory: Path, field: str, stored: int, wanted: int) -> None:
        self.directory = directory
        self.field = field
        self.stored = stored
        self.wanted = wanted
        held = f"{stored} node{'s' * (stored != 1)}" if field == "nodes" else f"{field} {stored}"
        super().__init__(
            f"{directory} holds a cluster with {held}, not {wanted}: omit the option to reuse it, "
            f"choose another --dir, or remove it and its data with {_command('down --remove', directory)}"
        )


class FaultsActive(LocalClusterError):
    """An upgrade was requested while injected faults are active. `remedy` is the command that removes them."""

    def __init__(self, remedy: str) -> None:
        super().__init__(
            f"the cluster has faults, and an upgrade requires every node to be healthy; run `{remedy}` first"
        )
