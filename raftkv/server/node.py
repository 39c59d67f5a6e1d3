"""The entry point of a node process: opens its data directory and its ports, and runs the node until a signal.

Startup: open the data directory, listen on the peer and client ports, start Raft, serve clients.
Shutdown (SIGTERM or SIGINT): report NOT_SERVING, transfer leadership, close open streams with a status, close storage.
Reload (SIGHUP): reopen the log file, reload the certificates.

If the node's *state* (the state machine's data) turns out to be corrupt, the node moves it aside and joins its cluster
again. With --rejoin, a node does the same if damaged files prevent it from running. `JoinInfo` holds what a joining
node needs: the cluster id, its own id and the member list.

In log messages, "replica" means this node's copy of the state.
"""

from __future__ import annotations

import asyncio
import os
import signal
import sys
from collections.abc import Sequence
from dataclasses import replace

import structlog
import uvloop

# Import LevelDB first. Homebrew's LevelDB loads tcmalloc, which is known to abort the process if it is loaded after
# other C++ libraries.
import raftkv.storage.leveldb.binding  # noqa: F401
from raftkv.common import journal
from raftkv.common.safe_messages import SafeToLog, has_safe_message
from raftkv.server.assembly import OUTDATED, Node
from raftkv.server.disk.damage import damage_in
from raftkv.server.disk.node_storage import (
    EXIT_FATAL,
    JoinInfo,
    NodeStorage,
    exit_fatal,
    fill_in_node_name,
    interrupted_join,
    last_words,
    must_join,
)
from raftkv.server.environment import Environment
from raftkv.server.logs import log_file
from raftkv.server.logs import writer as log_writer
from raftkv.server.members.join import JoinRefused, join
from raftkv.server.process import hangup, listeners, open_files
from raftkv.server.process import tuning as process_tuning
from raftkv.server.process.systemd import Systemd
from raftkv.server.process.tls import NodeTls
from raftkv.server.recovery.damaged_node import DataKept, give_up_data
from raftkv.server.recovery.lost_writes import report_lost_writes
from raftkv.server.settings.config import NodeConfig
from raftkv.state.store import StateDamaged
from raftkv.storage.ballast import make_room_to_start
from raftkv.storage.data_dir import check_first_use, check_usable, remove_node, take_damage_note, umask_for
from raftkv.storage.errors import NodeFatal, StoreUnusable
from raftkv.storage.etcd.etcd_dir import import_advice, refuse_etcd_dir
from raftkv.storage.leveldb.engine import is_locked
from raftkv.storage.set_aside import DAMAGE, read_facts, set_aside

RESTART = -1
"""Returned by `_serve` when this node's state is corrupt. `run` then moves the state aside and restarts the node."""
JOIN_ANEW = -2
"""Returned by `_serve` when this node has no data and the cluster no longer has its member id. `run` then restarts the
node so that it joins the existing cluster.
"""


class _StaysDamaged(SafeToLog):
    """The node cannot start because its data is damaged, and that data must be kept in place despite --rejoin."""


