"""The entry point of a node process: wires the components together, starts them, and shuts them down.

Startup: open the data directory, listen on the peer and client ports, start Raft, serve clients.
Shutdown (SIGTERM or SIGINT): report NOT_SERVING, transfer leadership, close open streams with a status, close storage.

If the node's *state* (the state machine's data) turns out to be corrupt, the node moves it aside and joins its cluster
again. `JoinInfo` holds what a joining node needs: the cluster id, its own id and the member list.

A *store* is a node's data directory. In log messages, "replica" means this node's copy of the state.
"""

from __future__ import annotations

import asyncio
import os
import random
import secrets
import signal
import sys
from collections.abc import Sequence
from dataclasses import replace
from functools import partial

import google_crc32c
import structlog
import uvloop

from raftkv._pb import state_pb2
from raftkv.raft.config import RaftConfig
from raftkv.raft.core import Raft
from raftkv.replica.replica import Replica
from raftkv.rpc.server import Server
from raftkv.server import services
from raftkv.server.disk.node_storage import (
    EXIT_FATAL,
    JoinInfo,
    NodeStorage,
    exit_fatal,
    fill_in_node_name,
    interrupted_join,
    must_join,
)
from raftkv.server.errors import OutOfService, RequestError, Stopping
from raftkv.server.health.service import HealthService
from raftkv.server.http.ports import HttpPorts
from raftkv.server.logs import exceptions
from raftkv.server.logs import writer as log_writer
from raftkv.server.members.join import ADD_PATH, MEMBERS_PATH, JoinRefused, MemberListService, is_outdated, join
from raftkv.server.members.rejoin import rejoin
from raftkv.server.members.relay import CHANGE_PATH, MemberChangeService
from raftkv.server.peers.incoming import PeerService
from raftkv.server.peers.links import SNAPSHOT_PATH, STREAM_PATH
from raftkv.server.process import listeners, open_files
from raftkv.server.process import tuning as process_tuning
from raftkv.server.process.systemd import Systemd
from raftkv.server.process.tls import NodeTls
from raftkv.server.recovery.lost_writes import report_lost_writes
from raftkv.server.runtime.runtime import Runtime
from raftkv.server.samples.service import SampleService
from raftkv.server.services.activity import ActivityService
from raftkv.server.settings.config import NodeConfig
from raftkv.server.snapshots.receiver import SnapshotReceiver
from raftkv.state.commands import CommandKind
from raftkv.state.results import Refusal
from raftkv.state.store import StateDamaged
from raftkv.storage.data_dir import remove_node, umask_for
from raftkv.storage.errors import NodeFatal, StoreUnusable
from raftkv.storage.etcd.etcd_dir import import_advice, refuse_etcd_dir
from raftkv.storage.set_aside import set_aside

SHUTDOWN_GRACE_S = 5.0
"""The grace period for in-flight requests at shutdown."""
THRIFTY_BYTES_MAX = 4096
"""The largest entry for *thrifty* replication. If the leader has only one entry to replicate, and that entry is small,
it saves work by first sending the entry to just enough followers for a majority."""
SHUTDOWN_DELAY_S = 0.3
"""How long a stopping node keeps serving after it reports NOT_SERVING, so that clients can switch to another node."""
RESTART = -1
"""Returned by `_serve` when this node's state is corrupt. `run` then moves the state aside and restarts the node."""
JOIN_ANEW = -2
"""Returned by `_serve` when this node has no data, and the cluster no longer has its id. `run` then lets it join."""
OUTDATED = "the cluster no longer has this member id"
OUTDATED_CHECK_S = 0.5
"""How often a founder with an empty log asks the other initial members whether it still is a member."""
PUBLISH_RETRY_S = 1.0
"""The pause after the cluster has refused to store this node's addresses."""


