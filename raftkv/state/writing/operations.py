"""Counts the operations on keys in the way of etcd's `etcd_mvcc_…_total` metrics. The counts are not replicated."""

from __future__ import annotations

from dataclasses import dataclass

from raftkv._pb.kv_pb2 import PutRequest, TxnRequest, TxnResponse


@dataclass(slots=True)
class Operations:
    """The numbers of key operations that one node has executed, for its metrics. Use this only on the event loop."""

    ranges: int = 0
    """The number of reads, including compares and reads of previous values."""
    puts: int = 0
    deletes: int = 0
    """The number of deletes of a key or a range, even if they find nothing, plus the keys deleted with their lease."""
    txns: int = 0
    """The number of times that more than one operation was executed together. In a transaction that writes, the
    compares count as one such group of operations, and the reads and writes as another.
    """

    def add(self, ranges: int, puts: int, deletes: int) -> None:
        """Count operations that were executed together. If there is more than one, also count one transaction."""
        self.ranges += ranges
        self.puts += puts
        self.deletes += deletes
        if ranges + puts + deletes > 1:
            self.txns += 1

    def add_put(self, request: PutRequest) -> None:
        """Count a put outside of a transaction."""
        self.add(_reads_previous(request), 1, 0)

    def add_txn(self, request: TxnRequest, response: TxnResponse, *, is_read_only: bool) -> None:
        """Count a transaction that was executed."""
        compares, ranges, puts, deletes = _executed(request, response)
        if is_read_only:
            ranges += compares
        else:
            self.add(compares, 0, 0)
        self.add(ranges, puts, deletes)


def _reads_previous(request: PutRequest) -> bool:
    return request.prev_kv or request.ignore_value or request.ignore_lease


def _executed(request: TxnRequest, response: TxnResponse) -> tuple[int, int, int, int]:
    """Return the numbers of compares, ranges, puts and deletes in the branches that were taken."""
    compares = len(request.compare)
    ranges = 0
    puts = 0
    deletes = 0
    for position, op in enumerate(request.success if response.succeeded else request.failure):
        kind = op.WhichOneof("request")
        if kind == "request_put":
            puts += 1
            ranges += _reads_previous(op.request_put)
        elif kind == "request_range":
            ranges += 1
        elif kind == "request_delete_range":
            deletes += 1
            ranges += op.request_delete_range.prev_kv
        elif kind == "request_txn":
            nested = _executed(op.request_txn, response.responses[position].response_txn)
            compares, ranges, puts, deletes = map(sum, zip((compares, ranges, puts, deletes), nested, strict=True))
    return compares, ranges, puts, deletes
