"""Helpers with which a training job survives an outage of the cluster: retried calls, and leases that keep renewing."""

from __future__ import annotations

import contextlib
import logging
import threading
import time
from collections.abc import Callable
from typing import Final, TypeVar

from raftkv import Client, Closed, ConditionFailed, LeaseNotFound, OutcomeUnknown, RaftkvError, Unavailable

T = TypeVar("T")
# This logger is below `torch.distributed`, because PyTorch prints the warnings of its own loggers. The `raftkv` logger
# would need a handler, and torchrun offers no way to add one.
LOG: Final = logging.getLogger("torch.distributed.raftkv")
RETRY_DELAY_S: Final = 0.2


def persist(call: Callable[[], T], deadline: float) -> T:
    """Call `call`, and retry it during an outage until `deadline`, which is a `time.monotonic()` value.

    The caller must make sure that a delayed duplicate of the request is harmless.
    """
    while True:
        try:
            return call()
        except (Unavailable, OutcomeUnknown) as error:
            if time.monotonic() >= deadline:
                raise
            LOG.warning("raftkv is unavailable, trying again: %s", error)
            time.sleep(RETRY_DELAY_S)


class KeptLease:
    """Renews the lease with this ID in a thread, and grants it if it does not exist. Processes may share an ID.

    The SDK's `Lease` is not suitable here. It stops renewing after an outage of one TTL, although the lease may still
    exist, because a new Raft leader extends it. And closing its client would revoke the lease for all processes that
    share it.
    """

    def __init__(self, client: Client, id: int, ttl_s: float) -> None:
        self.id = id
        self._client = client
        self._ttl_s = ttl_s
        self._stopped = threading.Event()

    def start(self, deadline: float) -> None:
        persist(self.renew, deadline)
        threading.Thread(target=self._keep, name="raftkv-torch-lease", daemon=True).start()

    def stop(self) -> None:
        self._stopped.set()

    def renew(self) -> None:
        self._client.loop_thread.run(self._renew())

    async def _renew(self) -> None:
        client = self._client.async_client
        try:
            lease = await client.keep_alive(self.id)
        except LeaseNotFound:
            # `ConditionFailed` means that another process has granted the lease first.
            with contextlib.suppress(ConditionFailed):
                await client.grant_lease(self._ttl_s, id=self.id)
        else:
            # Adopt the lease's actual TTL, because the process that granted it may have chosen a different TTL.
            self._ttl_s = lease.ttl_s
            lease.let_run_out()

    def _keep(self) -> None:
        delay_s = self._ttl_s / 3
        while not self._stopped.wait(delay_s):
            try:
                self.renew()
                delay_s = self._ttl_s / 3
            except Closed:
                return
            except RaftkvError as error:
                if delay_s != RETRY_DELAY_S:
                    LOG.warning("cannot renew lease %x, trying again: %s", self.id, error)
                delay_s = RETRY_DELAY_S
