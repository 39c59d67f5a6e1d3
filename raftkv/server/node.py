"""Runs one node process, from its start to its end.

Start: open the data directory, listen on both ports, run consensus, serve clients.
Stop, on SIGTERM or SIGINT: report NOT_SERVING, transfer leadership, end streams with a status, close.
"""

from __future__ import annotations

import asyncio
import os
import random
import secrets
import signal
import sys
from collections.abc import Sequence

import structlog
import uvloop

from raftkv._pb import state_pb2
from raftkv.raft.config import RaftConfig
from raftkv.raft.core import Raft
from raftkv.replica.replica import Replica
from raftkv.rpc.server import Server
from raftkv.server import listeners, open_files, process_tuning, services
from raftkv.server.config import NodeConfig
from raftkv.server.disk.node_storage import EXIT_FATAL, Joined, NodeStorage, exit_fatal, must_join, with_node_name
from raftkv.server.errors import RequestError, Stopping
from raftkv.server.health.service import HealthService
from raftkv.server.http.ports import HttpPorts
from raftkv.server.logs import exceptions, writer
from raftkv.server.members.join import MEMBERS_PATH, JoinRefused, MemberListService, join
from raftkv.server.members.rejoin import rejoin
from raftkv.server.members.relay import CHANGE_PATH, MemberChangeService
from raftkv.server.peers.incoming import PeerService
from raftkv.server.peers.links import SNAPSHOT_PATH, STREAM_PATH
from raftkv.server.runtime import Runtime
from raftkv.server.services.activity import ActivityService
from raftkv.server.snapshots.receiver import SnapshotReceiver
from raftkv.server.tls import NodeTls
from raftkv.state.commands import CommandKind
from raftkv.state.results import Refusal
from raftkv.state.store import StateDamaged
from raftkv.storage.data_dir import mask_for
from raftkv.storage.errors import NodeFatal, StoreUnusable
from raftkv.storage.set_aside import set_aside

DRAIN_S = 5.0
"""Requests in progress have this long to end when the node stops."""
THRIFTY_BYTES_MAX = 4096
"""Entries up to this size are sent to a majority first; see `raft.thrifty`."""
LINGER_S = 0.3
"""A stopping node first reports NOT_SERVING and serves on for this long, so that clients can go to another node."""
RESTART = -1
"""The result of `_serve` if the state was found to be wrong. `run` then sets the state aside and starts the node
again."""
PUBLISH_RETRY_S = 1.0
"""The pause after the cluster has refused to store this node's addresses."""


def run(config: NodeConfig, warnings: Sequence[str] = ()) -> int:
    """Run one node until it is requested to stop.

    Args:
        config: its settings.
        warnings: texts about the sources of the settings, to be logged.
    Returns:
        0 after an orderly stop; 1 if the node could not start, with the reason on stderr.
    Raises:
        ConfigError: a certificate or a key cannot be used.
    """
    tls = NodeTls(config)
    writer.setup(config)
    process_tuning.tune()
    open_files.raise_limit()
    os.umask(mask_for(config.data_dir))
    for text in warnings:
        structlog.get_logger().warning("unknown_variable", detail=text)
    try:
        joined = _set_aside(config)  # the previous process may have marked the state as wrong and ended before this
        while (code := uvloop.run(_serve(config, tls, joined))) == RESTART:
            joined = _set_aside(config)
        return code
    except (StoreUnusable, StateDamaged, NodeFatal, listeners.BindError, JoinRefused) as fault:
        print(f"raftkv: {config.name}: {with_node_name(str(fault), config.name)}", file=sys.stderr)
        return 1
    except Exception as fault:
        if not isinstance(fault, ExceptionGroup) and exceptions.is_plain(fault):
            raise  # the command line shows its text
        # Nothing is known about such a failure, and the node might do harm if it went on.
        structlog.get_logger().error("node_failed", node=config.name, exc_info=fault)
        writer.flush()
        exit_fatal(_first_of(fault), config.name)
        return EXIT_FATAL


def _set_aside(config: NodeConfig) -> Joined | None:
    """If the state is marked as wrong, move it aside as evidence.

    Returns what the next, empty data directory needs to belong to the same cluster; None if nothing was marked.
    """
    moved = set_aside(config.data_dir)
    if moved is None:
        return None
    path, facts = moved
    structlog.get_logger().error(
        "replica_set_aside", node=config.name, path=str(path), detail="kept to find out why it differed; else remove it"
    )
    members = {int(node, 16): (name, address) for node, (name, address) in facts["members"].items()}
    return Joined(int(facts["cluster"], 16), int(facts["node"], 16), members)


def _first_of(fault: BaseException) -> BaseException:
    while isinstance(fault, BaseExceptionGroup):
        fault = fault.exceptions[0]
    return fault


