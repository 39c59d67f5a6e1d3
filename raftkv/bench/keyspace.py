"""The keys and values of one benchmark run. A random prefix keeps the keys apart from all other keys."""

from __future__ import annotations

import secrets
from typing import Final

from raftkv.bench.callers import share_out
from raftkv.client import AsyncClient, LeaseNotFound, Put
from raftkv.client.txn import TXN_OPS_MAX
from raftkv.common.randomness import RANDOM

# A key's number has seven digits, which limits the number of keys.
KEYS_MAX: Final = 10_000_000
# The most keys to delete in one request. Deleting a million keys at once would delay the cluster's other writes for
# seconds.
DELETE_KEYS_MAX: Final = 10_000
FILL_BYTES_MAX: Final = 256 * 1024  # per transaction
VALUE_POOL_BYTES: Final = 1 << 20


class Keyspace:
    """Generates the keys and values of a benchmark run, and removes what the run has written.

    A key ends with its sequence number, with the digits reversed. Consecutive keys thus lie far apart, like the keys of
    a real application, and each leading digit accounts for a tenth of the keys that were used.
    """

    def __init__(self, parent: str, key_count: int, value_bytes: int) -> None:
        self.prefix: Final = f"{parent}raftkv-bench-{secrets.token_hex(8)}/"
        self.keys_prefix: Final = f"{self.prefix}keys/".encode()
        self.locks_prefix: Final = f"{self.prefix}locks/".encode()
        self.key_count: Final = key_count
        self.value_bytes: Final = value_bytes
        self.handed_out = 0
        self._pool = RANDOM.randbytes(VALUE_POOL_BYTES + value_bytes)
        self._offset = 0

    def next_key(self) -> bytes:
        """Return the next key. After the last one, start again with the first."""
        self.handed_out += 1
        return self.keys_prefix + (b"%07d" % ((self.handed_out - 1) % self.key_count))[::-1]

    def next_value(self) -> bytes:
        """Return a value of random bytes. Identical values would compress well, and make storage look too fast."""
        self._offset = (self._offset + self.value_bytes + 1) % VALUE_POOL_BYTES
        return self._pool[self._offset : self._offset + self.value_bytes]

    async def fill(self, client: AsyncClient) -> None:
        """Write every key once."""
        batch = max(1, min(TXN_OPS_MAX, FILL_BYTES_MAX // (len(self.keys_prefix) + self.value_bytes)))

        async def write(first: int) -> None:
            puts = [Put(self.next_key(), self.next_value()) for _ in range(min(batch, self.key_count - first))]
            await client.txn().then(*puts).commit()

        await share_out(write, range(0, self.key_count, batch), 4)

    async def remove(self, client: AsyncClient) -> None:
        """Revoke the leases of locks that were not released, and delete all keys."""

        async def revoke(lease: int) -> None:
            try:
                await client.revoke_lease(lease)
            except LeaseNotFound:
                # The lease has expired since `client.scan` found its lock.
                return

        await share_out(revoke, [item.lease async for item in client.scan(self.locks_prefix) if item.lease], 32)
        await _delete_in_parts(client, self.keys_prefix, min(self.handed_out, self.key_count))
        # A write that was cancelled or has timed out may still be applied, so repeat the delete until it finds no keys.
        while (await client.delete(self.prefix, prefix=True)).deleted:
            pass


async def _delete_in_parts(client: AsyncClient, prefix: bytes, key_count: float) -> None:
    if key_count <= DELETE_KEYS_MAX:
        await client.delete(prefix, prefix=True)
        return
    for digit in range(10):
        await _delete_in_parts(client, b"%s%d" % (prefix, digit), key_count / 10)
