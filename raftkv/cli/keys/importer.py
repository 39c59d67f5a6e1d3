"""Imports the entries of a file in three passes, of which only the last changes the cluster.

1. `load` copies the entries to a temporary database. This finds duplicates in bounded memory, and reads a pipe only
   once.
2. `check` compares the entries with the cluster's keys, and has the cluster check the permissions and sizes of the
   writes.
3. `write` writes the entries that are new or different, in transactions.
"""

from __future__ import annotations

import dataclasses
import sqlite3
from collections.abc import Callable, Iterable, Iterator

from raftkv._pb.kv_pb2 import Compare, PutRequest, RangeRequest, RequestOp, TxnRequest
from raftkv.cli.keys.json_stream import BadInput
from raftkv.cli.keys.key_file import Entry
from raftkv.cli.printing import output
from raftkv.cli.printing.progress import ShowProgress
from raftkv.client import Client, InvalidRequest, QuotaExceeded, RequestTooLarge, Unauthenticated
from raftkv.client.for_cli import TXN_OPS_MAX, RoutingPurpose, methods

BATCH_BYTES = 512 << 10


@dataclasses.dataclass
class Counts:
    """The numbers of keys that an import creates, changes, leaves unchanged and skips."""

    created: int = 0
    changed: int = 0
    unchanged: int = 0
    skipped: int = 0


