"""Imports the entries of a file in three passes, of which only the last changes the cluster.

1. `load` copies the entries to a temporary database. This finds duplicates in bounded memory, and reads a pipe only
   once.
2. `check` compares the entries with the cluster's keys, and has the cluster check the permissions and sizes of the
   writes.
3. `write` writes the entries that are new or different, in transactions.

An operation for each key would make the check cost the cluster more than the writes. So the check first asks about a
*span*, the range from the first to the last of many keys, and asks about single keys only if that does not settle it.
"""

from __future__ import annotations

import dataclasses
import sqlite3
from collections.abc import Callable, Iterable, Iterator
from functools import partial

from raftkv._pb.common_pb2 import KeyValue
from raftkv._pb.kv_pb2 import Compare, PutRequest, RangeRequest, RequestOp, TxnRequest
from raftkv.cli.keys.json_stream import BadInput
from raftkv.cli.keys.key_file import Entry
from raftkv.cli.printing import output
from raftkv.cli.printing.progress import ShowProgress
from raftkv.client import Client, InvalidRequest, QuotaExceeded, RequestTooLarge, Unauthenticated
from raftkv.client.for_cli import TXN_OPS_MAX, Method, RequestT, ResponseT, RoutingPurpose, methods

BATCH_BYTES = 512 << 10
SPAN_KEYS_MIN = 32
"""Fewer keys than this are read one by one, because etcd counts all keys of a span, however many lie in between."""
SPAN_KEYS_MAX = 1024

