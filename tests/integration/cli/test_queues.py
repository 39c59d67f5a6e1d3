"""`raftkv queues`, with workers that run in this process, on real nodes.

`blocking_client` puts its keys under the prefix `raftkv_namespace`, which is unique to the test. The commands have no
such prefix, so the client's queue "mails" is their `name`.
"""

from __future__ import annotations

import base64
import json
import os
from datetime import datetime

import pytest

from raftkv import recipes
from raftkv.client import Alarm, Client, LockLost, Unavailable
from raftkv.recipes.blocking import PriorityQueue, Queue
from tests.support.commands import call_raftkv, environment, run_raftkv
from tests.support.users import PASSWORD, ROOT, add_user, cluster_with_auth, raftkv
from tests.support.waiting import until

pytestmark = pytest.mark.integration

NASTY = "\x1b[2J\x9b1m\nother: ok"


@pytest.fixture
def name(raftkv_namespace):
    return raftkv_namespace + "mails"


@pytest.fixture
def queue(blocking_client):
    """A queue whose items die at their first failure."""
    return Queue(blocking_client, "mails", max_deliveries=1)


@pytest.fixture
def call(endpoints):
    """A function that runs `raftkv queues WORDS`, and returns the exit code, stdout and stderr."""
    settings = {"RAFTKV_ENDPOINTS": ",".join(endpoints), "RAFTKV_TIMEOUT": "30s"}
    return lambda *words, stdin=b"": call_raftkv("queues", *words, stdin=stdin, **settings)


@pytest.fixture
def queues(call):
    """A function that runs `raftkv queues WORDS`, asserts the exit code, and returns the parsed JSON or all output."""

    def run(*words, code=0, stdin=b""):
        ended, out, error = call(*words, stdin=stdin)
        assert ended == code, out + error
        return json.loads(out) if "json" in words else (out + error).decode()

    return run


def fail(queue, value, error="no such address", owner="web-1"):
    """Add an item to a queue that has no free items, let a worker fail on it, and return its id."""
    id = queue.put(value)
    with pytest.raises(ValueError), queue.take(owner=owner, ttl=60):
        raise ValueError(error)
    return id.decode()


def values(queue, state):
    return [info.item.text for info in queue.items(state)]


def test_an_operator_finds_corrects_and_retries_a_poison_item(queue, queues, call, name, raftkv_namespace):
    assert queues("list", name) == f"no queue's name begins with {name!r}\n"
    assert queues("show", name, code=1) == f"Error: the queue {name!r} is empty or does not exist\n"
    id = fail(queue, "ada@")

    assert queues("list", raftkv_namespace).splitlines()[1].split() == [name, "queue", "0", "0", "0", "1", "0"]
    # Without a command, the queues are listed.
    assert name in queues()
    assert [each["dead"] for each in queues("-o", "json")["queues"] if each["name"] == name] == [1]
    for form in ("simple", "table", "fields"):
        for shown in (queues("show", name, "-o", form), queues("show", name, id, "-o", form)):
            assert all(text in shown for text in (id, "dead", "ada@", "web-1", "ValueError: no such address"))
    item = queues("show", name, id, "-o", "json")
    assert datetime.fromisoformat(item["failure"].pop("time")) == queue.info(id).failure.time
    failure = {"error": "ValueError: no such address", "worker": "web-1", "deliveries": 1}
    assert item == {
        "id": id, "state": "dead", "deliveries": 1, "owner": "", "delay_s": None, "failure": failure, "value": "ada@"
    }  # fmt: skip
    assert call("show", name, id, "--raw") == (0, b"ada@", b"")

    new_id = queues("retry", name, id, "--value", "-", "-o", "json", stdin=b"ada@example.org")["new_id"]
    for command in ("show", "retry", "remove"):
        assert f"has no item {id!r}" in queues(command, name, id, code=1)
    assert "an ID includes the part before its slash" in queues("show", name, new_id.partition("/")[2], code=1)
    assert "run `raftkv queues show NAME`" in queues(name, code=2)
    with queue.take(timeout=30) as job:
        assert (job.item.id.decode(), job.item.text, job.deliveries) == (new_id, "ada@example.org", 1)


