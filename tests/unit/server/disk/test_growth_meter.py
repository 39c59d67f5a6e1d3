"""Real nodes measure their growth, and warn before the quota is full.

The fixture `virtual` runs nodes in virtual time, starting on 2027-01-15. Every period of the forecast derives from
`growth.DAY_S`, which most tests shorten. A node measures once an "hour", and a forecast needs a "day" of steady growth.
Above 80% of the quota, the node measures after each large write, and the pace of the last hour is enough.
"""

from __future__ import annotations

import asyncio

import pytest

from raftkv.server.disk import growth

QUOTA = 4_000_000


@pytest.fixture
def days_of_ten_seconds(monkeypatch):
    monkeypatch.setattr(growth, "DAY_S", 10.0)


def warning(member):
    """Return the text of the member's warning about its quota, or "" if there is none."""
    return next((each.detail for each in member.node.api.conditions() if each.name == "quota_filling"), "")


async def write(virtual, keys, size=10_000):
    """Put four values a second. With the default size, that is a tenth of the quota in ten seconds."""
    async with virtual.client() as client:
        for key in keys:
            await client.put(key, bytes(size))
            await asyncio.sleep(0.25)


async def test_restarts_forget_no_growth(virtual, days_of_ten_seconds):
    [member] = await virtual.start(quota_backend_bytes=QUOTA)
    # Each process runs for half a day, which is too short for a forecast.
    for run in range(5):
        await write(virtual, (f"orders/{run}/{number}" for number in range(20)))
        await member.crash()
        member.start()
    # The new process has not measured yet, so the warning comes from the saved samples.
    assert "it will be full in" in warning(member)


@pytest.mark.slow
@pytest.mark.parametrize(("retention", "warns"), [("", False), ("20s", False), ("1h", True)])
async def test_history_counts_only_if_compaction_cannot_free_it_in_time(virtual, days_of_ten_seconds, retention, warns):
    """One key is overwritten for three days. A retention of 20 s (two days) fits the quota, and one of 1 h does not.

    Without a retention setting, the node may compact whenever it needs space, so no history is protected.
    """
    [member] = await virtual.start(quota_backend_bytes=QUOTA, auto_compaction_retention=retention)
    warnings = []
    for _ in range(12):
        await write(virtual, ["status"] * 10)
        warnings.append(warning(member))
    assert any(warnings) == warns
    assert bool(warnings[-1]) == warns
    assert bool(member.node.api.growth.protected_bytes) == bool(retention)


async def test_near_the_quota_an_import_is_noticed_at_once_and_soon_forgotten(virtual, monkeypatch):
    # An hour lasts 20 s.
    monkeypatch.setattr(growth, "DAY_S", 24 * 20.0)
    [member] = await virtual.start(quota_backend_bytes=QUOTA)
    # An import to 70% of the quota gives no warning, but one to 83% does.
    await write(virtual, (f"a/{number}" for number in range(7)), QUOTA // 10)
    assert not warning(member)
    await write(virtual, ["a/last"], QUOTA // 8)
    assert "83% of the quota; at the pace last measured, it is full by 2027-01-15" in warning(member)
    # Two hourly measurements find no further growth.
    await asyncio.sleep(45)
    assert not warning(member)


async def test_a_member_that_joins_does_not_take_its_first_data_for_growth(virtual):
    """The new member receives 90% of the quota within seconds."""
    [first] = await virtual.start(quota_backend_bytes=QUOTA)
    await write(virtual, (f"a/{number}" for number in range(9)), QUOTA // 10)
    second = virtual.add(2, join=first.config.listen_client, quota_backend_bytes=QUOTA)
    second.start()
    await asyncio.sleep(10)
    assert second.node.api.growth.forecast.kept_bytes > 0.9 * QUOTA
    assert not warning(second)
