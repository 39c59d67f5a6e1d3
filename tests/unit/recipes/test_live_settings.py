"""`LiveSettings`: changes arrive, invalid values do not, and the start during an outage is defined.

`LiveSettings(client, "s", Settings)` decodes the JSON in the key "s", and watches that key. `make()` returns a new
client of one real node, which starts empty and runs in virtual time. A client's `reads` counts its requests for keys,
and `store.member` is the node. `store.change_and_compact_unseen` changes keys and compacts the history while all
clients are disconnected.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass

import pydantic
import pytest

from raftkv import Closed, ConfigError, FutureRevision, Unavailable
from raftkv.recipes import KeyCache, LiveSettings
from tests.support.waiting import eventually


@dataclass
class Settings:
    greeting: str = "hello"


class Limits(pydantic.BaseModel):
    """A model without a default, whose validator raises ZeroDivisionError for a rate of 0."""

    rate: int

    @pydantic.field_validator("rate")
    @classmethod
    def _divides(cls, rate):
        return rate if 1 / rate else 0


async def becomes(settings, value):
    """Wait until the settings have this value and report no error."""

    async def has_arrived():
        return settings.error is None and await settings.get() == value

    await eventually(has_arrived)


async def test_changes_arrive_and_reading_costs_no_request(virtual, make):
    client, writer = make(), make()
    settings = LiveSettings(client, "s", Settings)
    assert client.reads == 0
    assert await asyncio.gather(settings.get(), settings.get()) == [Settings()] * 2
    await writer.put_json("s", Settings("hi"))
    await writer.put("s2", "another key")
    await becomes(settings, Settings("hi"))
    await writer.store.change_and_compact_unseen(("s", '{"greeting": "hey"}'), ("s2", None))
    await becomes(settings, Settings("hey"))
    reads = client.reads
    await writer.delete("s")
    await becomes(settings, Settings())
    assert client.reads == reads
    # Only the first call and the compaction may have caused a read.
    assert reads <= 2


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-16-be"])
async def test_a_value_as_an_editor_saves_it(virtual, make, encoding):
    client = make()
    await client.put("s", '{\r\n"greeting": "grüß"\r\n}\r\n'.encode(encoding))
    assert await LiveSettings(client, "s", Settings).get() == Settings("grüß")


@pytest.mark.parametrize(
    ("value", "cause"),
    [(b'{"rate": "x"}', "rate"), (b'{"rate": 0}', "zero"), (b"", "truncated"), (b'"\xfc"', "UTF-8"), (None, "exist")],
)
async def test_an_invalid_value_is_reported_and_keeps_the_previous_one(virtual, make, caplog, value, cause):
    """`value` replaces a valid value, or None deletes it. `cause` is a word of the resulting error."""
    client = make()
    await client.put("s", '{"rate": 1}')
    settings = LiveSettings(client, "s", Limits)
    await settings.get()
    await (client.delete("s") if value is None else client.put("s", value))
    assert cause in str(await eventually(lambda: settings.error))
    assert await settings.get() == Limits(rate=1)
    [record] = [record for record in caplog.records if record.levelname == "ERROR"]
    assert str(settings.error) in record.getMessage()

    # A reader that starts now has no previous value, so it raises or uses its fallback.
    late = LiveSettings(client, "s", Limits)
    with pytest.raises(ValueError, match=f"(?s)'s' .*{cause}"):
        await late.get()
    assert await LiveSettings(client, "s", Limits, fallback=Limits(rate=9)).get() == Limits(rate=9)
    await client.put("s", '{"rate": 2}')
    for each in (settings, late):
        await becomes(each, Limits(rate=2))


async def test_an_outage(virtual, make, store):
    """During an outage, a reader keeps the value that it has. Without one, it uses its fallback or raises."""
    client = make()
    await client.put_json("s", Settings("hi"))
    early, strict = LiveSettings(client, "s", Settings), LiveSettings(client, "s", Settings)
    lenient = LiveSettings(client, "s", Settings, fallback=Settings("sorry"))
    await early.get()
    await store.member.crash()
    # The first calls of `strict` and `lenient` each wait for the client's timeout of 5 s. Later calls do not wait.
    for limit_s in (11, 0.01):
        async with asyncio.timeout(limit_s):
            with pytest.raises(Unavailable):
                await strict.get()
            assert await early.get() == Settings("hi")
            assert await lenient.get() == Settings("sorry")
    assert isinstance(lenient.error, Unavailable)
    await asyncio.sleep(300)
    store.member.start()
    await client.put_json("s", Settings("back"), timeout=60)
    for each in (early, strict, lenient):
        await becomes(each, Settings("back"))


async def test_closing_leaves_no_task_and_no_stale_value(virtual, make):
    client = make()
    settings = LiveSettings(client, "s", Settings, fallback=Settings())
    await settings.get()
    await settings.close()
    await client.put_json("s", Settings("hi"))
    assert await settings.get() == Settings("hi")
    await client.close()
    assert not [task for task in asyncio.all_tasks() if task.get_name() == "raftkv settings"]
    with pytest.raises(Closed):
        await settings.get()


@pytest.mark.parametrize(
    ("key", "kind", "field"), [("", Settings, "key"), ("s", asyncio.Lock, "type"), ("s", Settings(), "type")]
)
async def test_wrong_arguments(virtual, make, key, kind, field):
    with pytest.raises(ConfigError) as caught:
        LiveSettings(make(), key, kind)
    assert caught.value.field == field


async def test_a_deletion_that_changes_the_settings_is_logged_as_an_error(virtual, make, caplog):
    client = make()
    settings = LiveSettings(client, "s", Settings, fallback=Settings("sorry"))

    # A key that has never existed is no error, and neither is the deletion of a key that holds the defaults.
    assert await settings.get() == Settings()
    await settings.wait_for_revision((await client.put_json("s", Settings())).revision)
    await settings.wait_for_revision((await client.delete("s")).revision)
    assert "ERROR" not in caplog.text

    await settings.wait_for_revision((await client.put_json("s", Settings("hi"))).revision)
    await client.delete("s")
    await becomes(settings, Settings())
    [error] = [record.getMessage() for record in caplog.records if record.levelname == "ERROR"]
    assert error == "raftkv settings: 's' was deleted, so the settings have changed to their defaults"


@pytest.mark.parametrize("unseen", ["compacted", "closed"])
async def test_a_deletion_that_the_watch_has_missed_is_logged_too(virtual, make, caplog, unseen):
    client = make()
    await client.put_json("s", Settings("hi"))
    settings = LiveSettings(client, "s", Settings)
    await settings.get()

    if unseen == "compacted":
        await client.store.change_and_compact_unseen(("s", None), ("other", "1"))
    else:
        await settings.close()
        await client.delete("s")

    await becomes(settings, Settings())
    assert caplog.text.count("'s' was deleted") == 1


async def test_validators_see_only_the_stored_value_once(virtual, make):
    seen = []

    class Checked(pydantic.BaseModel):
        rate: int = pydantic.Field(1, validation_alias="perSecond")

        @pydantic.field_validator("rate", mode="before")
        @classmethod
        def _note(cls, rate):
            seen.append(rate)
            return rate

    client = make()
    written = await client.put_json("s", {"perSecond": 2, "unknown": 1})
    await LiveSettings(client, "s", Checked).wait_for_revision(written.revision)
    assert seen == [2]


@pytest.fixture
def slow_watch(monkeypatch):
    """Delay each change that the watch of a `LiveSettings` reports by one second."""
    advance = LiveSettings._advance_unless_overtaken

    async def slowly(*arguments):
        await asyncio.sleep(1)
        return await advance(*arguments)

    monkeypatch.setattr(LiveSettings, "_advance_unless_overtaken", slowly)


@pytest.mark.usefixtures("slow_watch")
async def test_waiting_for_a_revision(virtual, make):
    """After `wait_for_revision`, the settings reflect that revision, whichever key it has changed."""
    client, writer = make(), make()
    settings = LiveSettings(client, "s", Settings)
    # Each row is a write, where None deletes the key, and the greeting and the validity that follow from it.
    for key, value, greeting, is_valid in [
        ("other", 1, "hello", True),
        ("s", Settings("a"), "a", True),
        ("other", 2, "a", True),
        ("s", "invalid", "a", False),
        ("s", None, "hello", True),
        ("s", Settings("b"), "b", True),
    ]:
        written = await (writer.delete(key) if value is None else writer.put_json(key, value))
        await asyncio.gather(*(settings.wait_for_revision(written.revision) for _ in range(2)))
        assert await settings.get() == Settings(greeting)
        assert (settings.error is None) == is_valid
    # A wait for a revision that is already reflected costs no request.
    reads = client.reads
    await settings.wait_for_revision(written.revision)
    assert client.reads == reads


@pytest.mark.usefixtures("slow_watch")
async def test_a_late_event_does_not_undo_an_awaited_delete(virtual, make):
    client = make()
    settings = LiveSettings(client, "s", Settings)
    await settings.get()
    await client.put_json("s", Settings("brief"))
    await settings.wait_for_revision((await client.delete("s")).revision)
    # The delayed events of the put and the deletion arrive during these 3.2 s.
    for _ in range(8):
        assert await settings.get() == Settings()
        await asyncio.sleep(0.4)


@pytest.mark.usefixtures("slow_watch")
async def test_a_wait_that_cannot_succeed(virtual, make, store):
    """The wait raises for an argument that is no number, for a future revision, at a close, and in an outage."""
    client = make()
    settings = LiveSettings(client, "s", Settings)
    written = await client.put("s", "{}")
    with pytest.raises(ConfigError, match="revision"):
        await settings.wait_for_revision(written)
    with pytest.raises(FutureRevision):
        await settings.wait_for_revision(written.revision + 1)
    waiting = asyncio.create_task(settings.wait_for_revision(written.revision, timeout=None))
    await asyncio.sleep(0.2)
    await settings.close()
    with pytest.raises(Closed):
        await waiting
    await store.member.crash()
    with pytest.raises(Unavailable, match="within 3 s"):
        await settings.wait_for_revision(written.revision, timeout=3)


async def test_a_key_cache_reflects_a_revision_before_its_watch_does(virtual, make, monkeypatch):
    # The cache ignores its watch, so only `min_revision` can make it load the key again.
    monkeypatch.setattr(KeyCache, "_on_event", lambda *_: None)
    client = make()
    async with KeyCache(make(), "s") as cache:
        await cache.get("s")
        written = await client.put("s", "new")
        assert await cache.get("s") is None
        assert [await cache.get("s", min_revision=written.revision) for _ in range(2)] == [b"new"] * 2
        # The first `get` and the first `get` with `min_revision` have loaded the key.
        assert cache.stats().loads == 2
        assert await cache.get("s", min_revision=(await client.delete("s")).revision) is None