def test_stuck_items_come_first_and_each_state_has_its_own_pages(queue, queues, name, monkeypatch):
    # With pages this small, a list of three items needs several requests.
    monkeypatch.setattr("raftkv.cli.coordination.queues.PAGE_ITEMS", 2)
    dead = [fail(queue, f"dead {number}") for number in range(3)]
    queue.put("later", delay=600)
    for value in ("busy", "next"):
        queue.put(value)

    with queue.take(owner="web-2", ttl=60):
        page = queues("show", name, "--limit", "2", "-o", "json")
        shown = queues("show", name, "--limit", "2")
    assert [(item["state"], item["value"]) for item in page["items"]] == [
        ("dead", "dead 0"), ("dead", "dead 1"), ("claimed", "busy"), ("delayed", "later"), ("waiting", "next")
    ]  # fmt: skip
    assert [page[state] for state in ("dead", "claimed", "delayed", "waiting")] == [3, 1, 1, 1]
    assert page["more"] == {"dead": dead[1]}
    assert "claimed by web-2" in shown
    assert "delayed for " in shown

    options = shown.splitlines()[-1].partition("For more dead items, pass ")[2].split()
    page = queues("show", name, *options, "-o", "json")
    assert ([item["id"] for item in page["items"]], page["more"]) == (dead[2:], {})
    for limit in ("3", "0"):
        page = queues("show", name, "--state", "dead", "--limit", limit, "-o", "json")
        assert ([item["id"] for item in page["items"]], page["more"]) == (dead, {})


@pytest.mark.parametrize(("command", "verb", "waiting"), [("retry", "retried", ["a", "b"]), ("remove", "removed", [])])
def test_all_dead_letters_or_those_that_were_seen(queue, queues, name, command, verb, waiting):
    fail(queue, "a")
    revision = queues("show", name, "-o", "json")["revision"]
    fail(queue, "b")

    assert queues(command, name, "--all-dead", "--rev", revision).splitlines() == [
        f"{verb} 1 dead letter",
        "Dead letters that are newer or claimed remain: 1.",
    ]
    assert values(queue, "dead") == ["b"]
    assert queues(command, name, "--all-dead", "-o", "json") == {verb: 1}
    assert values(queue, "dead") == []
    assert values(queue, "waiting") == waiting


def test_a_removal_that_stops_halfway_says_so(queue, queues, name, monkeypatch):
    """The exit code 1 would claim that nothing has changed."""
    first, _ = (fail(queue, value) for value in "ab")

    async def remove_one_and_fail(self, *, revision):
        await self.remove(first)
        raise Unavailable("no leader")

    monkeypatch.setattr(recipes.Queue, "remove_dead", remove_one_and_fail)
    assert "some dead letters may have been removed" in queues("remove", name, "--all-dead", code=3)


@pytest.mark.parametrize(("command", "waiting"), [("retry", ["busy"]), ("remove", [])])
def test_a_claimed_item_needs_force(queue, queues, name, command, waiting):
    id = queue.put("busy").decode()
    job = queue.take(ttl=60)
    job.acquire()

    assert "pass --force" in queues(command, name, id, code=1)
    assert values(queue, "claimed") == ["busy"]
    assert queues(command, name, id, "--force").startswith(f"{id}: re")
    with pytest.raises(LockLost):
        job.done()
    assert values(queue, "waiting") == waiting


def test_an_omission_or_a_contradiction_changes_nothing(queue, queues, name):
    """An empty argument is what an unset shell variable gives."""
    id = fail(queue, "a")
    for words, message in (
        (("remove", name), "or --all-dead"),
        (("retry", name), "or --all-dead"),
        (("remove", name, ""), "must not be empty"),
        (("remove", "", "--all-dead"), "must not be empty"),
        (("remove", name, id, "--all-dead"), "choose one"),
        (("remove", name, id, "--rev", "5"), "--rev applies only to --all-dead"),
        (("remove", name, "--all-dead", "--rev", "0"), "--rev"),
        (("remove", name, "--all-dead", "--force"), "--force applies to one item"),
        (("retry", name, "--all-dead", "--value", "b"), "--value applies to one item"),
        (("retry", name, id, "--value", ""), "must not be empty"),
        (("retry", name, id, "--value", "-"), "must not be empty"),
        (("show", name, "--after", id), "--after needs --state"),
        (("show", name, "--raw"), "--raw needs the ID"),
        (("show", name, id, "--limit", "0"), "--limit applies to a list"),
    ):
        assert message in queues(*words, code=2)
    assert values(queue, "dead") == ["a"]


