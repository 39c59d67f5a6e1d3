"""The rendezvous handler that runs in each torchrun agent.

It follows the run's keys with one watch, and applies the rules in the module `rounds`. It does not build on PyTorch's
`DynamicRendezvousHandler`, because that class polls, stores pickles, and compares the clocks of different machines.
"""

from __future__ import annotations

import contextlib
import math
import os
import re
import secrets
import socket
import threading
import time
from collections.abc import Iterator
from functools import partial
from typing import Final
from urllib.parse import quote

import torch.distributed as dist
from torch.distributed.elastic import rendezvous

from raftkv import Client, Closed, Comparison, ConfigError, Delete, Json, Key, LeaseNotFound, Op, Put, RaftkvError
from raftkv.client.connections.credentials import user_and_password_from_environment
from raftkv.client.connections.tls import tls_from_environment
from raftkv.host_process import at_exit, ctrl_c
from raftkv.integrations.torch.keeping import LOG, KeptLease, persist
from raftkv.integrations.torch.rounds import AGENTS, ROUND, Agent, Round, View
from raftkv.integrations.torch.store import TTL_S, Store, below
from raftkv.recipes.blocking import follow

# The timeouts have the names and defaults of PyTorch's c10d backend.
DEFAULTS_S: Final = {"join_timeout": 600, "last_call_timeout": 30, "read_timeout": 60, "ttl": TTL_S}
SECONDS_MAX: Final = 10**9
CONTROL: Final = "rendezvous/"
STORE: Final = "store/"
# The store key of torchrun's exit barrier, at which an agent waits once its workers have succeeded.
EXIT_BARRIER: Final = "torchelastic/agent/terminal_state"