class Importer:
    """Imports the entries of one file. Call `load`, `check` and `write` in this order.

    These methods raise `BadInput` for an entry that cannot be imported. They may also raise the SDK's errors.
    """

    def __init__(self, client: Client, *, skip_existing: bool) -> None:
        self.counts = Counts()
        self.written = 0
        self._client = client
        self._skip_existing = skip_existing
        self._loaded = 0
        # For an empty name, SQLite creates a private temporary file, which disappears when the process exits.
        self._database = sqlite3.connect("")
        self._database.execute("CREATE TABLE entries (line INTEGER, key BLOB UNIQUE, value BLOB)")
        self._database.execute("CREATE TABLE writes (key BLOB PRIMARY KEY) WITHOUT ROWID")

    def close(self) -> None:
        """Delete the temporary database."""
        self._database.close()

    def load(self, entries: Iterable[Entry], show: ShowProgress) -> None:
        """Copy the entries to the temporary database. Raise `BadInput` if a key is repeated with a different value."""
        for line, key, value, _ in entries:
            if self._database.execute("INSERT OR IGNORE INTO entries VALUES (?, ?, ?)", (line, key, value)).rowcount:
                self._loaded += 1
                show(self._loaded, None)
                continue
            first = self._database.execute("SELECT line, value FROM entries WHERE key = ?", (key,)).fetchone()
            if first[1] != value:
                raise BadInput(line, f"{_key_text(key)} is also on line {first[0]}, with another value")

    def check(self, show: ShowProgress) -> None:
        """Compare the loaded entries with the cluster's keys, fill in `counts`, and record which keys must be written.

        Also check, without changing any key, that the cluster would accept the writes.
        """
        done = 0
        largest = Entry(0, b"", b"")
        writes: list[Entry] = []
        for batch in self._batches("entries"):
            writes.clear()
            _send(batch, lambda part: writes.extend(self._compare(part)))
            _send(writes, self._rehearse)
            self._database.executemany("INSERT INTO writes VALUES (?)", [(entry.key,) for entry in writes])
            largest = max([largest, *writes], key=_size)
            show(done := done + len(batch), self._loaded)
        if largest.key:
            _send([largest], self._rehearse_size)

    def write(self, show: ShowProgress) -> None:
        """Write the keys that `check` found to be new or different.

        `self.written` counts the keys that have been written so far, and remains valid after an error.
        """
        for batch in self._batches("writes JOIN entries USING (key)"):
            _send(batch, self._write)
            show(self.written, self.counts.created + self.counts.changed)

    def _batches(self, table: str) -> Iterator[list[Entry]]:
        batch: list[Entry] = []
        size = 0
        for row in self._database.execute(f"SELECT line, key, value FROM {table} ORDER BY key"):
            entry = Entry(*row)
            if batch and (len(batch) == TXN_OPS_MAX or size + _size(entry) > BATCH_BYTES):
                yield batch
                batch = []
                size = 0
            batch.append(entry)
            size += _size(entry)
        if batch:
            yield batch

    def _compare(self, batch: list[Entry]) -> list[Entry]:
        """Compare `batch` with the cluster's keys, update `counts`, and return the entries that must be written."""
        request = TxnRequest(success=[RequestOp(request_range=RangeRequest(key=entry.key)) for entry in batch])
        writes = []
        for entry, read in zip(
            batch, self._client.call(methods.TXN, request, RoutingPurpose.READ).responses, strict=True
        ):
            if not (stored := read.response_range.kvs):
                self.counts.created += 1
                writes.append(entry)
            elif stored[0].value == entry.value:
                self.counts.unchanged += 1
            elif self._skip_existing:
                self.counts.skipped += 1
            else:
                self.counts.changed += 1
                writes.append(entry)
        return writes

    def _rehearse(self, batch: list[Entry]) -> None:
        # Have the cluster check these puts without running them. It checks both branches of a transaction, but never
        # runs `failure` if there are no comparisons.
        puts = [RequestOp(request_put=PutRequest(key=entry.key)) for entry in batch]
        self._client.call(methods.TXN, TxnRequest(failure=puts), RoutingPurpose.WRITE)

    def _rehearse_size(self, batch: list[Entry]) -> None:
        """Check that the cluster accepts a request as large as the one that would write `batch`, without writing it.

        No API call reports the cluster's size limit, so this sends a padded put in a branch that never runs.
        """
        size = self._request(batch).ByteSize()
        request = TxnRequest(failure=[RequestOp(request_put=PutRequest(key=batch[0].key, value=bytes(size)))])
        request.failure[0].request_put.value = bytes(max(2 * size - request.ByteSize(), 0))
        self._client.call(methods.TXN, request, RoutingPurpose.WRITE)

    def _request(self, batch: list[Entry]) -> PutRequest | TxnRequest:
        puts = [PutRequest(key=entry.key, value=entry.value) for entry in batch]
        if len(puts) == 1 and not self._skip_existing:
            # Send a plain put, because the largest values would exceed the size limit inside a transaction.
            return puts[0]
        absent = [Compare(key=put.key, target=Compare.CREATE, create_revision=0) for put in puts if self._skip_existing]
        return TxnRequest(compare=absent, success=[RequestOp(request_put=put) for put in puts])

    def _write(self, batch: list[Entry]) -> None:
        request = self._request(batch)
        if isinstance(request, PutRequest):
            self._client.call(methods.PUT, request, RoutingPurpose.WRITE)
            self.written += 1
        elif self._client.call(methods.TXN, request, RoutingPurpose.WRITE).succeeded:
            self.written += len(batch)
        elif len(batch) > 1:
            # Another client has created one of the keys since `check`. Retry the entries one by one, so that only the
            # existing keys are skipped.
            for entry in batch:
                _send([entry], self._write)
        else:
            self.counts.created -= 1
            self.counts.skipped += 1


def _send(batch: list[Entry], send: Callable[[list[Entry]], None]) -> None:
    """Call `send(batch)`. If the cluster rejects the request as invalid, split the batch in half and send each half.

    The splitting continues until the parts are within the cluster's limits. If a single entry is rejected, raise
    `BadInput`.
    """
    if not batch:
        return
    try:
        send(batch)
    except Unauthenticated, QuotaExceeded:
        raise
    except InvalidRequest as error:
        if len(batch) == 1:
            (entry,) = batch
            size = f" ({_size(entry):,} bytes; see --max-request-bytes)" if isinstance(error, RequestTooLarge) else ""
            raise BadInput(entry.line, f"{_key_text(entry.key)}: {error.message}{size}") from None
        _send(batch[: len(batch) // 2], send)
        _send(batch[len(batch) // 2 :], send)


def _size(entry: Entry) -> int:
    return len(entry.key) + len(entry.value)


def _key_text(key: bytes) -> str:
    return f"key '{output.escaped(key[:100])}{'…' * (len(key) > 100)}'"
