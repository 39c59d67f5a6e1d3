"""A `torch.distributed.Store` in the cluster.

    PREFIX keys/KEY      the value of the store's key KEY, unchanged
    PREFIX writers/ID    a random token that identifies the last write of the `Store` object with this ID

All these keys are attached to one lease. Its ID is derived from the prefix, and every open store renews it.
"""

from __future__ import annotations

import contextlib
import hashlib
import math
import threading
import time
import uuid
from collections.abc import Callable, Iterator, Sequence
from datetime import timedelta
from functools import partial
from typing import Final, Self

from raftkv.common.extras import install_advice

try:
    import torch.distributed as dist
except ModuleNotFoundError as error:
    raise ImportError(f"{__package__} needs PyTorch ({error}). {install_advice('torch')}") from error

from raftkv import (
    Client,
    Compacted,
    ConfigError,
    Delete,
    Get,
    Key,
    KeyValue,
    LeaseNotFound,
    OutcomeUnknown,
    Put,
    RangeResult,
    Text,
    Unavailable,
)
from raftkv.integrations.torch.keeping import KeptLease, persist

# This equals the time for which PyTorch's own rendezvous backends wait for a heartbeat.
TTL_S: Final = 15
# This equals the default timeout of PyTorch's own stores.
TIMEOUT: Final = timedelta(seconds=300)

# This set keeps open stores from being garbage collected. A process group holds only the C++ part of a store, which
# calls the methods of the Python object.
_open_stores: Final[set[Store]] = set()