def _raft_config(config: NodeConfig) -> RaftConfig:
    return RaftConfig(
        heartbeat_ticks=max(1, config.heartbeat_ms // config.tick_ms),
        election_ticks=max(2, config.election_ms // config.tick_ms),
        disk_stall_ticks=max(2, config.election_ms // config.tick_ms),
        thrifty_bytes_max=THRIFTY_BYTES_MAX,
    )


async def _serve(config: NodeConfig, tls: NodeTls, joined: Joined | None) -> int:
    writer.watch_loop(asyncio.get_running_loop())
    log = structlog.get_logger().bind(node=config.name)
    requested: list[str] = []  # reasons for which others want this node to stop; empty if it stops for a wrong state
    stop = _stop_on_signals(config, requested)
    if joined is None and must_join(config):
        listeners.check(config.listen_peer, "listen_peer")
        listeners.check(config.listen_client, "listen_client")  # before the cluster relies on this node
        joined = await _join_unless(stop, config, tls)
        if joined is None:
            log.info("node_stopped", reason=stop.result())
            writer.flush()
            return 0
    storage = NodeStorage(config, joined)
    for text in storage.repaired:
        log.warning("store_repaired", detail=text)
    if storage.recreated:
        log.warning(
            "store_begun_anew", detail="it was of a cluster that was never formed; --initial-cluster is another now"
        )
    if storage.copied:
        log.warning(
            "store_copied", detail="this data directory is a copy; what the original did since is not known here"
        )
    incarnation = secrets.randbits(63) | 1  # names this process of the node in its messages; never 0
    raft = Raft(
        storage.identity.node_id,
        _raft_config(config),
        storage.log,
        storage.machine.applied_index,
        random.Random(incarnation),
        storage.store,
    )
    storage.check_membership(raft.conf)
    runtime = Runtime(config, storage, Replica(raft, incarnation), incarnation, tls.dial_peer)
    peer_service = PeerService(runtime.node_id, runtime.cluster_id, raft.may_be_member, runtime, runtime.incoming)
    snapshots = SnapshotReceiver(peer_service.check_caller, storage, raft, runtime.on_snapshot)
    peer_server = Server({STREAM_PATH: peer_service.stream, SNAPSHOT_PATH: snapshots.snapshot})
    peer_server.tls = tls.peer_port
    peer_server.unknown_path_hint = f": this port is for other nodes, clients use {config.advertise_client}"
    peer_server.add(MEMBERS_PATH, MemberListService(runtime).members)
    peer_server.add(CHANGE_PATH, MemberChangeService(runtime, peer_service).change)
    await listeners.bind(peer_server, config.listen_peer, "listen_peer")
    client_server = listeners.client_server(config)
    client_server.tls = tls.client_port
    health = HealthService()
    activity = ActivityService(runtime, runtime.activity, runtime.measures, runtime.incoming.is_open)
    client_services = services.register(client_server, runtime, activity.service())
    health.register(client_server)
    runtime.serving_status.on_change = health.update
    if config.rejoin:  # when this node's votes do not count because its disk was replaced, it asks to be taken in again
        runtime.store_check.on_uncounted = lambda: runtime.spawn(rejoin(runtime, runtime.store_check), "rejoin")
    await listeners.bind(client_server, config.listen_client, "listen_client")
    http = HttpPorts(runtime, client_services, client_server, tls)
    await http.start()
    runtime.on_wrong_state = lambda: None if stop.done() else stop.set_result("the replica differs")
    async with asyncio.TaskGroup() as tasks:
        await peer_server.start()
        runtime.start(tasks)
        runtime.spawn(tls.follow_files(), "certificates")
        await client_server.start()
        log.info(
            "node_started",
            member=f"{runtime.node_id:x}",
            cluster=f"{runtime.cluster_id:x}",
            client=config.listen_client,
            peers=config.listen_peer,
            pid=os.getpid(),
            term=raft.term,
            applied=storage.machine.applied_index,
        )
        if exposure := config.exposure(runtime.machine.auth.enabled):
            log.warning("node_exposed", reason=exposure, detail="see docs/security.md")
        publish = tasks.create_task(_publish(runtime, config), name="publish")
        reason = await stop
        log.info("node_stopping", reason=reason)
        await runtime.drain()
        # Clients that watch the health go to another node now. Their requests in progress are still served.
        await asyncio.sleep(LINGER_S)
        client_services.end_streams()
        await client_server.stop(DRAIN_S)
        await http.stop()
        publish.cancel()
        await peer_server.stop(0)
        runtime.end_tasks()
    client_services.close()
    runtime.close()
    log.info("node_stopped")
    writer.flush()
    return 0 if requested else RESTART


async def _join_unless(stop: asyncio.Future[str], config: NodeConfig, tls: NodeTls) -> Joined | None:
    """Join the cluster, however long it takes. Returns None if the node has to stop before it has joined."""
    joining = asyncio.ensure_future(join(config, tls))
    await asyncio.wait((stop, joining), return_when=asyncio.FIRST_COMPLETED)
    if joining.done():
        return joining.result()
    joining.cancel()
    return None


async def _publish(runtime: Runtime, config: NodeConfig) -> None:
    """Write this node's name and addresses to the cluster's state, unless they are there already."""
    attributes = state_pb2.MemberAttributes(
        id=runtime.node_id,
        name=config.name,
        peer_urls=[config.peer_url()],
        client_urls=[config.client_url],
    )
    payload = attributes.SerializeToString(deterministic=True)
    while runtime.machine.members.get(runtime.node_id) != attributes:
        try:
            if isinstance(await runtime.propose(CommandKind.MEMBER_ATTR, payload, None), Refusal):
                await asyncio.sleep(PUBLISH_RETRY_S)  # an alarm stops all writes
        except Stopping:
            return
        except RequestError:
            pass  # it has waited for its time limit


def _stop_on_signals(config: NodeConfig, requested: list[str]) -> asyncio.Future[str]:
    """Returns a future that gives the first reason to stop. All reasons are added to `requested`."""
    loop = asyncio.get_running_loop()
    stop: asyncio.Future[str] = loop.create_future()

    def request_stop(reason: str) -> None:
        requested.append(reason)
        if not stop.done():
            stop.set_result(reason)

    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, request_stop, signal.Signals(number).name)
    if config.lifeline_fd is not None:
        descriptor = config.lifeline_fd

        def at_end_of_file() -> None:
            if not os.read(descriptor, 1):
                loop.remove_reader(descriptor)
                request_stop("the process that started this node has ended")

        loop.add_reader(descriptor, at_end_of_file)
    return stop