class Handler(rendezvous.RendezvousHandler):
    """The rendezvous handler of one torchrun agent.

    The run's keys are under `<prefix><run ID>/`, followed by `CONTROL` for the rendezvous or `STORE` for the agents'
    shared store.
    """

    def __init__(self, parameters: rendezvous.RendezvousParameters) -> None:
        self._parameters = parameters
        self._seconds = _seconds(parameters)
        self._address = parameters.local_addr or socket.getfqdn()
        self._name = f"{self._address}_{os.getpid()}_{secrets.token_hex(4)}"
        self._key = CONTROL + AGENTS + self._name
        # The rendezvous round in which this agent's workers run, if any.
        self._round: Round | None = None
        self._last_round_id = ""
        # The ID of the latest round in which some agent's workers are known to have succeeded.
        self._finishing_round_id = ""
        # The store that the workers use. The agent of rank 0 serves it.
        self._workers_store: dist.TCPStore | None = None
        # This condition protects `_view`, `_failure` and `_closed`.
        self._changed = threading.Condition()
        self._view: View | None = None
        self._failure: Exception | None = None
        self._closed = False
        if parameters.run_id == "none":
            LOG.warning("no --rdzv-id was given, so this agent joins any other job that was started without an ID")

        prefix = f"{parameters.get('prefix', 'torchrun/')}{quote(parameters.run_id, safe='')}/"
        with contextlib.ExitStack() as cleanup, _connection_errors():
            self._client = below(cleanup.enter_context(_connect(parameters.endpoint)), prefix)
            self._lease = KeptLease(self._client, secrets.randbits(62) + 1, self._seconds["ttl"])
            self._lease.start(self._deadline("read_timeout"))
            cleanup.callback(self._lease.stop)
            self._store = cleanup.enter_context(Store(STORE, self._client, ttl=self._seconds["ttl"]))
            threading.Thread(target=self._follow, name="raftkv-torch-watch", daemon=True).start()
            self._next_view(None, math.inf)
            self._cleanup = cleanup.pop_all()
        # Leave the rendezvous at exit, because torchrun does not call `shutdown` after a signal.
        self._cancel_leave_at_exit = at_exit(self._leave)

    def get_backend(self) -> str:
        return "raftkv"

    def get_run_id(self) -> str:
        return str(self._parameters.run_id)

    @property
    def use_agent_store(self) -> bool:
        return True

    def is_closed(self) -> bool:
        return self._closed

    def num_nodes_waiting(self) -> int:
        """Return the number of waiting agents that could join the round, or at least 1 if a member has left it.

        If the result is not 0, torchrun restarts its workers, without counting that against --max-restarts. The result
        is always 0 once the run is ending.
        """
        with self._changed:
            view = self._next_view(None, math.inf)
        if self._closed or (round := self._round) is None:
            return 0
        reasons = view.reasons_to_restart(round)
        return reasons if reasons and self._may_restart(round) else 0

    def next_rendezvous(self) -> rendezvous.RendezvousInfo:
        self._round = None
        with _connection_errors():
            self._round = round = self._join()
        rank = round.agents.index(self._name)
        if rank:
            self._workers_store = None
        master = rendezvous.RendezvousStoreInfo(round.master_addr, round.master_port)
        return rendezvous.RendezvousInfo(dist.PrefixStore(round.id, self._store), rank, len(round.agents), master)

    def set_closed(self) -> None:
        with _connection_errors():
            self._close([])

    def shutdown(self) -> bool:
        """Leave the rendezvous, which also ends the run for all other agents.

        The run continues if this agent was only waiting for a round, or if the other agents already consider it lost.
        """
        try:
            if self._round is not None and not self._closed:
                self._close([Key(self._key).value == Json().dumps(Agent("running", self._round.id))])
        except RaftkvError as error:
            LOG.warning("cannot close the run %r: %s", self.get_run_id(), error)
            self._leave()
            return False
        return self._leave()

    def _may_restart(self, round: Round) -> bool:
        """Return whether the workers may be restarted, which is true until some agent's workers have succeeded.

        An agent whose workers have succeeded joins no further round, so the other agents' workers must be left to
        finish. Return False also if the cluster cannot be read.
        """
        if round.id != self._finishing_round_id:
            try:
                if not self._client.range(f"{STORE}keys/{round.id}/{EXIT_BARRIER}", prefix=True, keys_only=True).items:
                    return True
                self._finishing_round_id = round.id
            except RaftkvError as error:
                LOG.warning("cannot tell whether the run %r is ending, trying again: %s", self.get_run_id(), error)
        return False

    def _join(self) -> Round:
        nodes_min = self._parameters.min_nodes
        nodes_max = self._parameters.max_nodes
        deadline = self._deadline("join_timeout")
        last_call = math.inf
        view = self._next_view(None, math.inf)
        left_id = self._last_round_id
        server = None
        is_spare = False
        while not self._closed:
            round = view.intact_round()
            members = view.next_members(nodes_max)
            # A spare agent, which stands by while the round is full, waits without a time limit.
            if is_spare:
                deadline = self._deadline("join_timeout")
            is_spare = round is not None and self._name not in round.agents and len(round.agents) == round.nodes_max
            last_call = min(last_call, self._deadline("last_call_timeout")) if len(members) >= nodes_min else math.inf
            is_due = len(members) == nodes_max or time.monotonic() >= last_call

            if round is not None and self._name in round.agents and round.id != left_id:
                self._last_round_id = round.id
                if view.is_confirmed(round):
                    return round
                me = Agent("running", round.id)
            else:
                me = Agent("waiting", left_id := self._last_round_id)

            if time.monotonic() >= deadline:
                raise rendezvous.RendezvousTimeoutError(
                    f"the run {self.get_run_id()!r} formed no round in {self._seconds['join_timeout']} s (join_timeout)"
                    f": it needs {nodes_min} agents, and {len(view.waiting())} of {len(view.agents)} are waiting"
                )
            # Each write below is conditional on keys still matching `view`, the latest copy from the watch: the first
            # write on the key of this agent, and the second on all control keys. If the condition fails, a key has
            # already changed. So a new view will arrive whether the write is applied or not.
            if view.agents.get(self._name) != me:
                unchanged = Key(self._key).mod_revision == view.written_at.get(self._name, 0)
                self._write([unchanged], [Put(self._key, Json().dumps(me), self._lease.id)], deadline)
            elif is_due and members[0] == self._name:
                # Start a new `TCPStore` for this round, so that the workers do not see the keys of the previous round's
                # workers.
                if server is None:
                    self._workers_store = server = dist.TCPStore(self._address, 0, is_master=True, multi_tenant=True)
                record = Json().dumps(Round(secrets.token_hex(8), members, nodes_max, self._address, server.port))
                writes: list[Op] = [Put(CONTROL + ROUND, record, self._lease.id), Delete(STORE, prefix=True)]
                self._write([Key(CONTROL, prefix=True).mod_revision <= view.revision], writes, deadline)
            view = self._next_view(view, math.inf if is_spare else deadline if is_due else min(deadline, last_call))
        raise rendezvous.RendezvousClosedError(f"the run {self.get_run_id()!r} has ended")

    def _write(self, when: list[Comparison], then: list[Op], deadline: float) -> None:
        commit = self._client.txn(guards=()).when(*when).then(*then).commit
        try:
            persist(commit, deadline)
        except LeaseNotFound:
            # The lease has expired while this agent was cut off from the cluster. Grant it again, and retry.
            persist(self._lease.renew, deadline)
            persist(commit, deadline)

    def _close(self, when: list[Comparison]) -> None:
        self._closed = True
        closed = Put(self._key, Json().dumps(Agent("closed", self._last_round_id)), self._lease.id)
        self._write(when, [closed], self._deadline("read_timeout"))

    def _leave(self) -> bool:
        """Remove this agent's key, and delete all keys of the run if no other agent is left.

        If that fails, the keys expire with their leases.
        """
        self._cancel_leave_at_exit()
        with self._cleanup:
            self._lease.stop()
            try:
                with contextlib.suppress(LeaseNotFound):
                    self._client.revoke_lease(self._lease.id)
                nobody = Key(CONTROL + AGENTS, prefix=True).version == 0
                self._client.txn(guards=()).when(nobody).then(Delete(STORE, prefix=True)).commit()
            except Closed:
                # The client is closed, so this agent has already left.
                return True
            except RaftkvError as error:
                LOG.warning("cannot leave the run %r, so its keys will expire: %s", self.get_run_id(), error)
                return False
        return True

    def _follow(self) -> None:
        control = below(self._client, CONTROL).with_options(timeout=self._seconds["read_timeout"])
        try:
            for state in follow(control, ""):
                view = View(state.items.values(), state.revision)
                with self._changed:
                    # Ignore agents that are already "closed" when the rendezvous keys are first read, because they
                    # belong to an earlier run with the same ID.
                    if self._view is not None:
                        news = view.agents.items() - self._view.agents.items()
                        self._closed |= any(agent.state == "closed" for _, agent in news)
                    self._view = view
                    self._changed.notify_all()
        except Exception as error:  # noqa: BLE001 (raised in the agent's thread)
            with self._changed:
                self._failure = error
                self._changed.notify_all()

    def _next_view(self, seen: View | None, deadline: float) -> View:
        """Return the latest view of the run's keys, after waiting until it differs from `seen` or `deadline` passes."""
        timeout_s = None if deadline == math.inf else deadline - time.monotonic()
        with self._changed, _connection_errors():
            ctrl_c.wait(partial(self._changed.wait_for, lambda: self._view is not seen or self._failure), timeout_s)
            if isinstance(self._failure, ValueError):
                problem = f"the keys under {self._client.namespace!r} are not those of a run: {self._failure}"
                raise rendezvous.RendezvousStateError(problem) from self._failure
            if self._failure is not None:
                raise self._failure
            assert self._view is not None
            return self._view

    def _deadline(self, option: str) -> float:
        return time.monotonic() + self._seconds[option]


