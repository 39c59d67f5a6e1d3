"""How errors are classified, and when trouble is logged as an error. The nodes are real, and run in virtual time."""

import asyncio

import pytest

import raftkv
from raftkv.recipes import LeaderTask, LiveSettings, Queue, RateLimit, Saga, ScheduledTask, Step, follow
from raftkv.recipes.support.trouble import RULES, Trouble, classify
from tests.support.virtual import proxy


def logged(caplog, level):
    return [each.getMessage() for each in caplog.records if each.levelname == level and each.name.startswith("raftkv")]


@pytest.mark.parametrize(
    ("error", "trouble"),
    [
        (raftkv.DeadlineExceeded("", code="UNREACHABLE"), Trouble.OUTAGE),
        (raftkv.OutcomeUnknown(""), Trouble.OUTAGE),
        (raftkv.Unavailable("", code="NO_SPACE"), Trouble.NO_SPACE),
        (raftkv.QuotaExceeded(""), Trouble.QUOTA),
        (raftkv.PermissionDenied(""), Trouble.DENIED),
        (raftkv.Unauthenticated(""), Trouble.DENIED),
        (raftkv.NotLeading(""), Trouble.LOST),
        (raftkv.LeaseLost(""), Trouble.LOST),
        (raftkv.LockTimeout("", code="LOCK_TIMEOUT"), Trouble.REFUSED),
        (raftkv.RequestTooLarge(""), Trouble.REFUSED),
        (raftkv.Closed(""), Trouble.CLOSED),
        (ConnectionError(), Trouble.BUG),
    ],
)
def test_an_error_is_classified_by_its_class_and_code(error, trouble):
    assert classify(error) is trouble


def test_every_kind_of_trouble_has_a_rule():
    assert set(RULES) == set(Trouble)


async def idle_watchers(client):
    """Run recipes that send no request while they wait."""

    async def keep_following():
        async for _ in follow(client, "config/"):
            pass

    await LiveSettings(client, "limits", dict).get()
    await asyncio.gather(keep_following(), Saga(client, "orders", [Step(print)]).work(), Queue(client, "mails").get())


async def lose_the_quorum(virtual):
    for member in virtual.members[1:]:
        await member.crash()


async def freeze_all_nodes(virtual):
    for member in virtual.members:
        member.loop.stall(1000)


async def drop_all_packets(virtual):
    virtual.network.drop(["clients"], [member.name for member in virtual.members])


@pytest.mark.parametrize("outage", [lose_the_quorum, freeze_all_nodes, drop_all_packets])
async def test_recipes_that_only_watch_log_an_outage_without_a_timeout(virtual, caplog, outage):
    await virtual.start(3)
    watching = asyncio.create_task(idle_watchers(virtual.client(timeout=None)))
    await asyncio.sleep(2)

    await outage(virtual)
    await asyncio.sleep(45)

    # Each error begins with "raftkv" and the name of its recipe.
    assert sorted(error.split()[1] for error in logged(caplog, "ERROR")) == ["follow", "queue", "saga", "settings:"]
    watching.cancel()


async def test_recipes_that_only_watch_log_an_outage_behind_a_proxy(virtual, caplog):
    """The connection to the proxy stays healthy, and the proxy does not notice that the node is frozen."""
    [node] = await virtual.start()
    proxy.BalancingProxy(virtual, streams_max=100)
    watching = asyncio.create_task(idle_watchers(raftkv.AsyncClient(proxy.ADDRESS, timeout=None)))
    await asyncio.sleep(2)

    node.loop.stall(1000)
    await asyncio.sleep(25)

    assert sorted(error.split()[1] for error in logged(caplog, "ERROR")) == ["follow", "queue", "saga", "settings:"]
    watching.cancel()


