"""Samples the keys under a prefix for the dashboard.

A *page* is the part of the key list that the dashboard shows. A *sample* is the state of that page at one moment, plus
a rate-limited *log* of the recent changes under the prefix.

A key is *live* if it exists at the current revision. The sampler mirrors a small *window* of the live keys, starting at
the page's first key. Scanning the database for each sample would be slow, because LevelDB steps over every overwritten
or deleted entry that it has not compacted yet.

In the database, `LIVE_KEY_PREFIX + key` holds a live key's *metadata*, which starts with the id of the latest change.
`RECORD_PREFIX + change id` holds the *record* of that change: a fixed-size header, the key, and the value. A sample
carries a record in decoded form, as a *version* of the key. The version's id is the change id.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from raftkv._pb.samples_pb2 import Sample, SampleRequest
from raftkv.server.samples.sampler import READ_BYTES_MAX, Sampler, StoreWrites, VersionEncoder, add_version, scan_step
from raftkv.state.layout.keys import (
    CHANGE_ID_BYTES,
    LIVE_KEY_PREFIX,
    RECORD_HEAD,
    RECORD_HEAD_BYTES,
    RECORD_PREFIX,
    prefix_end,
)
from raftkv.state.machine import StateMachine

CHANGES_MAX = 50
"""The size of the token bucket that limits the samples' list of recent key changes. A listed change costs one token."""
CHANGES_PER_SAMPLE = 5
"""The number of tokens that each call of `sample` adds to the bucket that limits the list of recent key changes."""


class KeySampler(Sampler):
    """Samples one page of the keys under a prefix, for the dashboard.

    The attributes that bound the prefix and the window of mirrored keys are database keys, so they start with
    `LIVE_KEY_PREFIX`.
    """

    def __init__(self, machine: StateMachine, request: SampleRequest) -> None:
        self._machine = machine
        self._limit = request.limit
        self._prefix_start = LIVE_KEY_PREFIX + request.prefix
        self._prefix_end = prefix_end(self._prefix_start)
        # Changes of this key are omitted from the samples' list of recent changes. The dashboard passes the key that
        # its load generator writes.
        self._unlogged_key = LIVE_KEY_PREFIX + request.unlogged_key
        self._window_start = self._window_end = max(self._prefix_start, LIVE_KEY_PREFIX + request.start)
        # The metadata of every live key from `_window_start` up to `_window_end`, by database key.
        self._window: dict[bytes, bytes] = {}
        # The window holds more than one page of keys, so that the page can be refilled after deletions without a new
        # scan.
        self._window_size = 2 * request.limit + 1
        # The encoder skips the key versions that the client already has.
        self._version_encoder = VersionEncoder(machine)
        # The next sample, which collects the recent key changes until `sample` returns it.
        self._next_sample = Sample()
        # The total length of the keys in `_next_sample`.
        self._logged_bytes = 0
        self._change_tokens = CHANGES_MAX
        self._has_skipped_changes = False
        self._has_changed = True

    def load_step(self) -> bool:
        """Load a little more of the window if necessary. Return True once a sample can be taken."""
        if not self._window_covers_page():
            self._extend_window()
        return self._window_covers_page()

    def observe(self, writes: StoreWrites, lease_store_keys: Sequence[bytes]) -> None:
        """Update the mirrored keys and the list of recent changes after a batch of writes.

        `writes` maps database keys to their new values, or to None if deleted. This sampler ignores `lease_store_keys`,
        the part of `writes` that concerns leases.
        """
        window = self._window
        start = self._window_start
        end = self._window_end
        # Most database keys sort after `end`, so that bound is tested first.
        store_keys = [store_key for store_key in writes if end > store_key >= start]
        for store_key in store_keys:
            if metadata := writes[store_key]:
                window[store_key] = metadata
                # With the record cached, the next sample need not read it from the database.
                self._version_encoder.cache_record(metadata[:CHANGE_ID_BYTES], writes)
            else:
                window.pop(store_key, None)  # the key was deleted
            self._has_changed = True
        # Adding a change to the sample's list of recent changes takes a token from a rate limit's bucket. With no
        # tokens left, the only effect of a change is to set `_has_skipped_changes`. So look for changes to list only if
        # tokens are left or that flag is still unset.
        if self._change_tokens or not self._has_skipped_changes:
            window_has_all_keys = start == self._prefix_start and end == self._prefix_end
            if self._has_key_to_log(store_keys if window_has_all_keys else writes):
                self._log_changes(writes)
                self._has_changed = True
        if len(window) > 2 * self._window_size:
            self._shrink_window()

    def sample(self) -> Sample | None:
        """Return the next sample, or None if nothing has changed since the previous one."""
        self._change_tokens = min(CHANGES_MAX, self._change_tokens + CHANGES_PER_SAMPLE)
        if not self._has_changed:
            return None
        sample, self._next_sample, self._logged_bytes = self._next_sample, Sample(), 0
        store_keys = sorted(self._window)
        change_ids = [self._window[store_key][:CHANGE_ID_BYTES] for store_key in store_keys[: self._limit]]
        sample.version_ids.extend(change_ids)
        if len(store_keys) > self._limit:
            sample.next_key = store_keys[self._limit].removeprefix(LIVE_KEY_PREFIX)
        sample.has_skipped_changes = self._has_skipped_changes
        self._version_encoder.encode(sample, change_ids)
        # The key versions that did not fit go into the next sample.
        self._has_changed = self._version_encoder.has_backlog
        return sample

    def _has_key_to_log(self, store_keys: Iterable[bytes]) -> bool:
        start = self._prefix_start
        end = self._prefix_end
        return any(store_key != self._unlogged_key for store_key in store_keys if end > store_key >= start)

    def _log_changes(self, writes: StoreWrites) -> None:
        prefix = self._prefix_start.removeprefix(LIVE_KEY_PREFIX)
        for store_key, record in writes.items():
            # Records sort after all other entries, so a database key below `RECORD_PREFIX` is not a record.
            # The `startswith` test can run past the key into the value: the key "a" with the value "b" matches the
            # prefix "ab". The length test below rejects such a key.
            if store_key < RECORD_PREFIX or record is None or not record.startswith(prefix, RECORD_HEAD_BYTES):
                continue
            *_, key_length, _ = RECORD_HEAD.unpack_from(record)
            key = record[RECORD_HEAD_BYTES : RECORD_HEAD_BYTES + key_length]
            if key_length < len(prefix) or LIVE_KEY_PREFIX + key == self._unlogged_key:
                continue
            if not self._change_tokens or self._logged_bytes > READ_BYTES_MAX:
                self._has_skipped_changes = True
                return
            self._change_tokens -= 1
            self._logged_bytes += key_length
            add_version(self._next_sample.changes, store_key.removeprefix(RECORD_PREFIX), record)

    def _window_covers_page(self) -> bool:
        """Return whether the window has all keys of the page, and the first key of the next page if there is one."""
        return len(self._window) > self._limit or self._window_end >= self._prefix_end

    def _extend_window(self) -> None:
        # `scan_step` reads a limited number of entries, and also returns the database key at which to continue.
        entries, self._window_end = scan_step(self._machine, self._window_end, self._prefix_end, self._window_size + 1)
        self._window.update(entries)
        if len(self._window) > self._window_size:
            self._shrink_window()

    def _shrink_window(self) -> None:
        store_keys = sorted(self._window)
        self._window_end = store_keys[self._window_size]
        self._window = {store_key: self._window[store_key] for store_key in store_keys[: self._window_size]}
