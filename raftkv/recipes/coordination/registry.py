"""`Registry`: service discovery. It tracks the live instances of each service and their addresses.

An instance is the key `<name>/.registry/<service>/<id>`, where `<name>` is the registry's name. The key has a JSON
value and is bound to a lease. If the lease is lost, the client registers the instance again. The body of the
`async with` block keeps running meanwhile.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import secrets
from bisect import bisect_left
from collections.abc import AsyncIterator, Mapping
from contextlib import aclosing
from dataclasses import dataclass, field
from types import TracebackType
from typing import Final, Self

from raftkv.client import (
    DEFAULT,
    AsyncClient,
    Branches,
    Closed,
    ConditionFailed,
    ConfigError,
    Duration,
    Get,
    InvalidRequest,
    Key,
    KeyValue,
    LockLost,
    LockState,
    Put,
    RaftkvError,
    RangeResult,
    Text,
    TimeoutArg,
)
from raftkv.client.for_recipes import (
    KEY_GONE_REASON,
    cancel_on_caller_deadline,
    check_ttl,
    must_use,
    to_bytes,
)
from raftkv.host_process import register_for_fork
from raftkv.recipes.coordination.following import follow
from raftkv.recipes.coordination.recipe_lock import RecipeAcquisition
from raftkv.recipes.support.failures import TroubleLog
from raftkv.recipes.support.names import Named, recipe_key_prefix
from raftkv.recipes.support.sync_async_checks import check_client
from raftkv.recipes.support.transactions import overwrite
from raftkv.recipes.support.worker import Worker


@dataclass(frozen=True, slots=True)
class Instance:
    """One instance of a service, as registered."""

    service: str
    id: str
    """Different for each instance of the service."""
    address: str
    metadata: Mapping[str, str] = field(default_factory=dict)

    def _to_json(self) -> bytes:
        """Return the value of the instance's key."""
        return json.dumps({"address": self.address, "metadata": dict(self.metadata)}, sort_keys=True).encode()