async def test_many_watching_recipes_share_one_read_every_ten_seconds(make):
    client = make()
    for number in range(20):
        await LiveSettings(client, f"limits/{number}", dict).get()
    reads_before = client.reads

    await asyncio.sleep(61)

    assert client.reads - reads_before == 6


async def test_recipes_that_only_watch_log_no_error_in_repeated_failovers(virtual, caplog):
    await virtual.start(3)
    watching = asyncio.create_task(idle_watchers(virtual.client()))

    for _ in range(8):
        await asyncio.sleep(2.5)
        [leader] = virtual.leaders()
        await leader.crash()
        await asyncio.sleep(2.5)
        leader.start()

    assert logged(caplog, "ERROR") == []
    watching.cancel()


async def test_a_candidate_without_a_timeout_logs_an_outage(virtual, caplog):
    [node] = await virtual.start()
    await node.crash()

    async with LeaderTask(virtual.client(timeout=None), "reports", lambda _: asyncio.sleep(1000)):
        await asyncio.sleep(30)

    [error] = logged(caplog, "ERROR")
    assert "'reports': runs nothing for now, because it cannot reach the cluster" in error


async def test_a_task_that_is_stopped_in_a_full_cluster_does_not_call_its_work_failed(make, caplog):
    """The work's write is refused at once. The block ends while the task still tries to record that."""
    client = make()

    async def work(leadership):
        await client.maintenance.arm(raftkv.Alarm(0, "NOSPACE"))
        await client.put("report", "done")

    async with LeaderTask(client, "reports", work):
        await asyncio.sleep(1)

    assert logged(caplog, "ERROR") == []


async def test_a_follower_that_outlives_its_client_logs_nothing(make, caplog):
    client = make()
    states = follow(client, "config/")
    await anext(states)

    await client.close()
    await asyncio.sleep(100)

    assert logged(caplog, "WARNING") + logged(caplog, "ERROR") == []
    await states.aclose()


async def test_a_rate_limit_that_times_out_names_the_full_cluster(make):
    client = make()
    limit = RateLimit(client, "api", 100)
    await client.maintenance.arm(raftkv.Alarm(0, "NOSPACE"))

    with pytest.raises(raftkv.DeadlineExceeded, match="because the cluster is full") as raised:
        await limit.acquire(timeout=3)

    assert raised.value.code == "NO_SPACE"
    await client.maintenance.disarm()
    await limit.acquire(timeout=3)


@pytest.mark.parametrize(("is_another_at_work", "errors"), [(True, 0), (False, 2)])
async def test_a_consumer_without_room_logs_errors_only_if_no_consumer_works(make, caplog, is_another_at_work, errors):
    """The quota leaves no room for a further claim during 100 s."""
    client = make()
    queue = Queue(client, "mails")
    await queue.put("first")
    await queue.put("second")
    if is_another_at_work:
        await queue.take().acquire()
    # This key reserves the room for one claim.
    await client.delete("mails/.queue/spare")
    await client.quotas.set("mails/", max_keys=1)

    with pytest.raises(raftkv.LockTimeout):
        await queue.take(timeout=100).acquire()

    assert len(logged(caplog, "ERROR")) == errors


@pytest.mark.usefixtures("virtual_time_of_day")
async def test_a_run_that_a_full_cluster_has_delayed_keeps_to_its_max_lateness(make, virtual):
    """The job is due every 100 s, and the cluster is full from 10 s before one such time until 40 s after it."""
    client = make()
    lateness = []

    async def work(run):
        lateness.append(virtual.wall_clock() - run.time.timestamp())

    await asyncio.sleep(180 - virtual.wall_clock() % 100)
    async with ScheduledTask(client, "report", work, every=100, max_lateness=20):
        await asyncio.sleep(10)
        await client.maintenance.arm(raftkv.Alarm(0, "NOSPACE"))
        await asyncio.sleep(50)
        await client.maintenance.disarm()
        await asyncio.sleep(70)

    assert lateness == [pytest.approx(0, abs=1)]