_Row = tuple[int, bytes, bytes, int]
"""An entry in the temporary database: its line, key, value and row id."""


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
        # This table has the row ids of the entries to write, in the order of their keys.
        self._database.execute("CREATE TABLE writes (entry INTEGER)")
        # The length of the longest key that the cluster has accepted in a put.
        self._accepted_key_bytes = 0
        # Whether the user may write the span of all keys that are still to be checked, or None until that is asked.
        self._may_write_rest: bool | None = None

    def close(self) -> None:
        """Delete the temporary database."""
        self._database.close()

    def load(self, entries: Iterable[Entry], show: ShowProgress) -> None:
        """Copy the entries to the temporary database. Raise `BadInput` if a key is repeated with a different value."""
        cursor = self._database.cursor()
        for line, key, value, _ in entries:
            if cursor.execute("INSERT OR IGNORE INTO entries VALUES (?, ?, ?)", (line, key, value)).rowcount:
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
        largest: _Row = (0, b"", b"", 0)
        for group in self._batches("entries ORDER BY key", SPAN_KEYS_MAX):
            listed = self._list_span(group)
            for start in range(0, len(group), TXN_OPS_MAX):
                writes: list[_Row] = []
                _send(group[start : start + TXN_OPS_MAX], partial(self._compare, listed=listed, writes=writes))
                if writes:
                    self._check_puts(writes)
                    self._database.executemany("INSERT INTO writes VALUES (?)", [row[-1:] for row in writes])
                    largest = max([largest, *writes], key=_size)
            show(done := done + len(group), self._loaded)
        if _size(largest):
            _send([largest], self._rehearse_size)

    def write(self, show: ShowProgress) -> None:
        """Write the keys that `check` found to be new or different.

        `self.written` counts the keys that have been written so far, and remains valid after an error.
        """
        for batch in self._batches(
            "writes CROSS JOIN entries ON entries.rowid = entry ORDER BY writes.rowid", TXN_OPS_MAX
        ):
            _send(batch, self._write)
            show(self.written, self.counts.created + self.counts.changed)

    def _batches(self, source: str, keys_max: int) -> Iterator[list[_Row]]:
        batch: list[_Row] = []
        size = 0
        for row in self._database.execute(f"SELECT line, key, value, entries.rowid FROM {source}"):
            row_bytes = _size(row)
            if batch and (len(batch) == keys_max or size + row_bytes > BATCH_BYTES):
                yield batch
                batch = []
                size = 0
            batch.append(row)
            size += row_bytes
        if batch:
            yield batch

    def _list_span(self, group: list[_Row]) -> dict[bytes, int] | None:
        """Return the cluster's keys in the span of `group`, each with its position among them, or None if unknown."""
        if len(group) < SPAN_KEYS_MIN:
            return None
        # Read no values yet, because other keys in the span may have large ones.
        found = self._read_span(group[0][1], group[-1][1], limit=2 * len(group), keys_only=True)
        return None if found is None else {kv.key: position for position, kv in enumerate(found)}

    def _compare(self, batch: list[_Row], listed: dict[bytes, int] | None, writes: list[_Row]) -> None:
        """Compare `batch` with the cluster's keys, update `counts`, and append to `writes` what must be written."""
        stored = self._stored_values([key for _, key, _, _ in batch], listed)
        self.counts.created += len(batch) - len(stored)
        for row in batch:
            _, key, value, _ = row
            if key not in stored:
                writes.append(row)
            elif stored[key] == value:
                self.counts.unchanged += 1
            elif self._skip_existing:
                self.counts.skipped += 1
            else:
                self.counts.changed += 1
                writes.append(row)

    def _stored_values(self, keys: list[bytes], listed: dict[bytes, int] | None) -> dict[bytes, bytes]:
        """Return the cluster's values for those of the sorted `keys` that exist. `listed` is from `_list_span`."""
        if listed is not None:
            keys = [key for key in keys if key in listed]
            if not keys:
                return {}
            are_adjacent = listed[keys[-1]] - listed[keys[0]] == len(keys) - 1
            if are_adjacent and (found := self._read_span(keys[0], keys[-1], limit=len(keys))) is not None:
                values = {kv.key: kv.value for kv in found}
                # Another client may have created or deleted keys since they were listed.
                return {key: values[key] for key in keys if key in values}
        request = TxnRequest()
        for key in keys:
            request.success.add().request_range.key = key
        reads = self._client.call(methods.TXN, request, RoutingPurpose.READ).responses
        return {kv.key: kv.value for read in reads for kv in read.response_range.kvs}

    def _read_span(self, first: bytes, last: bytes, *, limit: int, keys_only: bool = False) -> list[KeyValue] | None:
        """Return the keys from `first` to `last`, or None if there are more than `limit`, or the read is refused."""
        request = RangeRequest(key=first, range_end=last + b"\0", limit=limit, keys_only=keys_only)
        response = self._call_for_span(methods.RANGE, request, RoutingPurpose.READ)
        return None if response is None or response.more else response.kvs[:]

    def _check_puts(self, writes: list[_Row]) -> None:
        """Check that the user may write these keys, and that none is too long. Call this in the order of the keys."""
        key_bytes = max(len(key) for _, key, _, _ in writes)
        if key_bytes <= self._accepted_key_bytes and self._may_write_rest is None:
            self._may_write_rest = self._may_write_from(writes[0][1])
        if key_bytes > self._accepted_key_bytes or not self._may_write_rest:
            _send(writes, self._rehearse)
            self._accepted_key_bytes = max(self._accepted_key_bytes, key_bytes)

    def _may_write_from(self, first_key: bytes) -> bool:
        """Return whether the user may write the whole span from `first_key` to the last key of the file."""
        (last_key,) = self._database.execute("SELECT max(key) FROM entries").fetchone()
        # Only a deletion needs the permission to write a range. As in `_rehearse`, it is in a branch that never runs.
        request = TxnRequest()
        deletion = request.failure.add().request_delete_range
        deletion.key = first_key
        deletion.range_end = last_key + b"\0"
        return self._call_for_span(methods.TXN, request, RoutingPurpose.WRITE) is not None

    def _call_for_span(
        self, method: Method[RequestT, ResponseT], request: RequestT, purpose: RoutingPurpose
    ) -> ResponseT | None:
        """Return the response, or None if the cluster refuses the span, although it may accept the keys in it."""
        try:
            return self._client.call(method, request, purpose)
        except Unauthenticated:
            raise
        except InvalidRequest:
            return None

    def _rehearse(self, batch: list[_Row]) -> None:
        # Have the cluster check these puts without running them. It checks both branches of a transaction, but never
        # runs `failure` if there are no comparisons.
        request = TxnRequest()
        for _, key, _, _ in batch:
            request.failure.add().request_put.key = key
        self._client.call(methods.TXN, request, RoutingPurpose.WRITE)

    def _rehearse_size(self, batch: list[_Row]) -> None:
        """Check that the cluster accepts a request as large as the one that would write `batch`, without writing it.

        No API call reports the cluster's size limit, so this sends a padded put in a branch that never runs.
        """
        size = self._request(batch).ByteSize()
        request = TxnRequest(failure=[RequestOp(request_put=PutRequest(key=batch[0][1], value=bytes(size)))])
        request.failure[0].request_put.value = bytes(max(2 * size - request.ByteSize(), 0))
        self._client.call(methods.TXN, request, RoutingPurpose.WRITE)

    def _request(self, batch: list[_Row]) -> PutRequest | TxnRequest:
        if len(batch) == 1 and not self._skip_existing:
            # Send a plain put, because the largest values would exceed the size limit inside a transaction.
            ((_, key, value, _),) = batch
            return PutRequest(key=key, value=value)
        # Filling the request in place is three times as fast as nesting constructors, which copy their arguments.
        request = TxnRequest()
        add_operation = request.success.add
        for _, key, value, _ in batch:
            put = add_operation().request_put
            put.key = key
            put.value = value
            if self._skip_existing:
                request.compare.add(key=key, target=Compare.CREATE, create_revision=0)
        return request

    def _write(self, batch: list[_Row]) -> None:
        request = self._request(batch)
        if isinstance(request, PutRequest):
            self._client.call(methods.PUT, request, RoutingPurpose.WRITE)
            self.written += 1
        elif self._client.call(methods.TXN, request, RoutingPurpose.WRITE).succeeded:
            self.written += len(batch)
        elif len(batch) > 1:
            # Another client has created one of the keys since `check`. Retry the entries one by one, so that only the
            # existing keys are skipped.
            for row in batch:
                _send([row], self._write)
        else:
            self.counts.created -= 1
            self.counts.skipped += 1


def _send(batch: list[_Row], send: Callable[[list[_Row]], None]) -> None:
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
            line, key, _, _ = row = batch[0]
            size = f" ({_size(row):,} bytes; see --max-request-bytes)" if isinstance(error, RequestTooLarge) else ""
            raise BadInput(line, f"{_key_text(key)}: {error.message}{size}") from None
        _send(batch[: len(batch) // 2], send)
        _send(batch[len(batch) // 2 :], send)


def _size(row: _Row) -> int:
    _, key, value, _ = row
    return len(key) + len(value)


def _key_text(key: bytes) -> str:
    return f"key '{output.escaped(key[:100])}{'…' * (len(key) > 100)}'"
