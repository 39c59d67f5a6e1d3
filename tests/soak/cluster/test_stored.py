"""Tests the soak's final comparison, which must find each kind of record that one stopped member has lost.

`stored.compare` reads the state in each data directory. It fails and lists the records that only some members have, or
else returns the number of records.
"""

from __future__ import annotations

import asyncio
import shutil
from pathlib import Path

import pytest

from raftkv import AsyncClient, InvalidRequest
from raftkv.local import AsyncLocalCluster
from raftkv.state.layout import keys
from tests.soak.cluster import stored
from tests.soak.cluster.site import insist
from tests.support.users import QUICK_HASHES

pytestmark = [pytest.mark.integration, pytest.mark.slow]


@pytest.fixture(scope="module")
def stopped(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Path]:
    """Return the data directories of the real nodes n1, n2 and n3, which were stopped at the same applied index.

    They hold a key with two versions, a lease, the client's session and a user.
    """

    async def fill() -> dict[str, Path]:
        async with (
            AsyncLocalCluster(3, directory=tmp_path_factory.mktemp("nodes"), arguments=QUICK_HASHES) as cluster,
            AsyncClient(cluster.endpoints, timeout=30) as client,
        ):
            await client.put("k", "1")
            await client.put("k", "2")
            await client.lease(600, keep_alive=False)
            # If the call has to be repeated, the user may exist already, which is an `InvalidRequest`.
            await insist("a user", lambda: client.auth.add_user("ann", "p"), InvalidRequest)
            return await stored.stop_at_one_index(cluster, cluster.names, cluster.wait_healthy)

    return asyncio.run(fill())


def test_sound_members_are_equal(stopped: dict[str, Path]) -> None:
    """The comparison passes, and has seen more than the five records that the next test removes."""
    assert stored.compare(stopped) > 5


@pytest.mark.parametrize(
    ("kind", "prefix"),
    [("key", b"c"), ("record", b"r"), ("lease", b"l/i"), ("session", b"e/a"), ("auth", keys.USER_PREFIX)],
)
def test_a_lost_record_is_found(stopped: dict[str, Path], tmp_path: Path, kind: str, prefix: bytes) -> None:
    """A copy of n2 loses its first database entry with `prefix`, and the comparison reports a record of that `kind`.

    A "key" is the current version of a key, and a "record" is a change in the history.
    """
    damaged = Path(shutil.copytree(stopped["n2"], tmp_path / "n2"))
    with stored.opened(damaged) as store:
        store.write((), [min(key for key, _ in store.iterate(prefix, keys.prefix_end(prefix)))])
    with pytest.raises(AssertionError, match=rf"the stored data differs(?s:.*)b.{kind} .* is only on n1, n3"):
        stored.compare(stopped | {"n2": damaged})
