"""The limits that a request passes before a node works on it.

    requests in progress --> its caller's rates --> the budget of its class
    beyond: refused          beyond: refused        beyond: it waits for a later round of the event loop

Keepalives pass none of them, so an overloaded node keeps its leases.
"""

from __future__ import annotations

import asyncio

from raftkv.rpc.budget import Budget
from raftkv.server.auth.access import Caller
from raftkv.server.config import NodeConfig
from raftkv.server.errors import TooManyRequests
from raftkv.server.limits import RETRY_AFTER_S, Inflight, InflightShare
from raftkv.server.services import budgets
from raftkv.server.token_buckets import TokenBuckets


class Rates:
    """Requests and bytes a second for each user or address. A bucket holds the tokens of one second."""

    def __init__(self, requests_per_s: int, bytes_per_s: int) -> None:
        self._requests = TokenBuckets(requests_per_s, requests_per_s)
        self._bytes = TokenBuckets(bytes_per_s, bytes_per_s)

    def admit(self, caller: Caller, size: int) -> None:
        """Count a request of `size` bytes.

        Raises:
            TooManyRequests: a bucket is empty; nothing was counted.
        """
        account = caller.account
        for_requests_s, for_bytes_s = self._requests.wait_s(account), self._bytes.wait_s(account)
        if for_requests_s or for_bytes_s:
            limit = "client_requests_per_s" if for_requests_s > for_bytes_s else "client_bytes_per_s"
            raise TooManyRequests(limit, max(for_requests_s, for_bytes_s, RETRY_AFTER_S))
        self._requests.take(account)
        self._bytes.take(account, size)

    def answered(self, caller: Caller, size: int) -> None:
        """Count the bytes of an answer. If they overdraw the bucket, the next request is refused."""
        self._bytes.take(caller.account, size)

    async def pace(self, caller: Caller, size: int, requests: int = 0) -> None:
        """Count a message of a stream, and wait while the caller is beyond its rates. A refusal would end it."""
        account = caller.account
        self._requests.take(account, requests)
        self._bytes.take(account, size)
        wait_s = max(self._requests.wait_s(account) if requests else 0.0, self._bytes.wait_s(account))
        if wait_s:
            await asyncio.sleep(wait_s)


class Admission:
    """The limits of one node."""

    def __init__(self, config: NodeConfig) -> None:
        rates = (config.client_requests_per_s, config.client_bytes_per_s)
        self.rates = Rates(*rates) if any(rates) else None
        self.inflight = Inflight(config.inflight_requests_max, config.inflight_bytes_max)
        self.inflight_reads = InflightShare(self.inflight, "inflight_reads")
        self.write_budget = Budget(budgets.WRITES)
        self.read_budget = Budget(budgets.READS)
        self.watch_budget = Budget(budgets.WATCHES)
