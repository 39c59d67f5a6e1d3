"""Real nodes measure their growth, in virtual time and with a day of ten seconds."""

from __future__ import annotations

import asyncio

import pytest

from raftkv.server.disk import growth

QUOTA = 4_000_000


@pytest.fixture(autouse=True)
def short_days(monkeypatch):
    monkeypatch.setattr(growth, "DAY_S", 10.0)


def warning(member):
    return next((each.detail for each in member.node.api.conditions() if each.name == "quota_filling"), "")


async def write(virtual, keys, size=10_000):
    """With the default size, this takes a tenth of the quota a day."""
    async with virtual.client() as client:
        for key in keys:
            await client.put(key, bytes(size))
            await asyncio.sleep(0.25)


async def test_restarts_forget_no_growth(virtual):
    [member] = await virtual.start(quota_backend_bytes=QUOTA)
    for run in range(5):  # each is shorter than the day that a forecast needs
        await write(virtual, (f"orders/{run}/{number}" for number in range(20)))
        await member.crash()
        member.start()
    assert "it will be full in" in warning(member)  # before any new measurement


@pytest.mark.slow
@pytest.mark.parametrize(("retention", "warns"), [("", False), ("20s", False), ("1h", True)])
async def test_history_counts_only_if_compaction_cannot_free_it_in_time(virtual, retention, warns):
    [member] = await virtual.start(quota_backend_bytes=QUOTA, auto_compaction_retention=retention)
    warnings = []
    for _ in range(12):
        await write(virtual, ["status"] * 10)
        warnings.append(warning(member))
    assert any(warnings) == bool(warnings[-1]) == warns
    assert bool(member.node.api.growth.protected_bytes) == bool(retention)


async def test_near_the_quota_an_import_is_noticed_at_once_and_soon_forgotten(virtual, monkeypatch):
    monkeypatch.setattr(growth, "DAY_S", 24 * 20.0)
    [member] = await virtual.start(quota_backend_bytes=QUOTA)
    await write(virtual, (f"a/{number}" for number in range(7)), QUOTA // 10)
    assert not warning(member)
    await write(virtual, ["a/last"], QUOTA // 8)
    assert "83% of the quota; at the pace last measured, it is full by 2027-01-15" in warning(member)
    await asyncio.sleep(45)
    assert not warning(member)


async def test_a_member_that_joins_does_not_take_its_first_data_for_growth(virtual, monkeypatch):
    monkeypatch.setattr(growth, "DAY_S", 86_400.0)
    [first] = await virtual.start(quota_backend_bytes=QUOTA)
    await write(virtual, (f"a/{number}" for number in range(9)), QUOTA // 10)
    second = virtual.add(2, join=first.config.listen_client, quota_backend_bytes=QUOTA)
    second.start()
    await asyncio.sleep(10)
    assert second.node.api.growth.forecast.kept_bytes > 0.9 * QUOTA
    assert not warning(second)
