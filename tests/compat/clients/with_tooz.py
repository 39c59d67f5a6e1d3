"""What OpenStack's services do with tooz, which reaches the JSON gateway through etcd3gw."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import etcd3gw
import tooz
from telling import main, persist, until_input_ends, wait_until
from tooz import coordination


def member(name: str, endpoint: str, ttl: int = 60) -> coordination.CoordinationDriver:
    """A coordinator that sends heartbeats only when it is told to."""
    url = f"etcd3+http://{endpoint}?lock_timeout={ttl}&membership_timeout={ttl}"
    coordinator = coordination.get_coordinator(url, name.encode())
    coordinator.start()
    return coordinator


@contextlib.contextmanager
def raises(error: type[Exception]) -> Iterator[None]:
    """As `pytest.raises`; this environment has no pytest."""
    with contextlib.suppress(error):
        yield
        raise AssertionError(f"no {error.__name__}")


def locks(prefix: str, endpoints: list[str]) -> None:
    members = [member(f"m{number}", endpoint) for number, endpoint in enumerate(endpoints[:3])]
    mine, theirs = (each.get_lock(prefix.encode()) for each in members[:2])
    assert mine.acquire(blocking=False)
    assert not theirs.acquire(blocking=False)
    assert not theirs.release()
    assert mine.heartbeat()
    assert theirs.break_()
    assert not mine.release()

    def count(coordinator: coordination.CoordinationDriver) -> None:
        for _ in range(5):
            with coordinator.get_lock(prefix.encode()):
                (value,) = coordinator.client.get(prefix) or [0]
                coordinator.client.put(prefix, str(int(value) + 1))

    with ThreadPoolExecutor() as pool:
        list(pool.map(count, members))
    assert members[0].client.get(prefix) == [b"15"]


def groups(prefix: str, endpoints: list[str]) -> None:
    group = prefix.rstrip("/").encode()
    a, b = member("a", endpoints[0]), member("b", endpoints[1])
    with raises(coordination.GroupNotCreated):
        a.join_group(group).get()
    a.create_group(group).get()
    with raises(coordination.GroupAlreadyExist):
        b.create_group(group).get()
    assert group in b.get_groups().get()

    a.join_group(group).get()
    seen: list[tuple[str, bytes]] = []
    a.watch_join_group(group, lambda event: seen.append(("joined", event.member_id)))
    a.watch_leave_group(group, lambda event: seen.append(("left", event.member_id)))
    b.join_group(group, {"cores": 2}).get()
    a.run_watchers()
    assert a.get_members(group).get() == {b"a", b"b"}
    b.update_capabilities(group, {"cores": 4}).get()
    assert a.get_member_capabilities(group, b"b").get() == {"cores": 4}
    with raises(coordination.GroupNotEmpty):
        a.delete_group(group).get()
    b.stop()
    a.run_watchers()
    assert seen == [("joined", b"b"), ("left", b"b")]
    a.leave_group(group).get()
    a.delete_group(group).get()
    assert group not in a.get_groups().get()


def election(prefix: str, endpoints: list[str]) -> None:
    """The member that holds a lock leads. When its heartbeats end, it leaves the group and the next member leads."""
    group, ttl = prefix.rstrip("/").encode(), 4
    standby = member("standby", endpoints[0])
    standby.join_group_create(group)
    with raises(tooz.NotImplemented):  # tooz's driver for etcd has no other way to elect
        standby.watch_elected_as_leader(group, print)
    leader = member("leader", endpoints[1], ttl)
    leader.join_group(group).get()
    assert leader.get_lock(group).acquire(blocking=False)
    assert not standby.get_lock(group).acquire(blocking=False)
    last_heartbeat = time.monotonic()
    leader.heartbeat()
    assert standby.get_lock(group).acquire(blocking=60)
    assert time.monotonic() - last_heartbeat >= ttl
    wait_until(lambda: standby.get_members(group).get() == {b"standby"})
    leader.heartbeat()  # it learns that its lease has ended, and takes a new one
    leader.join_group(group).get()
    assert standby.get_members(group).get() == {b"standby", b"leader"}


def etcd3gw_alone(prefix: str, endpoints: list[str]) -> None:
    """The calls of etcd3gw that tooz does not use."""
    host, port = endpoints[0].split(":")
    client = etcd3gw.client(host=host, port=int(port))
    status, members = client.status(), client.members()
    assert status["leader"] in [each["ID"] for each in members]
    assert {each["clientURLs"][0] for each in members} == {f"http://{endpoint}" for endpoint in endpoints}
    events, cancel = client.watch_prefix(prefix, start_revision=int(status["header"]["revision"]) + 1)
    lease = client.lease(60)
    assert client.create(prefix + "k", "1", lease=lease)
    assert not client.create(prefix + "k", "2")
    assert lease.keys() == [f"{prefix}k".encode()]
    assert 0 < lease.ttl() <= 60
    assert next(events)["kv"]["value"] == b"1"
    large = "x" * 500_000  # etcd3gw takes each chunk of the stream for one message
    client.put(prefix + "k", large, lease=lease)
    assert next(events)["kv"]["value"] == large.encode()
    lease.revoke()
    assert next(events)["type"] == "DELETE"
    cancel()


def kills(prefix: str, endpoints: list[str]) -> None:
    """A lock and a membership outlast the store's leader."""
    group = prefix.rstrip("/").encode()
    holder, other = member("holder", endpoints[0]), member("other", endpoints[1])
    holder.join_group_create(group)
    lock = holder.get_lock(group)
    assert lock.acquire()
    ended = until_input_ends()
    while not ended.wait(0.1):
        persist(holder.heartbeat)
    assert other.get_members(group).get() == {b"holder"}
    assert not other.get_lock(group).acquire(blocking=False)
    assert lock.release()
    assert other.get_lock(group).acquire(blocking=False)


if __name__ == "__main__":
    main({story.__name__: story for story in (locks, groups, election, etcd3gw_alone, kills)})