def test_two_kinds_of_queue_with_one_name(blocking_client, queue, queues, name):
    """The queue "mails/old" has its keys under the same prefix, but is another queue."""
    urgent = PriorityQueue(blocking_client, "mails", max_deliveries=1)
    nested = Queue(blocking_client, "mails/old", max_deliveries=1)
    for each in (queue, urgent, nested):
        fail(each, "a")
    assert [(each["name"], each["kind"]) for each in queues("list", name, "-o", "json")["queues"]] == [
        (name, "priority-queue"), (name, "queue"), (f"{name}/old", "queue")
    ]  # fmt: skip

    assert "pass --kind" in queues("remove", name, "--all-dead", code=1)
    assert queues("remove", name, "--all-dead", "--kind", "priority-queue") == "removed 1 dead letter\n"
    assert [each.counts().dead for each in (queue, urgent, nested)] == [1, 0, 1]
    assert queues("show", name, "-o", "json")["kind"] == "queue"


def test_users_text_stays_text(blocking_client, queues, call, name):
    suffix = NASTY.encode() + b"\xff"
    queue, nasty_name = Queue(blocking_client, b"mails" + suffix, max_deliveries=1), name + os.fsdecode(suffix)
    value = suffix * 10_000
    id = fail(queue, value, error=NASTY * 100, owner=NASTY)
    queue.put(NASTY)

    with queue.take(owner=NASTY, ttl=60):
        for form in ("simple", "table", "fields"):
            for words in (("list", name), ("show", nasty_name), ("show", nasty_name, id)):
                shown = queues(*words, "-o", form)
                assert "x1b[2J" in shown
                assert all(line.isprintable() and not line.startswith("other") for line in shown.split("\n"))
                # Only the view of one item has the whole value.
                assert (len(shown) > len(value)) == (id in words)
        listed = queues("show", nasty_name, "-o", "json")
    assert base64.b64decode(listed["name_base64"]).endswith(suffix)
    assert base64.b64decode(listed["items"][0]["value_base64"]) == value
    assert listed["items"][1]["owner"] == NASTY
    assert call("show", nasty_name, id, "--raw")[1] == value


@pytest.mark.full
def test_the_shell_completes_the_name_of_a_queue(queue, endpoints, name):
    queue.put("a")
    variables = {"_RAFTKV_COMPLETE": "bash_complete", "COMP_LINE": f"raftkv queues show {name[:-2]}"}
    variables["RAFTKV_ENDPOINTS"] = ",".join(endpoints)
    # A completion that takes too long offers nothing.
    assert until(lambda: run_raftkv(env=environment(**variables)).stdout) == f"plain,{name}\n"


@pytest.mark.parametrize("kind", ["raftkv", pytest.param("etcd", marks=pytest.mark.system)])
def test_a_user_with_one_prefix_frees_space_in_a_full_cluster(kind, tmp_path):
    """The user may read and write only the keys of the queue "app/mails"."""
    with cluster_with_auth(kind, tmp_path, 1) as cluster, Client(cluster.endpoints, timeout=30, **ROOT) as root:
        add_user(cluster, "app", "app/mails/")
        queue = Queue(root, "app/mails", max_deliveries=1)
        first, second, _, _ = (fail(queue, value) for value in "abcd")

        def queues(line, code=0):
            variables = {"RAFTKV_USER": "app", "RAFTKV_PASSWORD": PASSWORD, "RAFTKV_TIMEOUT": "30s"}
            return raftkv(f"queues {line} --endpoints {cluster.endpoints[0]}", code=code, **variables)

        assert "name a prefix" in queues("", code=1)
        assert "app/mails" in queues("list app/mails/")
        assert "permission denied" in queues("show other", code=1)
        queues(f"retry app/mails {first}")

        root.maintenance.arm(Alarm(root.cluster.members()[0].id, "NOSPACE"))
        assert "no such address" in queues("show app/mails")
        # The exit code 1 says that nothing has changed.
        assert "space" in queues("retry app/mails --all-dead", code=1)
        assert queues(f"remove app/mails {second}") == f"{second}: removed\n"
        assert queues("remove app/mails --all-dead") == "removed 2 dead letters\n"
        assert values(queue, "waiting") == ["a"]