class Registry(Named):
    """A registry for service discovery, which lists the live instances of each service and their addresses.

    Each instance is registered under a lease, so it disappears about one TTL after its process has died. `instances`
    reads the current list, and `follow` yields the list again after each change.

    This class is for asyncio. Its blocking twin is `raftkv.recipes.blocking.Registry`.

    ```python
    registry = Registry(client)
    async with registry.register("billing", "10.0.0.7:8080", metadata={"zone": "a"}):
        instances = await registry.instances("billing")
        assert [instance.address for instance in instances] == ["10.0.0.7:8080"]
    ```

    Args:
        client: a raftkv or etcd client.
        name: processes that use the same name share the registry.
    """

    def __init__(self, client: AsyncClient, name: Text = "services") -> None:
        check_client(client, AsyncClient)
        self._client = client
        self._name = name
        self._key_prefix = recipe_key_prefix(name, kind="registry")

    def register(
        self,
        service: str,
        address: str,
        *,
        id: str | None = None,
        metadata: Mapping[str, str] | None = None,
        ttl: Duration = 10.0,
    ) -> Registration:
        """Register an instance: `async with registry.register("billing", "10.0.0.7:8080"):`.

        Args:
            service: the service's name, without "/".
            address: where clients reach the instance, in any form that they understand.
            id: the instance's id, without "/". None chooses a random id. If another instance of the service has the
                same id, entering the `async with` block raises ConditionFailed (code INSTANCE_TAKEN).
            metadata: additional information for the instance's clients.
            ttl: seconds after which an unresponsive instance is removed.
        """
        instance_id = secrets.token_hex(8) if id is None else id
        instance = Instance(
            _check_key_part("service", service), _check_key_part("id", instance_id), address, dict(metadata or {})
        )
        return must_use(Registration(self._client, self._key(instance), instance, ttl))

    async def instances(self, service: str, *, timeout: TimeoutArg = DEFAULT) -> tuple[Instance, ...]:
        """Return the current instances of a service, sorted by id."""
        prefix = self._key_prefix + _check_key_part("service", service).encode() + b"/"
        read_result = await self._client.range(prefix, prefix=True, serializable=False, timeout=timeout)
        return _sort_instances({item.key: self._parse_instance(item) for item in read_result})

    async def services(self, *, timeout: TimeoutArg = DEFAULT) -> tuple[str, ...]:
        """Return the services that have an instance now."""
        read_result = await self._client.range(
            self._key_prefix, prefix=True, keys_only=True, serializable=False, timeout=timeout
        )
        return tuple(sorted({item.key.removeprefix(self._key_prefix).split(b"/")[0].decode() for item in read_result}))

    async def follow(self, service: str) -> AsyncIterator[tuple[Instance, ...]]:
        """Yield the current instances, and the new list after every change, until the client is closed.

        Raises:
            Unavailable: the initial read timed out. During later outages, `follow` waits for the cluster.
        """
        prefix = self._key_prefix + _check_key_part("service", service).encode() + b"/"
        # The instances' keys, kept sorted, so that a change costs a binary search and not a new parse of every
        # instance.
        keys: list[bytes] = []
        # The parsed instances, in the same order as `keys`.
        instances: list[Instance] = []
        is_first = True
        # Each state holds the keys under `prefix` after one change.
        async with aclosing(follow(self._client, prefix)) as states:
            async for state in states:
                items = {key: state.items.get(key) for key in (*state.deleted, *(item.key for item in state.changed))}
                changes = {key: None if item is None else self._parse_instance(item) for key, item in items.items()}
                changed_count = sum(_update_sorted(keys, instances, *change) for change in changes.items())
                if changed_count or is_first:
                    is_first = False
                    yield tuple(instances)

    def _key(self, instance: Instance) -> bytes:
        return self._key_prefix + instance.service.encode() + b"/" + instance.id.encode()

    def _parse_instance(self, item: KeyValue) -> Instance | None:
        """Parse the instance stored in `item`. Return None if the value is malformed."""
        service, _, id = item.key.removeprefix(self._key_prefix).decode(errors="replace").partition("/")
        try:
            value = item.json()
            metadata = {str(name): str(text) for name, text in value["metadata"].items()}
            return Instance(service, id, str(value["address"]), metadata)
        except ValueError, LookupError, TypeError, AttributeError:
            return None