def run(config: NodeConfig, warnings: Sequence[str] = (), notes: Sequence[str] = ()) -> int:
    """Run one node until it is requested to stop.

    Args:
        config: its settings.
        warnings: texts about environment variables that look like settings but have no effect. They are logged once
            logging is set up.
        notes: texts about etcd settings that were given but have no effect in raftkv.
    Returns:
        0 after an orderly stop; 1 if the node could not start, with the reason on stderr.
    Raises:
        ConfigError: a certificate or a key cannot be used.
    """
    hangup.catch()
    log_path = log_file.path_of_stderr()
    systemd = Systemd(config.ready_timeout)
    tls = NodeTls(config)
    # This sets up the diagnostic log, not the Raft log.
    log_writer.setup(config)
    process_tuning.tune()
    open_files.raise_limit()
    os.umask(umask_for(config.data_dir))
    hangup.serve(lambda: _reload(log_path, tls))
    for text in warnings:
        structlog.get_logger().warning("unknown_variable", detail=text)
    for text in notes:
        structlog.get_logger().info("etcd_setting", detail=text)
    try:
        check_usable(config.data_dir)
        if etcd_dir := refuse_etcd_dir(config.data_dir):
            structlog.get_logger().warning(
                "etcd_data_unused",
                path=str(etcd_dir / "member"),
                detail=f"this node serves its own data. To import etcd's instead, {import_advice(etcd_dir)}",
            )
        check_first_use(config.data_dir)
        if make_room_to_start(config.data_dir):
            structlog.get_logger().error(
                "ballast_released",
                detail="the disk is full, so the node has released the space that it reserves for starting",
                way_out="free space on this disk now; if it fills up again first, the node cannot start",
            )
        while (exit_code := uvloop.run(_serve(config, tls, systemd))) in (RESTART, JOIN_ANEW):
            if exit_code == JOIN_ANEW:
                remove_node(config.data_dir)
                config = replace(config, initial_cluster_state="existing")
        return exit_code
    except (StoreUnusable, StateDamaged, NodeFatal, listeners.BindError, JoinRefused, _StaysDamaged) as error:
        text = f"raftkv: {config.name}: {last_words(error, str(error), config)}"
        # Flush the log first. Otherwise the logging thread could write a record into the middle of the error message,
        # or not write the record at all.
        log_writer.flush()
        print(journal.as_error(text), file=sys.stderr)
        return 1
    except Exception as error:
        if not isinstance(error, ExceptionGroup) and has_safe_message(error):
            log_writer.flush()
            # The CLI prints the exception's message, which is safe because it cannot contain client data.
            raise
        # The failure is unexpected, so it is not safe to continue.
        structlog.get_logger().error("node_failed", node=config.name, exc_info=error)
        log_writer.flush()
        exit_fatal(_first_leaf_exception(error), config)  # the process exits here
        return EXIT_FATAL  # not reached


def _reload(log_path: str | None, tls: NodeTls) -> None:
    """Reopen the log file and reload the certificates after a SIGHUP. This blocks, so call it in a thread."""
    log = structlog.get_logger()
    try:
        if log_path is not None:
            log_file.reopen(log_path)
    except OSError as error:
        log.error("log_file_unusable", reason=str(error), detail="the previous file remains in use")
    tls.reload(repeat_errors=True)
    log.info("reload_finished", reason="SIGHUP")


def _set_aside_corrupt_state(config: NodeConfig) -> JoinInfo | None:
    """If the state is marked as corrupt, move it aside for later investigation.

    Return what the node needs to rejoin its cluster, also if an earlier attempt to rejoin was interrupted. Return None
    if the node need not rejoin.
    """
    set_aside_result = set_aside(config.data_dir)
    if set_aside_result is None:
        return interrupted_join(config.data_dir)
    path, facts = set_aside_result
    if facts.get("cause") == DAMAGE:
        detail = f"{facts.get('fault')}; the node rejoins without this data, which raftkv never deletes"
    elif "cause" in facts:
        detail = "it may hold writes that the cluster lacks; raftkv never deletes it"
    else:
        detail = "kept so that you can investigate why it differed; delete it if you do not need it"
    structlog.get_logger().error("replica_set_aside", node=config.name, path=str(path), detail=detail)
    return JoinInfo.from_facts(facts)


def _first_leaf_exception(error: BaseException) -> BaseException:
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return error


