"""`Node`: builds the parts of a node in order of dependency, starts them, and stops them.

Each part's constructor receives the earlier parts that it uses. `Runtime` is built after the parts that it drives, so
those parts send their events to `Runtime` through lambdas. None of these lambdas is called before `start`. If a later
part calls an earlier part and also needs its events, the later part is assigned to a hook of the earlier one, such as
`Peers.handler` or `NodeApi.on_applied`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from random import Random  # noqa: TID251 - seeded from the environment

import structlog

from raftkv._pb import state_pb2
from raftkv.raft.config import RaftConfig
from raftkv.raft.core import Raft
from raftkv.raft.errors import RaftRefused
from raftkv.raft.types import Index, NodeId, Role
from raftkv.replica.corruption_check import CorruptionCheck
from raftkv.replica.leases.manager import LeaseManager
from raftkv.replica.replica import Replica
from raftkv.rpc.limits import peer_limits
from raftkv.rpc.server import Server
from raftkv.server.consensus import Consensus
from raftkv.server.disk.file_pins import FilePins
from raftkv.server.disk.log_compaction import LogCompaction
from raftkv.server.disk.node_storage import NodeStorage
from raftkv.server.disk.scrubber import Scrubber
from raftkv.server.disk.space import SpaceManager
from raftkv.server.environment import Environment
from raftkv.server.errors import OutOfService, RequestError, Stopping, TransferTimeout
from raftkv.server.freshness import Freshness
from raftkv.server.health.leader_probe import LeaderProbe
from raftkv.server.health.read_probe import ReadProbe
from raftkv.server.health.service import HealthService
from raftkv.server.health.serving_status import ServingStatus
from raftkv.server.http.metrics import Metrics
from raftkv.server.http.ports import HttpPorts
from raftkv.server.load.limits import stored_results_max
from raftkv.server.logs.slow import SlowLog
from raftkv.server.members.admission_host import NodeAdmissionHost
from raftkv.server.members.join import ADD_PATH, MEMBERS_PATH, MemberListService, is_outdated
from raftkv.server.members.members import Members
from raftkv.server.members.rejoin import rejoin
from raftkv.server.members.relay import CHANGE_PATH, MemberChangeService
from raftkv.server.node_api import NodeApi
from raftkv.server.observe.activity import Activity
from raftkv.server.observe.measures import Measures
from raftkv.server.observe.tracing import CommandTracer
from raftkv.server.peers.commit_notices import CommitNotices, LocalReaders
from raftkv.server.peers.incoming import IncomingStreams, PeerService
from raftkv.server.peers.links import SNAPSHOT_PATH, STREAM_PATH, Peers
from raftkv.server.pending_requests import PendingRequests, Waiter
from raftkv.server.process import listeners
from raftkv.server.process.tls import NodeTls
from raftkv.server.runtime.conditions import NodeConditions
from raftkv.server.runtime.corruption_host import NodeCorruptionHost
from raftkv.server.runtime.health import NodeHealth
from raftkv.server.runtime.lease_host import NodeLeaseHost, is_waiter_done
from raftkv.server.runtime.peer_events import PeerEvents
from raftkv.server.runtime.runtime import PERIODIC_WORK_TICKS, Runtime
from raftkv.server.samples.service import SampleService
from raftkv.server.services import Services
from raftkv.server.services.activity import ActivityService
from raftkv.server.settings.config import NodeConfig
from raftkv.server.snapshots.backups import Backups
from raftkv.server.tasks import Tasks, TurnScheduler
from raftkv.state.commands import CommandKind
from raftkv.state.results import Refusal

SHUTDOWN_GRACE_S = 5.0
"""The grace period for in-flight requests at shutdown."""
SHUTDOWN_DELAY_S = 0.3
"""How long a stopping node keeps serving after it reports NOT_SERVING, so that clients can switch to another node."""
SHUTDOWN_DELAY_PER_CLIENT_S = 0.015
"""The time per client for which a stopping node keeps serving. Many clients need longer to switch nodes, because each
may need a TLS handshake with a node that has just been restarted.
"""
SHUTDOWN_DELAY_MAX_S = 4.0
OUTDATED = "the cluster no longer has this member id"
OUTDATED_CHECK_S = 0.5
"""The pause between checks of whether this node is still a member of its cluster.