class Registration:
    """Keeps an instance of a service registered during an `async with` block. `Registry.register` creates it.

    If the registration is lost, for example because its lease has expired, the client registers the instance again. The
    body of the block keeps running meanwhile.

    This class is for asyncio. Its blocking twin is `raftkv.recipes.blocking.Registration`.

    ```python
    async with Registry(client).register("billing", "10.0.0.7:8080") as registration:
        await registration.update(metadata={"state": "draining"})
    ```

    Attributes:
        registered: set while the instance is known to be registered.
        lost: set when the lease was lost or the key was deleted, until the instance is registered again.
        losses: how many times the registration was lost.
        failure: why the last attempt to register again failed. None while the instance is registered. A lasting
            outage is logged as an error once a minute, and consecutive rejections of the same class once.
    """

    def __init__(self, client: AsyncClient, key: bytes, instance: Instance, ttl_s: Duration) -> None:
        ttl_s = check_ttl(ttl_s)
        self._client = client
        self._key = key
        self._instance = instance
        self._ttl_s = ttl_s
        # The ids of all leases that this object has ever had.
        self._lease_ids: set[int] = set()
        # Our lease and key, which are held and can be lost like a lock. None while the instance is not registered.
        self._acquisition: RecipeAcquisition | None = None
        # The task that runs `_stay_registered` during the `async with` block.
        self._task: asyncio.Task[None] | None = None
        # This mutex is held while the instance's key is written.
        self._write_mutex = asyncio.Lock()
        self.registered: Final = asyncio.Event()
        self.lost: Final = asyncio.Event()
        self.losses = 0
        self.failure: RaftkvError | None = None
        register_for_fork(self)

    def _is_registered(self) -> bool:
        """Return whether the instance is registered, judging the lease by the clock.

        Unlike the event `registered`, this stays accurate while the event loop is blocked.
        """
        acquisition = self._acquisition
        return acquisition is not None and acquisition.state in (LockState.HELD, LockState.AT_RISK)

    def _after_fork(self) -> None:
        if self.registered.is_set():
            self.registered.clear()
            # In a forked child, setting `lost` raises RuntimeError if it wakes the parent's tasks, whose event loop
            # does not run in the child.
            with contextlib.suppress(RuntimeError):
                self.lost.set()

    @property
    def instance(self) -> Instance:
        """The instance, with its newest address and metadata."""
        return self._instance

    @cancel_on_caller_deadline
    async def update(self, *, address: str | None = None, metadata: Mapping[str, str] | None = None) -> None:
        """Change the address or the metadata, or both.

        Raises:
            LockLost: the instance is not registered now. The change takes effect when the instance is registered again.
            InvalidRequest: the new value is too large, or not permitted. Nothing was changed.
            OutcomeUnknown, Unavailable: as in `AsyncClient.put`. It is safe to retry.
        """
        async with self._write_mutex:
            old_instance = self._instance
            new_instance = Instance(
                old_instance.service,
                old_instance.id,
                old_instance.address if address is None else address,
                old_instance.metadata if metadata is None else dict(metadata),
            )
            # Serialize first, so that invalid metadata leaves `_instance` unchanged.
            value = new_instance._to_json()
            self._instance = new_instance
            acquisition = self._acquisition
            if acquisition is None:
                raise LockLost(
                    f"instance {old_instance.id!r} of {old_instance.service!r} is not registered", code="LOCK_LOST"
                )
            # `fence` is the create revision of our key.
            is_ours = Key(self._key).create_revision == acquisition.fence
            put = Put(self._key, value, lease=acquisition.lease.id)
            try:
                if_ours = Branches(when=(is_ours,), then=(put,))
                result = await overwrite(self._client, [Key(self._key)], [if_ours], acquisition.commit)
            except InvalidRequest:
                # Keeping the rejected value would make every re-registration fail.
                self._instance = old_instance
                raise
            if not result.results[0]:
                # `_stay_registered` will register the instance again.
                acquisition.mark_lost(KEY_GONE_REASON)
                raise acquisition.not_held_error()

    @cancel_on_caller_deadline
    async def __aenter__(self) -> Self:
        if self._task is not None:
            raise ConfigError("registration", "this object is already registered")
        await self._register()
        self._task = asyncio.create_task(self._stay_registered(), name=f"raftkv instance {self._instance.id}")
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        task, self._task = self._task, None
        if task is not None:
            task.cancel()
            try:
                await asyncio.wait((task,))
            except asyncio.CancelledError:
                self._abandon()
                raise
        acquisition, self._acquisition = self._acquisition, None
        self.registered.clear()
        if acquisition is None:
            return
        await acquisition.release_after_body(error)  # revoke the lease

    def _abandon(self) -> None:
        """Unregister the instance in the background.

        The blocking `Registration` calls this if its thread is interrupted, for example by Ctrl-C.
        """
        task, self._task = self._task, None
        if task is not None:
            task.cancel()
        acquisition, self._acquisition = self._acquisition, None
        self.registered.clear()
        if acquisition is not None:
            # Revoke the lease in the background.
            acquisition.abandon()

    async def _register(self) -> None:
        """Register the instance under a new lease."""
        async with self._write_mutex:
            # The acquisition's `value` is unused, because `_put` writes the instance's JSON itself.
            acquisition = RecipeAcquisition(self._client, self._ttl_s, value=b"")
            acquisition.key = self._key
            acquisition.begin_block()
            try:
                await acquisition.grant_lease()
                self._lease_ids.add(acquisition.lease.id)
                await self._put(acquisition)
                # Start monitoring the lease and the key.
                acquisition.mark_held()
            except BaseException:
                await acquisition.abandon_at_block_end()
                raise
            self._acquisition = acquisition
            self.failure = None
            self.lost.clear()
            self.registered.set()
            # Report a loss through a callback, and not from `_stay_registered`, because a shutdown cancels that task.
            acquisition.when_lost(self._on_lost)

    def _on_lost(self) -> None:
        self.losses += 1
        self.registered.clear()
        self.lost.set()

    async def _put(self, acquisition: RecipeAcquisition) -> None:
        """Write the instance's key with the lease of `acquisition`. Raise ConditionFailed if the id is taken."""
        key = Key(self._key)
        put = Put(self._key, self._instance._to_json(), lease=acquisition.lease.id)
        # The mod revision that the key is expected to have. 0 means that the key does not exist.
        expected_revision = 0
        while True:
            unchanged = key.mod_revision == expected_revision
            result = await acquisition.commit(
                Branches(when=(unchanged,), then=(put, Get(self._key)), otherwise=(Get(self._key),))
            )
            read_result = result.results[-1]
            assert isinstance(read_result, RangeResult), "a Get must return a RangeResult"
            item = read_result.items[0] if read_result.items else None
            # `commit` retries after a lost response. If the key already has our lease, an earlier try has written it.
            if result.succeeded or (item is not None and item.lease == acquisition.lease.id):
                # Remember the create revision of our key.
                acquisition.record_fencing_token(read_result)
                return
            if item is not None and item.lease not in self._lease_ids:
                text = f"instance {self._instance.id!r} of {self._instance.service!r} is already registered elsewhere"
                error = ConditionFailed(text, code="INSTANCE_TAKEN")
                error.key = self._key
                error.current = item
                raise error
            # If our key from an earlier lease still exists, the next attempt overwrites it.
            expected_revision = item.mod_revision if item is not None else 0

    async def _stay_registered(self) -> None:
        problem = f"instance {self._instance.id!r} of {self._instance.service!r} cannot re-register yet"
        trouble = TroubleLog("raftkv registry", problem)

        def log(error: Exception) -> None:
            assert isinstance(error, RaftkvError)
            trouble.add(error)
            self.failure = error

        # The worker retries even if the cluster rejected the write. It may succeed after `update` has changed the
        # value, or after the user has been granted a permission.
        worker = Worker(log, has_caller=False)
        with contextlib.suppress(Closed):
            while (acquisition := self._acquisition) is not None:
                await acquisition.lost.wait()
                self._acquisition = None
                acquisition.abandon()
                with trouble.reporting_outages(self._client, self._key):
                    await worker.persist(self._register)
                trouble.note_progress()


def _check_key_part(parameter: str, value: str) -> str:
    """Return `value` if it is a valid key segment. Otherwise raise ConfigError or InvalidRequest for `parameter`."""
    if not value or "/" in value:
        raise ConfigError(parameter, f"{value!r} must not be empty or contain '/'")
    # This call raises if UTF-8 cannot encode the value.
    to_bytes(value, parameter)
    return value


def _sort_instances(instances_by_key: Mapping[bytes, Instance | None]) -> tuple[Instance, ...]:
    return tuple(instance for key in sorted(instances_by_key) if (instance := instances_by_key[key]) is not None)


def _update_sorted(keys: list[bytes], instances: list[Instance], key: bytes, instance: Instance | None) -> bool:
    """Set the instance of `key` in the sorted parallel lists `keys` and `instances`, or remove it if it is None.

    Return whether the lists have changed.
    """
    start = bisect_left(keys, key)
    end = start + (keys[start : start + 1] == [key])
    new = [] if instance is None else [instance]
    if instances[start:end] == new:
        return False
    keys[start:end] = [key] * len(new)
    instances[start:end] = new
    return True