def run(config: NodeConfig, warnings: Sequence[str] = (), notes: Sequence[str] = ()) -> int:
    """Run one node until it is requested to stop.

    Args:
        config: its settings.
        warnings: texts about environment variables that look like settings but have no effect. They are logged once
            logging is set up.
        notes: texts about those of etcd's settings that change nothing here.
    Returns:
        0 after an orderly stop; 1 if the node could not start, with the reason on stderr.
    Raises:
        ConfigError: a certificate or a key cannot be used.
    """
    systemd = Systemd()
    tls = NodeTls(config)
    log_writer.setup(config)  # the diagnostic log, not the Raft log
    process_tuning.tune()
    open_files.raise_limit()
    os.umask(umask_for(config.data_dir))
    for text in warnings:
        structlog.get_logger().warning("unknown_variable", detail=text)
    for text in notes:
        structlog.get_logger().info("etcd_setting", detail=text)
    if google_crc32c.implementation != "c":
        structlog.get_logger().warning(
            "slow_checksums",
            detail="google-crc32c lacks its C extension, so this node is about ten times slower; "
            "use a Python with glibc, or install the crc32c library and rebuild the package",
        )
    try:
        if etcd_dir := refuse_etcd_dir(config.data_dir):
            structlog.get_logger().warning(
                "etcd_data_unused",
                path=str(etcd_dir / "member"),
                detail=f"this node serves its own data. To import etcd's instead, {import_advice(etcd_dir)}",
            )
        # The previous process may have marked its state as corrupt, but exited before moving it.
        join_info = _set_aside_corrupt_state(config)
        while (exit_code := uvloop.run(_serve(config, tls, systemd, join_info))) in (RESTART, JOIN_ANEW):
            if exit_code == JOIN_ANEW:
                remove_node(config.data_dir)
                config = replace(config, initial_cluster_state="existing")
            join_info = _set_aside_corrupt_state(config)
        return exit_code
    except (StoreUnusable, StateDamaged, NodeFatal, listeners.BindError, JoinRefused) as error:
        # If the message suggests the command `member replace NAME`, put this node's name in place of NAME.
        print(f"raftkv: {config.name}: {fill_in_node_name(str(error), config.name)}", file=sys.stderr)
        return 1
    except Exception as error:
        if not isinstance(error, ExceptionGroup) and exceptions.has_safe_message(error):
            raise  # the CLI prints the message, which is safe because it cannot contain client data
        # The failure is unexpected, so it is not safe to continue.
        structlog.get_logger().error("node_failed", node=config.name, exc_info=error)
        log_writer.flush()
        exit_fatal(_first_leaf_exception(error), config.name)  # the process exits here
        return EXIT_FATAL  # not reached


def _set_aside_corrupt_state(config: NodeConfig) -> JoinInfo | None:
    """If the state is marked as corrupt, move it aside for later investigation.

    Return what the node needs to rejoin its cluster, or None if it has nothing to do with that.
    """
    set_aside_result = set_aside(config.data_dir)
    if set_aside_result is None:
        return interrupted_join(config.data_dir)
    path, facts = set_aside_result
    structlog.get_logger().error(
        "replica_set_aside",
        node=config.name,
        path=str(path),
        detail="it may hold writes that the cluster lacks; raftkv never deletes it"
        if "cause" in facts
        else "kept so that you can investigate why it differed; delete it if you do not need it",
    )
    return JoinInfo.from_facts(facts)


def _first_leaf_exception(error: BaseException) -> BaseException:
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return error


