"""What months of use leave in a cluster, made quickly and kept for later runs.

Transactions create keys with the names that locks and recipes use, and delete them by prefix. A revision therefore has
many changes, and no leases are granted.
"""

from __future__ import annotations

import contextlib
import hashlib
import math
import random
import re
from collections.abc import AsyncIterator, Iterable
from pathlib import Path

from bench.kit.clusters import make_cluster, settle
from bench.kit.load import commit_all
from bench.kit.options import Options
from raftkv import AsyncClient, Delete, Put
from raftkv.bench.callers import share_out
from raftkv.common.cluster_size import MEMBERS_MAX
from raftkv.local import AsyncLocalCluster
from raftkv.local.layout import STATE_FILE, Layout, nodes_from_port
from raftkv.local.supervisor import remove_cluster

# The keys that one use leaves, and how many of 100 uses are of this kind. {random} is like a lease's id.
LOCKS = {
    "app/locks/stock/{random}": 20,
    "app/orders/{id}/{random}": 20,
    "app/orders/{id}/pay/{random}": 20,
    "app/leader/{random}": 5,
    "app/pool/.semaphore/place/{random}": 5,
    "app/pool/.bulkhead/web/place/{random}": 5,
    "app/catalog/.rwlock/read/{random}": 5,
    "app/catalog/.rwlock/write/{random}": 5,
    "app/phase/.double-barrier/party/{random}": 5,
    "app/services/.registry/web/{random}": 5,
    "app/prices/.cache/changing/{random}/{id}": 5,
}
ITEMS = {
    "app/work/.queue/all/item/0/{serial}{random} app/work/.queue/all/claim/0/{serial}{random}": 60,
    "app/work/.priority-queue/all/item/8000/{serial}{random}": 10,
    "app/results/pay/.once/owners/{random} app/results/pay/.once/answers/{random}": 10,
    "app/trips/.saga/states/{random} app/trips/.saga/work/open/{random} app/trips/.saga/work/owners/{random}": 10,
    "app/jobs/0/.schedule/runs/{run}": 10,
}
OVERWRITTEN = [  # 100 keys
    *(f"app/keys/{number:07}" for number in range(92)),
    "app/work/.queue/spare",
    "app/work/.priority-queue/spare",
    "app/visits/.counter/value",
    "app/api/.rate-limit/bucket",
    "app/gate/.barrier/closed",
    "app/prices/.cache/changed",
    "app/jobs/0/.schedule/record",
    "app/settings",
]
STEP = 1000  # so many locks are held together, and so many items wait
VALUE = b"v" * 32
TIMEOUT_S = 600.0


def keys_of_step(step: int) -> tuple[list[str], set[str]]:
    """The keys of a step's locks and items, and prefixes that cover them but no keys of other steps."""
    keys, prefixes, chance = [], set(), random.Random(step)
    scattered = step * 0x9E3779B1  # random names lie all over their folder
    # An item's name begins with a revision, so it sorts before the items that are put later.
    starts = {
        "id": f"{scattered % 10**5:05}",
        "random": f"{scattered % 2**23:06x}",
        "serial": f"{step:016x}",
        "run": f"{step:09}",
    }
    for forms, share in (LOCKS | ITEMS).items():
        prefixes |= {form[: form.index("}") + 1].format_map(starts) for form in forms.split()}
        for number in range(STEP * share // 100):
            ends = {"id": f"{number:04}", "random": f"{chance.getrandbits(40):010x}", "run": f"{number:03}"}
            keys += forms.format_map({name: start + ends.get(name, "") for name, start in starts.items()}).split()
    return keys, prefixes


async def pass_time(client: AsyncClient, steps: range) -> None:
    """Let locks, queue items and overwrites pass: `STEP` of each for every step."""
    client = client.with_options(retry=None)  # a session would store every response

    async def take(step: int) -> None:
        keys, prefixes = keys_of_step(step)
        await commit_all(client, (Put(key, VALUE) for key in keys))
        for _ in range(STEP // len(OVERWRITTEN)):
            await commit_all(client, (Put(key, VALUE) for key in OVERWRITTEN))
        await commit_all(client, (Delete(prefix, prefix=True) for prefix in prefixes))

    await share_out(take, steps, 2)
    await commit_all(client, map(Delete, OVERWRITTEN))


@contextlib.asynccontextmanager
async def started(directory: Path, options: Options) -> AsyncIterator[tuple[AsyncLocalCluster, AsyncClient]]:
    """Run a cluster in a directory that may have been used before."""
    cluster = make_cluster("raftkv", options, directory=directory)
    await cluster.start(timeout_s=TIMEOUT_S)
    try:
        async with AsyncClient(cluster.endpoints, timeout=TIMEOUT_S) as client:
            yield cluster, client
    finally:
        await cluster.close(grace_s=TIMEOUT_S)
        (directory / STATE_FILE).unlink()  # so that the next start chooses free ports


@contextlib.asynccontextmanager
async def old_cluster(parent: Path, options: Options) -> AsyncIterator[tuple[AsyncLocalCluster, AsyncClient]]:
    """Run a cluster with `options.history` and without live keys. Its directory stays in `parent` for later runs.

    They use it in place: a node that starts from a copy of its files discards its history.
    """
    steps = range(math.ceil(options.history / STEP))
    recipe = hashlib.sha256(repr((LOCKS, ITEMS, OVERWRITTEN, STEP, VALUE, options.node_argument)).encode())
    directory = parent / f"{options.history}-{recipe.hexdigest()[:8]}"
    complete, recent = directory / "complete", math.ceil(len(steps) / 100)
    if not complete.exists():
        print(f"making the history in {directory}", flush=True)
        if directory.exists():  # an earlier run was interrupted
            remove_cluster(Layout(directory, "", nodes_from_port(0, MEMBERS_MAX)))
        async with started(directory, options) as (cluster, client):
            await pass_time(client, steps[:-recent])
            await settle(cluster)
        complete.touch()
    async with started(directory, options) as (cluster, client):
        await share_out(lambda lease: client.revoke_lease(lease, force=True), await client.leases(), 8)
        for quota in await client.quotas.list():
            await client.quotas.delete(quota.prefix)
        await client.delete("", prefix=True)
        await pass_time(client, steps[-recent:])
        yield cluster, client


def unused_forms(keys: Iterable[bytes]) -> list[str]:
    """The forms of the history's keys that none of these keys has. Such history would slow nothing down."""
    text = b"\n".join(keys).decode()
    forms = [*" ".join(LOCKS | ITEMS).split(), *OVERWRITTEN[92:]]
    return [form for form in forms if not re.search(f"^{re.sub('{.*?}', '[^/]+', form)}$", text, re.MULTILINE)]