class Store(dist.Store):
    """A PyTorch store in the cluster, which all processes with the same prefix share. It is thread-safe.

    It has the methods of `torch.distributed.Store`, except those for queues. Each write is applied exactly once, on
    etcd too. A value must fit the cluster's size limit for a request (see docs/operate/limits.md).

    ```python
    with Store("shop/jobs/17/") as store:
        store.set("epoch", "3")
        assert store.get("epoch") == b"3"
    ```

    Args:
        prefix: the prefix of the store's keys in the cluster.
        client: a blocking client. By default, the store creates a client from the `RAFTKV_` variables.
        timeout: how long a call waits for a key or for the cluster. Zero means no limit.
        ttl: the keys expire this many seconds after the last store with this prefix was closed or its process died.

    Raises:
        torch.distributed.DistStoreError: a key did not appear in time.
        torch.distributed.DistNetworkError: the cluster was unavailable until the timeout. A write may have been
            applied.
    """

    def __init__(
        self, prefix: str, client: Client | None = None, *, timeout: timedelta = TIMEOUT, ttl: float = TTL_S
    ) -> None:
        super().__init__()
        if not ttl > 0:
            raise ConfigError("ttl", f"must be more than 0 seconds, not {ttl}")
        self.set_timeout(timeout)
        self._writer = f"writers/{uuid.uuid4().hex}"
        self._write_lock = threading.Lock()
        with contextlib.ExitStack() as cleanup, self._deadline() as deadline:
            self._client = below(client or cleanup.enter_context(Client()), prefix)
            digest = hashlib.sha256(b"torch store " + self._client.namespace).digest()
            self._lease = KeptLease(self._client, int.from_bytes(digest[:7]) + 1, ttl)
            self._lease.start(deadline)
            self._cleanup = cleanup.pop_all()
        _open_stores.add(self)

    def close(self) -> None:
        """Stop renewing the lease that keeps the store's keys alive. A client that you passed in stays open."""
        self._lease.stop()
        self._cleanup.close()
        _open_stores.discard(self)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def clone(self) -> Self:
        return self

    def get(self, key: str) -> bytes:
        with self._deadline() as deadline:
            return self._wait_for(key, deadline)

    def wait(self, keys: Sequence[str], timeout: timedelta | None = None) -> None:
        with self._deadline(timeout) as deadline:
            for key in keys:
                self._wait_for(key, deadline)

    def check(self, keys: Sequence[str]) -> bool:
        with self._deadline() as deadline:
            return all(persist(partial(self._client.get, f"keys/{key}"), deadline) is not None for key in keys)

    def list_keys(self) -> list[str]:
        with self._deadline() as deadline:
            items = persist(lambda: self._client.range("keys/", prefix=True, keys_only=True), deadline)
        return [item.key_text.removeprefix("keys/") for item in items]

    def num_keys(self) -> int:
        return len(self.list_keys())

    def set(self, key: str, value: Text) -> None:
        self._change(key, lambda _: _bytes(value))

    def append(self, key: str, value: Text) -> None:
        self._change(key, lambda old: (old or b"") + _bytes(value))

    def add(self, key: str, value: int) -> int:
        if value != int(value):
            raise ValueError(f"value: {value} is not a whole number")
        return int(self._change(key, lambda old: b"%d" % (int(old or 0) + value)) or 0) + value

    def compare_set(self, key: str, expected_value: Text, desired_value: Text) -> bytes:
        expected = _bytes(expected_value)
        desired = _bytes(desired_value)
        old = self._change(key, lambda old: desired if (old or b"") == expected else old)
        if (old or b"") == expected:
            return desired
        # For a missing key, return the expected value, as PyTorch's `TCPStore` does.
        return expected if old is None else old

    def delete_key(self, key: str) -> bool:
        return self._change(key, lambda _: None) is not None

    # PyTorch's C++ code looks up `delete_key` and `num_keys` under their C++ names.
    deleteKey = delete_key
    getNumKeys = num_keys

    @contextlib.contextmanager
    def _deadline(self, timeout: timedelta | None = None) -> Iterator[float]:
        seconds = (self.timeout if timeout is None else timeout).total_seconds()
        try:
            yield time.monotonic() + (seconds or math.inf)
        except (Unavailable, OutcomeUnknown) as error:
            raise dist.DistNetworkError(f"raftkv is unavailable: {error}") from error

    def _wait_for(self, key: str, deadline: float) -> bytes:
        def read_or_watch() -> KeyValue | None:
            if found := self._client.range(f"keys/{key}"):
                return found.items[0]
            watch = self._client.watch(f"keys/{key}", start_revision=found.revision + 1, filters=["nodelete"])
            with contextlib.suppress(Compacted), watch:
                event = watch.get(None if deadline == math.inf else max(deadline - time.monotonic(), 0.001))
                return event.item if event else None
            return None

        while (item := persist(read_or_watch, deadline)) is None:
            if time.monotonic() >= deadline:
                raise dist.DistStoreError(f"wait timeout: the key {key!r} was not set in time")
        return item.value

    def _change(self, key: str, change: Callable[[bytes | None], bytes | None]) -> bytes | None:
        """Replace a key's value by `change(value)` exactly once, and return the old value. None means a missing key.

        On etcd, a write can have an unknown outcome. Comparing the key's revision makes the write safe to retry. If
        that comparison fails, the token stored with the write shows whether an earlier attempt has already been
        applied.
        """
        key = f"keys/{key}"
        token = uuid.uuid4().hex
        with self._write_lock, self._deadline() as deadline:
            item = persist(lambda: self._client.get(key), deadline)
            while True:
                old = item.value if item else None
                if (new := change(old)) == old:
                    return old
                txn = self._client.txn(guards=()).when(Key(key).mod_revision == (item.mod_revision if item else 0))
                write = Delete(key) if new is None else Put(key, new, self._lease.id)
                txn = txn.then(write, Put(self._writer, token, self._lease.id)).otherwise(Get(key), Get(self._writer))
                try:
                    result = persist(txn.commit, deadline)
                except LeaseNotFound:
                    persist(self._lease.renew, deadline)
                    continue
                if result.succeeded:
                    return old
                item, writer = (next(iter(each), None) for each in result.results if isinstance(each, RangeResult))
                if writer and writer.text == token:
                    return old


def below(client: Client, prefix: str) -> Client:
    """Return a clone of `client` whose namespace is extended by `prefix`, and whose reads are linearizable."""
    return client.with_options(namespace=client.namespace + prefix.encode(), consistency="linearizable")


def _bytes(value: Text) -> bytes:
    return value.encode() if isinstance(value, str) else value