@contextlib.contextmanager
def _connection_errors() -> Iterator[None]:
    try:
        yield
    except RaftkvError as error:
        raise rendezvous.RendezvousConnectionError(f"raftkv: {error}") from error


def _seconds(parameters: rendezvous.RendezvousParameters) -> dict[str, int]:
    """Return the durations from --rdzv-conf in seconds, with defaults filled in. Warn about unknown options."""
    known = [*DEFAULTS_S, "prefix"]
    # Do not warn about `timeout`, which torchrun adds itself.
    if unknown := sorted(parameters.config.keys() - {*known, "timeout"}):
        LOG.warning("--rdzv-conf: ignoring %s; the options are %s", ", ".join(unknown), ", ".join(known))
    seconds = {name: parameters.get_as_int(name, default) for name, default in DEFAULTS_S.items()}
    for name, value in seconds.items():
        if not 1 <= value <= SECONDS_MAX:
            raise ValueError(f"--rdzv-conf: {name} must be from 1 to {SECONDS_MAX} seconds, not {value}")
    return seconds


def _connect(endpoint: str) -> Client:
    """Create a client for the value of --rdzv-endpoint.

    Like --endpoints of the `raftkv` command, this option overrides RAFTKV_ENDPOINTS, but not the other `RAFTKV_`
    variables.
    """
    if not endpoint.strip():
        return Client()
    if endpoint.lower().startswith(("raftkv://", "etcd://")):
        return Client(endpoint)
    user, password = user_and_password_from_environment()
    if not (user and password):
        user = password = None
    try:
        return Client(endpoint, tls=tls_from_environment(endpoint), user=user, password=password)
    except ConfigError as error:
        raise ValueError(re.sub("^endpoints", "--rdzv-endpoint", str(error))) from None
