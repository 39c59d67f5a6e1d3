"""Tests the last check of a chaos run, which compares the members' hashes of their keys at one revision.

`compare_replicas` returns a result whose `word` is "holds" if the hashes agree and "untested" if nothing could be
compared, and whose `checked` is the number of compared members. It leaves out, with a note, a member that is down, lags
for 30 s or rejects the request. The fixture `virtual` runs real nodes n1, n2 and so on in this process, in virtual
time.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses

import pytest

from raftkv import FutureRevision
from raftkv.chaos.replicas import compare_replicas
from raftkv.client.cluster import Cluster
from raftkv.client.maintenance import Maintenance


async def compare(virtual, members, **login):
    """Compare the members, with one client for each. Return the result and the notes."""
    notes = []
    async with contextlib.AsyncExitStack() as stack:
        clients = {each.name: await stack.enter_async_context(virtual.client(each, **login)) for each in members}
        control_client = await stack.enter_async_context(virtual.client(**login))
        return await compare_replicas(control_client, clients, notes.append), notes


def before_hash_of(monkeypatch, member, act):
    """Await `act(revision)` before each request for the hash of `member`."""
    hash_kv = Maintenance.hash_kv

    async def hooked(self, revision, **options):
        if self._context.pool.addresses[0] == member.config.listen_client:
            await act(revision)
        return await hash_kv(self, revision, **options)

    monkeypatch.setattr(Maintenance, "hash_kv", hooked)


@pytest.mark.parametrize("beyond", [0, 1], ids=["up to the revision", "beyond it"])
async def test_a_compaction_between_two_hashes_is_no_difference(virtual, monkeypatch, beyond):
    """The history is compacted after two members have answered, and before the third does. All three still agree."""
    members = await virtual.start(3)
    compacted = []
    async with virtual.client(members[2]) as client:
        for value in "abc":
            await client.put("k", value)

        async def compact_once(revision):
            if not compacted:
                # After this second, the other members have answered.
                await asyncio.sleep(1)
                await client.put("k", "d")
                compacted.append(await client.compact(revision + beyond))

        before_hash_of(monkeypatch, members[2], compact_once)
        result, notes = await compare(virtual, members)
    assert compacted
    assert result.word == "holds"
    assert result.checked == 3
    assert notes == []


async def test_a_member_that_is_down_is_left_out(virtual):
    members = await virtual.start(3)
    await members[2].crash()
    result, notes = await compare(virtual, members)
    assert result.word == "holds"
    assert result.checked == 2
    assert [note.partition(":")[0] for note in notes] == ["n3 was not compared"]


@pytest.mark.slow
@pytest.mark.parametrize(("lag_s", "checked"), [(10, 3), (1000, 2)])
async def test_a_member_that_lags_is_awaited_or_left_out(virtual, lag_s, checked):
    """No message reaches one follower for `lag_s` seconds, so it misses a write. The comparison waits for 30 s."""
    members = await virtual.start(3)
    [leader] = virtual.leaders()
    late = next(each for each in members if each is not leader)
    for other in members:
        virtual.network.cut(other.name, late.name, lag_s)
    async with virtual.client(leader) as client:
        await client.put("k", "v")
    result, notes = await compare(virtual, members)
    assert result.word == "holds"
    assert result.checked == checked
    assert len(notes) == 3 - checked


async def test_a_member_with_all_entries_but_without_the_revision_differs(virtual, monkeypatch):
    """n3 seems to have applied as many entries as the others, but to be at revision 0. That is a violation."""
    members = await virtual.start(3)
    status_of = Cluster._status_of

    async def refuse(revision):
        raise FutureRevision("a future revision")

    async def one_revision_less(self, endpoint, timeout):
        report = await status_of(self, endpoint, timeout)
        return dataclasses.replace(report, status=dataclasses.replace(report.status, revision=0))

    before_hash_of(monkeypatch, members[2], refuse)
    monkeypatch.setattr(Cluster, "_status_of", one_revision_less)
    result, _ = await compare(virtual, members)
    assert list(map(str, result.violations)) == ["n3 has applied the same entries as the others, but lacks revision 1"]


async def test_a_user_who_is_not_root_leaves_it_untested(virtual):
    """Only root may ask for a hash, so all three members are left out for another user."""
    members = await virtual.start(3)
    await asyncio.sleep(2)
    async with virtual.client() as client:
        await client.auth.add_role("app")
        await client.auth.grant_permission("app", "readwrite", "b", prefix=True)
        for name in ("root", "app"):
            await client.auth.add_user(name, "p")
            await client.auth.grant_role(name, name)
        await client.auth.enable()
    result, notes = await compare(virtual, members, user="app", password="p")
    assert result.word == "untested"
    assert ["permission denied" in note for note in notes] == [True] * 3
    assert (await compare(virtual, members, user="root", password="p"))[0].checked == 3
