"""Moves a cluster's data from etcd to raftkv or back, as an operator does whose clients go on writing."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence
from pathlib import Path

from raftkv.local.layout import Layout
from raftkv.local.process import NodeProcess
from tests.support.clusters import Cluster, Etcdctl, etcd_program
from tests.support.commands import run_raftkv
from tests.support.ports import own_port
from tests.support.waiting import until


def etcdctl_with_tls(layout: Layout, endpoints: Sequence[str]) -> Etcdctl:
    flags = tuple(f"--{option}={path}" for option, path in layout.client_files().items())
    return Etcdctl(tuple(f"https://{endpoint}" for endpoint in endpoints), flags)


@contextlib.contextmanager
def hidden_from_clients(cluster: Cluster) -> Iterator[list[str]]:
    """Run the stopped members on other client ports, and give those endpoints."""
    hidden = {endpoint: f"127.0.0.1:{own_port()}" for endpoint in cluster.endpoints}
    with contextlib.ExitStack() as stack:
        for name in cluster.local.names:
            member = cluster.local.process(name)
            process = NodeProcess(name, [hidden.get(word, word) for word in member.command], member.log)
            process.start()
            stack.callback(process.kill_now)
        yield list(hidden.values())


def save_last_snapshot(cluster: Cluster, file: Path) -> None:
    """Stop the cluster, and save a snapshot that has every write that a client has ever seen."""
    cluster.local.kill("all")
    with hidden_from_clients(cluster) as endpoints:
        etcdctl = etcdctl_with_tls(cluster.local.layout, endpoints[:1])
        # A snapshot shows one member's state. After a linearizable read, that member has caught up.
        until(lambda: etcdctl.run("get", "any").returncode == 0, timeout_s=120)
        etcdctl("snapshot", "save", str(file))


def move(cluster: Cluster, kind: str, command: Sequence[str], folder: Path) -> Cluster:
    """Replace the members by those of the other store, which `command` starts at the same addresses. Needs TLS."""
    layout = cluster.local.layout
    folder.mkdir()
    snapshot = folder / f"{cluster.kind}.snapshot"
    save_last_snapshot(cluster, snapshot)
    if kind != "raftkv":
        backup, snapshot = snapshot, folder / "exported.snapshot"
        run_raftkv("snapshot", "export", backup, snapshot, code=0)

    members = ",".join(f"{node.name}=https://{layout.peer(node)}" for node in layout.nodes)
    for node in layout.nodes:
        data = layout.data(node.name)
        data.rename(folder / node.name)
        restore = ["snapshot", "restore", str(snapshot), f"--name={node.name}", f"--data-dir={data}"]
        restore.append(f"--initial-cluster={members}")
        if kind != "raftkv":
            etcdutl = Etcdctl((), program=etcd_program(kind, "etcdutl"))
            etcdutl(*restore, f"--initial-advertise-peer-urls=https://{layout.peer(node)}")
        else:
            run_raftkv(*restore, "--keep-revision", code=0)
    cluster.local.restart("all", command=command, timeout_s=120)
    return Cluster(kind, cluster.local)