async def _serve(config: NodeConfig, tls: NodeTls, systemd: Systemd) -> int:
    """Run the node until it stops. Return 0, `RESTART` or `JOIN_ANEW`."""
    # Log the unhandled errors of tasks and callbacks.
    log_writer.log_loop_errors(asyncio.get_running_loop())
    log = structlog.get_logger().bind(node=config.name)
    environment = Environment.real(tls)
    # This list collects the external reasons to stop, such as signals. If the node stops while the list is empty, it
    # has asked for a restart, for example because its state is corrupt.
    stop_requests: list[str] = []
    stop = _stop_on_signals(systemd, stop_requests)
    opening = asyncio.ensure_future(_open_or_replace_storage(config, environment))
    await asyncio.wait((stop, opening), return_when=asyncio.FIRST_COMPLETED)
    if not opening.done():
        opening.cancel()
        log.info("node_stopped", reason=stop.result())
        log_writer.flush()
        return 0
    storage = opening.result()
    log_writer.member_names.use(storage.name_of)
    for text in storage.repaired:
        log.warning("store_repaired", detail=text)
    if storage.was_recreated:
        log.warning(
            "store_begun_anew",
            detail="the old data belonged to a cluster that never formed, and --initial-cluster has changed",
        )
    if storage.is_copy:
        log.warning("store_copied", detail="this data directory is a copy and lacks any later changes to the original")
    node = Node(config, environment, storage, tls)
    node.on_health = systemd.on_health
    node.on_published = systemd.on_published
    # This callback leaves `stop_requests` empty, so that the node restarts instead of exiting.
    node.on_must_restart = lambda reason: None if stop.done() else stop.set_result(reason)
    await listeners.bind(node.peer_server, config.listen_peer, "listen_peer")
    await listeners.bind(node.client_server, config.listen_client, "listen_client")
    await node.http.start()
    async with node.tasks.group:
        await node.peer_server.start()
        node.start()
        node.tasks.spawn(tls.reload_periodically(), "certificates")
        reclaiming = process_tuning.reclaim_memory_periodically(lambda: storage.machine.index.keys_in_memory)
        node.tasks.spawn(reclaiming, "memory")
        node.tasks.spawn(report_lost_writes(node.api), "lost-writes")
        await node.client_server.start()
        log.info(
            "node_started",
            member=f"{node.api.node_id:x}",
            cluster=f"{node.api.cluster_id:x}",
            client=config.listen_client,
            peers=config.listen_peer,
            pid=os.getpid(),
            term=node.raft.term,
            applied=storage.machine.applied_index,
        )
        # Warn about ports that other machines can reach without TLS or authentication.
        if exposure := config.exposure(auth_enabled=storage.machine.auth.enabled):
            log.warning("node_exposed", reason=exposure, detail="see docs/operate/security.md")
        reason = await stop
        log.info("node_stopping", reason=reason)
        await node.stop()
    node.close()
    log.info("node_stopped")
    log_writer.flush()
    if stop_requests:
        return 0
    return JOIN_ANEW if reason == OUTDATED and node.raft.log.last == 0 else RESTART


async def _open_or_replace_storage(config: NodeConfig, environment: Environment) -> NodeStorage:
    """Open the data directory. With --rejoin, first set damaged data aside if the cluster does not need it."""
    log_path = config.data_dir / "log"
    damage = take_damage_note(config.data_dir)
    if damage and config.rejoin and not is_locked(log_path) and read_facts(config.data_dir) is None:
        try:
            await give_up_data(config, environment, damage)
        except DataKept as kept:
            # The damaged data could not be set aside. Try to start with it anyway, because the node may still run for a
            # while, and the other members may need it.
            detail = fill_in_node_name(str(kept), config.name)
            structlog.get_logger().error("damaged_data_kept", node=config.name, reason=damage, detail=detail)
    try:
        return await _open_storage(config, environment)
    except (StoreUnusable, StateDamaged, NodeFatal) as error:
        # After a failed write, the log's database stays open and locked, so this process cannot set the data aside. The
        # process then exits, and the next one asks the cluster whether the data may be given up.
        if not (damage := damage_in(error)) or not config.rejoin or is_locked(log_path):
            raise
    try:
        await give_up_data(config, environment, damage)
    except DataKept as kept:
        raise _StaysDamaged(f"{damage}; {kept}") from kept
    return await _open_storage(config, environment)


async def _open_storage(config: NodeConfig, environment: Environment) -> NodeStorage:
    """Open the data directory. If the node must join its cluster, do that first, however long it takes."""
    join_info = _set_aside_corrupt_state(config)
    if join_info is None and must_join(config):
        # The node is configured to join a running cluster, and is not a member yet. Check the ports first, so that an
        # unusable port fails before the cluster adds this node as a member.
        listeners.check(config.listen_peer, "listen_peer")
        listeners.check(config.listen_client, "listen_client")
        if config.listen_client_http_urls:
            listeners.check(config.listen_client_http_urls, "listen_client_http_urls")
        join_info = await join(config, environment)
    return NodeStorage(config, join_info)


def _stop_on_signals(systemd: Systemd, stop_requests: list[str]) -> asyncio.Future[str]:
    """Install handlers for SIGTERM and SIGINT.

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
    return stop