def _raft_config(config: NodeConfig) -> RaftConfig:
    return RaftConfig(
        heartbeat_ticks=max(1, config.heartbeat_ms // config.tick_ms),
        quiet_heartbeats=True,
        election_ticks=max(2, config.election_ms // config.tick_ms),
        # A leader whose disk completes no write for this long transfers leadership.
        disk_stall_ticks=max(2, config.election_ms // config.tick_ms),
        thrifty_bytes_max=THRIFTY_BYTES_MAX,
    )


async def _serve(config: NodeConfig, tls: NodeTls, systemd: Systemd, join_info: JoinInfo | None) -> int:
    """Run the node until it stops. Return 0, `RESTART` or `JOIN_ANEW`."""
    log_writer.log_loop_errors(asyncio.get_running_loop())  # log unhandled errors of tasks and callbacks
    log = structlog.get_logger().bind(node=config.name)
    # External reasons to stop, such as signals. A node that stops without such a reason has corrupt state and restarts.
    stop_requests: list[str] = []
    stop = _stop_on_signals(config, systemd, stop_requests)
    if join_info is None and must_join(config):  # configured to join a running cluster, and not a member yet
        listeners.check(config.listen_peer, "listen_peer")
        listeners.check(config.listen_client, "listen_client")  # fail before the cluster adds this node as a member
        join_info = await _join_unless_stopped(stop, config, tls)
        if join_info is None:
            log.info("node_stopped", reason=stop.result())
            log_writer.flush()
            return 0
    storage = NodeStorage(config, join_info)
    for text in storage.repaired:
        log.warning("store_repaired", detail=text)
    if storage.was_recreated:
        log.warning(
            "store_begun_anew",
            detail="the old store belonged to a cluster that never formed, and --initial-cluster has changed",
        )
    if storage.is_copy:
        log.warning("store_copied", detail="this data directory is a copy and lacks any later changes to the original")
    incarnation = secrets.randbits(63) | 1  # a nonzero id that distinguishes this run of the node from earlier runs
    raft = Raft(
        storage.identity.node_id,
        _raft_config(config),
        storage.log,
        storage.machine.applied_index,
        random.Random(incarnation),
        storage.store,  # the data directory's identity lets the cluster detect a replaced disk
    )
    storage.check_membership(raft.conf)  # the log and the state machine must agree about the members
    # `Replica` is the Raft logic without I/O. `Runtime` connects it to the disk, the peers and the clock.
    runtime = Runtime(config, storage, Replica(raft, incarnation), incarnation, tls.dial_peer)
    # `runtime.incoming` holds the streams that peers have opened to this node.
    peer_service = PeerService(runtime.node_id, runtime.gate, runtime.peer_host, runtime.incoming)
    snapshots = SnapshotReceiver(
        partial(peer_service.check_caller, is_snapshot=True), storage, raft, runtime.on_snapshot
    )
    peer_server = Server({STREAM_PATH: peer_service.stream, SNAPSHOT_PATH: snapshots.snapshot})
    peer_server.tls = tls.peer_port
    peer_server.unknown_path_hint = f": this port is for other nodes, clients use {config.advertise_client}"
    peer_server.add(MEMBERS_PATH, MemberListService(runtime).members)
    peer_server.add(ADD_PATH, MemberListService(runtime).add)
    peer_server.add(CHANGE_PATH, MemberChangeService(runtime, peer_service).change)
    await listeners.bind(peer_server, config.listen_peer, "listen_peer")
    client_server = listeners.client_server(config)
    client_server.before_read = runtime.send_overdue_heartbeat  # so that busy clients cannot delay heartbeats
    client_server.tls = tls.client_port
    health = HealthService()
    # Two services feed the dashboard. `ActivityService` reports Raft events and metrics (`measures`). `SampleService`
    # reports the keys, locks and leases that are on screen.
    is_open = runtime.incoming.is_open
    client_services = services.register(
        client_server,
        runtime,
        # Each lambda builds an additional service, given the node's access control.
        lambda access: ActivityService(runtime, access, runtime.activity, runtime.measures, is_open, tls).service(),
        lambda access: SampleService(runtime, access, runtime.lessor.expiry_times).service(),
    )
    health.register(client_server)

    def on_health(reasons: frozenset[str]) -> None:
        health.update(reasons)
        systemd.on_health(reasons)

    runtime.health.serving_status.on_change = on_health
    if config.rejoin or (join_info is not None and join_info.was_preserved):
        # A node whose disk was replaced has forgotten what it promised, so the cluster ignores its votes.
        runtime.gate_host.on_votes_ignored = lambda: runtime.spawn(rejoin(runtime, runtime.gate), "rejoin")
    await listeners.bind(client_server, config.listen_client, "listen_client")
    http = HttpPorts(runtime, client_services, client_server, tls)
    await http.start()
    # If the state turns out to be corrupt, stop without adding to `stop_requests`, so that the node restarts.
    runtime.on_corrupt_state = lambda: None if stop.done() else stop.set_result("the replica differs")
    async with asyncio.TaskGroup() as tasks:
        await peer_server.start()
        runtime.start(tasks)
        runtime.spawn(tls.reload_periodically(), "certificates")
        runtime.spawn(process_tuning.reclaim_memory_periodically(), "memory")
        runtime.spawn(report_lost_writes(runtime), "lost-writes")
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
        # Warn about ports that other machines can reach without TLS or authentication.
        if exposure := config.exposure(auth_enabled=runtime.machine.auth.enabled):
            log.warning("node_exposed", reason=exposure, detail="see docs/operate/security.md")
        publish_task = tasks.create_task(_publish_member_attributes(runtime, config, systemd), name="publish")
        runtime.spawn(_stop_if_outdated(runtime, stop), "outdated")
        reason = await stop
        log.info("node_stopping", reason=reason)
        await runtime.drain()  # report NOT_SERVING and transfer leadership
        # Give clients that watch the health service time to switch nodes. Requests are still served meanwhile.
        await asyncio.sleep(SHUTDOWN_DELAY_S)
        client_services.end_streams()
        await client_server.stop(SHUTDOWN_GRACE_S)
        await http.stop()
        publish_task.cancel()
        await peer_server.stop(0)  # no grace period
        runtime.cancel_tasks()
    client_services.close()
    runtime.close()
    log.info("node_stopped")
    log_writer.flush()
    if stop_requests:
        return 0
    return JOIN_ANEW if reason == OUTDATED and raft.log.last == 0 else RESTART


async def _stop_if_outdated(runtime: Runtime, stop: asyncio.Future[str]) -> None:
    """Stop this node if it is a founder with an empty log that must join under another id."""
    while runtime.conf.founders and runtime.replica.raft.log.last == 0 and not stop.done():
        await asyncio.sleep(OUTDATED_CHECK_S)
        if await is_outdated(runtime, runtime.peers.dial) and not stop.done():
            stop.set_result(OUTDATED)


async def _join_unless_stopped(stop: asyncio.Future[str], config: NodeConfig, tls: NodeTls) -> JoinInfo | None:
    """Join the cluster, however long it takes. Return None if the node has to stop before it has joined."""
    join_task = asyncio.ensure_future(join(config, tls))
    await asyncio.wait((stop, join_task), return_when=asyncio.FIRST_COMPLETED)
    if join_task.done():
        return join_task.result()
    join_task.cancel()
    return None


async def _publish_member_attributes(runtime: Runtime, config: NodeConfig, systemd: Systemd) -> None:
    """Write this node's name and addresses to the cluster's state, unless they are there already."""
    attributes = state_pb2.MemberAttributes(
        id=runtime.node_id,
        name=config.name,
        peer_urls=config.peer_urls,
        client_urls=config.client_urls,
    )
    payload = attributes.SerializeToString(deterministic=True)
    while runtime.machine.members.get(runtime.node_id) != attributes:
        try:
            if isinstance(await runtime.propose(CommandKind.MEMBER_ATTR, payload, deadline=None), Refusal):
                await asyncio.sleep(PUBLISH_RETRY_S)  # an active alarm is blocking all writes
        except OutOfService:
            pass  # the next proposal waits until the node is in service again
        except Stopping:
            return
        except RequestError:
            pass  # the proposal has already waited for its timeout, so retry immediately
    systemd.on_published()


def _stop_on_signals(config: NodeConfig, systemd: Systemd, stop_requests: list[str]) -> asyncio.Future[str]:
    """Install handlers for SIGTERM, SIGINT and the exit of the parent process.

    `config.lifeline_fd` is a file descriptor that reaches end of file when the parent process exits.

    Return a future that resolves to the first reason to stop. Every reason is also appended to `stop_requests`.
    """
    loop = asyncio.get_running_loop()
    stop: asyncio.Future[str] = loop.create_future()

    def request_stop(reason: str) -> None:
        stop_requests.append(reason)
        systemd.on_stopping()
        if not stop.done():
            stop.set_result(reason)

    for signal_number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(signal_number, request_stop, signal.Signals(signal_number).name)
    if config.lifeline_fd is not None:
        descriptor = config.lifeline_fd

        def stop_if_parent_exited() -> None:
            if not os.read(descriptor, 1):
                loop.remove_reader(descriptor)
                request_stop("the process that started this node has exited")

        loop.add_reader(descriptor, stop_if_parent_exited)
    return stop