A node asks the other initial members about this while it waits, with an empty log, for the cluster to form.
"""
PUBLISH_RETRY_S = 1.0
"""The pause after the cluster has refused to store this node's addresses."""


def raft_config(config: NodeConfig) -> RaftConfig:
    """Return the `RaftConfig` for a node, with its heartbeat interval and election timeout in ticks."""
    return RaftConfig.for_node(
        heartbeat_ticks=max(1, config.heartbeat_ms // config.tick_ms),
        election_ticks=max(2, config.election_ms // config.tick_ms),
    )


class Node:
    """A node from its start to its stop.

    The owner of this object binds `peer_server` and `client_server`, and calls `start` and `stop` inside `tasks.group`.
    """

    def __init__(self, config: NodeConfig, environment: Environment, storage: NodeStorage, tls: NodeTls) -> None:
        self.on_health: Callable[[frozenset[str]], None] = lambda reasons: None
        """Called with the new set of reasons why the node is not serving, whenever that set changes."""
        self.on_published: Callable[[], None] = lambda: None
        """Called once the cluster's state has this node's name and addresses."""
        self.on_must_restart: Callable[[str], None] = lambda reason: None
        """Called with a reason when the node must restart: either the cluster no longer has its member id (`OUTDATED`),
        or its data has been marked for replacement.
        """
        self.storage = storage
        self._log = structlog.get_logger().bind(node=config.name)
        self._build_core(config, environment, storage)
        self._build_client_server(config, tls)
        self._build_peer_server(config, environment, storage, tls)

    def _build_core(self, config: NodeConfig, environment: Environment, storage: NodeStorage) -> None:
        loop = asyncio.get_running_loop()
        clock = environment.clock
        tick_s = config.tick_ms / 1000
        node_id = storage.identity.node_id
        machine = storage.machine

        # Build the Raft logic, which does no I/O. The incarnation is a nonzero id that distinguishes this run of the
        # node from earlier runs.
        incarnation = environment.random.getrandbits(63) | 1
        self.raft = raft = Raft(
            node_id,
            raft_config(config),
            storage.log,
            machine.applied_index,
            Random(incarnation),
            storage.directory_identity,
        )
        # The log and the state machine must agree about the members.
        storage.check_membership(raft.conf)
        self.replica = replica = Replica(raft, incarnation)

        # Build the parts that write the log, talk to the peers, and record metrics and traces.
        self.tasks = tasks = Tasks()
        self.turn_scheduler = turn_scheduler = TurnScheduler(lambda: self.runtime.scheduled_turn())
        measures = Measures()
        slow_log = SlowLog(self._log)
        self._activity = activity = Activity(
            raft, incarnation, machine.revision, machine.applied_index, environment.machine_clock
        )
        self.log_writer = log_writer = environment.log_writer(
            storage.log,
            loop,
            lambda number: self.runtime.on_persisted(number),
            storage.exit_fatal,
            measures.fsyncs,
            clock,
        )
        self.peers = peers = Peers(node_id, incarnation, environment.dial_peer)
        self.incoming = incoming = IncomingStreams()
        tracer = CommandTracer(raft, peers.send, storage.name_of, clock)

        # Build the parts that track and execute requests, including reads and leases.
        self.requests = requests = PendingRequests(
            replica, lambda: raft.leader, config.request_timeout_s, measures, clock
        )
        commit_notices = CommitNotices(loop, is_idle=lambda: raft.log.last == raft.commit, notify=self._announce_commit)
        self.consensus = consensus = Consensus(
            replica=replica,
            storage=storage,
            requests=requests,
            tracer=tracer,
            turn_scheduler=turn_scheduler,
            tasks=tasks,
            clock=clock,
            tick_s=tick_s,
            wake=lambda: self.runtime.deliver_skipped_ticks(),
        )
        lease_host = NodeLeaseHost(storage, raft, peers, requests, consensus)
        self.leases = leases = LeaseManager(
            lease_host, clock, incarnation, is_waiter_done, stored_results_max(config.quota_backend_bytes)
        )
        local_readers = LocalReaders(loop, self._set_wants_commit_notices)
        freshness = Freshness(consensus.read_without_timeout, environment.boot_clock)

        # Build the parts that send snapshots, compact the log, manage disk space and make backups.
        snapshot_sender = environment.snapshot_sender(storage, raft, peers, tasks.spawn, self._on_snapshot_sent, clock)
        compaction = LogCompaction(config, storage, raft, snapshot_sender.compactable_to, log_writer.run, tasks.spawn)
        space = SpaceManager(
            config=config,
            storage=storage,
            room=raft.room,
            is_leader=consensus.is_leader,
            read_barrier=consensus.read_barrier,
            propose=consensus.propose,
            submit_as_leader=consensus.submit_as_leader,
            spawn=tasks.spawn,
            clock=clock,
            executor=environment.executor,
        )
        # `FilePins` keeps LevelDB's files open, which delays freeing their space after they are deleted. A
        # defragmentation on a nearly full disk needs that space, so the state's files are not pinned while the disk is
        # low.
        file_pins = FilePins(
            lambda: (storage.log.path,) if space.disk.is_low else (storage.log.path, storage.state.path),
            storage.pins_max(),
            tasks.spawn,
            clock,
        )
        backups = Backups(storage, raft, tasks.spawn, environment.executor)

        # Build the parts that track the members, admit peers, and check the data for corruption.
        self._scrubber = Scrubber(storage, tasks.spawn, environment.executor, environment.thread_clock)
        corruption_host = NodeCorruptionHost(
            storage=storage,
            raft=raft,
            peers=peers,
            scrubber=self._scrubber,
            submit_as_leader=consensus.submit_as_leader,
            notify_proposal=turn_scheduler.schedule,
            on_corrupt_state=self._on_corrupt_state,
        )
        self._corruption_check = corruption_check = CorruptionCheck(corruption_host, clock, incarnation)
        self._admission_host = admission_host = NodeAdmissionHost(
            config=config,
            environment=environment,
            storage=storage,
            raft=raft,
            peers=peers,
            incoming=incoming,
            incarnation=incarnation,
            write_log=log_writer.run,
            raise_alarm=corruption_host.propose_alarm,
            restart=lambda: self._on_corrupt_state(is_marked_for_replacement=True),
            on_votes_ignored=lambda: tasks.spawn(rejoin(self.api, self.admission_check, storage), "rejoin"),
        )
        self.admission_check = admission_check = admission_host.admission_check
        members = Members(
            config=config,
            storage=storage,
            raft=raft,
            admission_check=admission_check,
            peers=peers,
            requests=requests,
            leader=lambda: consensus.leader,
            schedule_turn=turn_scheduler.schedule,
        )

        # Build the health checks, and the `NodeApi` that the gRPC services use.
        def probe_read(probe: Waiter) -> None:
            consensus.read_without_timeout(probe)
            # One heartbeat round confirms both the health probe's read and the linearizable read that `refresh` starts,
            # so the refresh costs no extra messages.
            freshness.refresh()

        self.serving_status = serving_status = ServingStatus(config.election_ms / 1000, clock)
        read_probe = ReadProbe(config, node_id, probe_read, PERIODIC_WORK_TICKS * tick_s, clock)
        leader_probe = LeaderProbe(
            raft, peers, incoming, tasks.spawn, lambda: tasks.stopping, lambda peer: self.runtime.on_gone(peer)
        )
        self.api = api = NodeApi(
            config=config,
            environment=environment,
            storage=storage,
            raft=raft,
            admission_check=admission_check,
            consensus=consensus,
            requests=requests,
            leases=leases,
            members=members,
            space=space,
            backups=backups,
            scrub=corruption_check.scrub,
            local_readers=local_readers,
            freshness=freshness,
            serving_status=serving_status,
            read_probe=read_probe,
            measures=measures,
            turn_scheduler=turn_scheduler,
            tasks=tasks,
            conditions=lambda: self._conditions.active(),
        )
        self.health = health = NodeHealth(
            node=api,
            replica=replica,
            driver=lambda: self.runtime.driver,
            log_writer=log_writer,
            requests=requests,
            admission_host=admission_host,
            leader_probe=leader_probe,
            serving_status=serving_status,
            read_probe=read_probe,
            activity=activity,
            slow_log=slow_log,
        )
        self.peer_events = peers.handler = PeerEvents(
            storage=storage,
            replica=replica,
            peers=peers,
            admission_check=admission_check,
            leases=leases,
            corruption_check=corruption_check,
            leader_probe=leader_probe,
            health=health,
            turn_scheduler=turn_scheduler,
            tasks=tasks,
        )
        self.runtime: Runtime = Runtime(
            node=api,
            storage=storage,
            replica=replica,
            turn_scheduler=turn_scheduler,
            tasks=tasks,
            log_writer=log_writer,
            peers=peers,
            incoming=incoming,
            peer_events=self.peer_events,
            admission_check=admission_check,
            requests=requests,
            leases=leases,
            members=members,
            commit_notices=commit_notices,
            snapshot_sender=snapshot_sender,
            compaction=compaction,
            file_pins=file_pins,
            corruption_check=corruption_check,
            health=health,
            activity=activity,
            tracer=tracer,
            slow_log=slow_log,
        )

    def _build_peer_server(
        self, config: NodeConfig, environment: Environment, storage: NodeStorage, tls: NodeTls
    ) -> None:
        streams = PeerService(
            self.api.node_id, self.admission_check, self.peer_events, self.incoming, self.runtime.on_messages
        )
        snapshots = environment.snapshot_receiver(
            partial(streams.check_caller, is_snapshot=True), storage, self.raft, self.runtime.on_snapshot
        )
        member_list = MemberListService(self.api, self.services.refusals)
        self.peer_server = Server(
            {
                STREAM_PATH: streams.stream,
                SNAPSHOT_PATH: snapshots.snapshot,
                MEMBERS_PATH: member_list.members,
                ADD_PATH: member_list.add,
                CHANGE_PATH: MemberChangeService(self.api, streams).change,
            },
            peer_limits(config.election_ms),
        )
        self.peer_server.tls = tls.peer_port
        self.peer_server.unknown_path_hint = f": this port is for other nodes, clients use {config.advertise_client}"

    def _build_client_server(self, config: NodeConfig, tls: NodeTls) -> None:
        api = self.api
        is_open = self.incoming.is_open
        self.client_server = server = listeners.client_server(config)
        # Send an overdue heartbeat before reading from a client, so that busy clients cannot delay heartbeats.
        server.before_read = self.runtime.send_overdue_heartbeat
        server.tls = tls.client_port
        self._conditions: NodeConditions = NodeConditions(
            api, self.raft, self.admission_check, self._corruption_check, server, tls, self.storage
        )
        self.services = Services(
            server,
            api,
            # The Activity and Samples services provide the dashboard's data.
            lambda access: ActivityService(api, access, self._activity, api.measures, is_open, tls).service(),
            lambda access: SampleService(api, access, self.leases.lessor.expiry_times).service(),
        )
        self.health_service = health_service = HealthService()
        health_service.register(server)

        def on_health(reasons: frozenset[str]) -> None:
            health_service.update(reasons)
            self.on_health(reasons)

        self.serving_status.on_change = on_health
        metrics = Metrics(
            node=api,
            raft=self.raft,
            requests=self.requests,
            peers=self.peers,
            incoming=self.incoming,
            services=self.services,
            client_server=server,
            tls=tls,
        )
        self.http = HttpPorts(api, metrics, server, tls)

    def _announce_commit(self) -> None:
        self.raft.notify_commit_to_all()
        self.runtime.turn()

    def _set_wants_commit_notices(self, wants_notices: bool) -> None:
        self.raft.set_wants_commit_notice(wants_notices)
        self.turn_scheduler.schedule()

    def _on_snapshot_sent(self, peer: NodeId, index: Index, ok: bool) -> None:
        self.api.measures.snapshots["sent" if ok else "failed"] += 1
        self.raft.snapshot_sent(peer, index, ok)
        self.turn_scheduler.schedule()

    def _on_corrupt_state(self, is_marked_for_replacement: bool) -> None:
        self.health.update()
        if is_marked_for_replacement:
            self.on_must_restart("the replica differs")

    def start(self) -> None:
        """Start the thread that writes the Raft log, the connections to the peers, and Raft's tick timer."""
        self.log_writer.start()
        self.peer_events.update_links(self.raft.conf)
        self.runtime.start()
        self.tasks.spawn(publish_member_attributes(self.api, lambda: self.on_published()), "publish")
        self.tasks.spawn(self._restart_if_outdated(), "outdated")

    async def _restart_if_outdated(self) -> None:
        """Request a restart if this node waits for its cluster to form, but the cluster no longer has its member id.

        The node must then join under a new id. The check repeats only while the node's log is empty.
        """
        while self.raft.conf.founders and self.raft.log.last == 0 and not self.tasks.stopping:
            await asyncio.sleep(OUTDATED_CHECK_S)
            if await is_outdated(self.api, self.peers.dial):
                self.on_must_restart(OUTDATED)
                return

    async def stop(self) -> None:
        """Report NOT_SERVING, transfer leadership, end the open calls, and cancel all tasks."""
        await self.services.watch_service.before_stop()
        # Count the clients that watch the health service now, because reporting NOT_SERVING below ends their streams.
        client_count = self.health_service.watcher_count
        term = self.raft.term
        self.tasks.stopping = True
        self.health.update()
        await self._hand_over_leadership()
        await self._let_clients_leave(client_count, term)
        self.services.end_streams()
        await self.client_server.stop(SHUTDOWN_GRACE_S)
        await self.http.stop()
        await self.peer_server.stop(0)  # no grace period
        self.runtime.stop()
        self.tasks.cancel()

    async def _let_clients_leave(self, count: int, term: int) -> None:
        """Give the clients that watch the health service time to switch nodes. Requests are still served meanwhile."""
        clock = self.api.clock
        delay_s = count * SHUTDOWN_DELAY_PER_CLIENT_S
        ends_at = clock() + min(delay_s, SHUTDOWN_DELAY_MAX_S)
        await asyncio.sleep(SHUTDOWN_DELAY_S)
        # Stop waiting if there is no other voter or no leader, because the clients then have no node to switch to.
        while clock() < ends_at and len(self.raft.conf.voters) > 1 and self.api.leaderless_s < 1:
            if self.raft.role is Role.LEADER and self.raft.term > term:
                # This node has been elected again since it began to stop, which suggests that the other nodes are
                # stopping too. After another transfer, they would pass the leadership back.
                return
            # If this node still leads, retry the transfer. The successor may have been too busy to take over.
            await self._hand_over_leadership()
            await asyncio.sleep(SHUTDOWN_DELAY_S)

    async def _hand_over_leadership(self) -> None:
        """Transfer leadership to the most up-to-date voter."""
        status = self.raft.status()
        if self.raft.role is not Role.LEADER or len(status.conf.voters) == 1:
            return
        # A peer is `on_record` if it still has its registered data directory. Otherwise, its votes do not count.
        successor = max(
            (peer for peer in status.conf.voters if peer != self.api.node_id),
            key=lambda peer: (
                status.progress[peer].on_record and status.progress[peer].active,
                not status.progress[peer].is_left_out,
                status.progress[peer].match,
            ),
        )
        deadline = asyncio.get_running_loop().time() + self.api.config.election_ms / 1000
        try:
            await self.consensus.transfer_leadership(successor, deadline)
        except (TransferTimeout, RaftRefused) as error:
            self._log.warning("transfer_failed", target=f"{successor:x}", reason=str(error))

    def close(self) -> None:
        """Stop the threads and close the storage, after the tasks have ended. No method may be called afterwards."""
        self.services.close()
        self.runtime.close()
        self.log_writer.close()
        self.api.space.close()
        self.api.growth.close()
        self._scrubber.close()
        self.storage.close()


async def publish_member_attributes(node: NodeApi, on_published: Callable[[], None]) -> None:
    """Write this node's name and addresses to the cluster's state, unless they are there already."""
    config = node.config
    attributes = state_pb2.MemberAttributes(
        id=node.node_id,
        name=config.name,
        peer_urls=config.peer_urls,
        client_urls=config.client_urls,
    )
    payload = attributes.SerializeToString(deterministic=True)
    while node.machine.members.get(node.node_id) != attributes:
        try:
            if isinstance(await node.propose(CommandKind.MEMBER_ATTR, payload, deadline=None), Refusal):
                # An active alarm is blocking all writes.
                await asyncio.sleep(PUBLISH_RETRY_S)
        except OutOfService:
            # Retry without a pause, because the next proposal waits until the node is in service again.
            pass
        except Stopping:
            return
        except RequestError:
            # The proposal has already waited for its timeout, so retry immediately.
            pass
    on_published()
