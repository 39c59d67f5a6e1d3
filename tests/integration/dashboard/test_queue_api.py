"""The API of the Queues view, on raftkv and on etcd. tests/browser/test_queues_page.py has the page.

`api.get` and `api.post` call a real dashboard, and return the response's first update with the HTTP status as "status".
The tests share one node, and each uses queues of its own. test_key_api.py checks the guards of all writing routes.
"""

from __future__ import annotations

import base64
import contextlib
import json
from collections.abc import Iterator
from typing import Any

import pytest

from raftkv import Client
from raftkv.recipes.blocking import PriorityQueue, Queue
from tests.browser.browsers import serving
from tests.integration.dashboard.api import Api, read_until, request
from tests.support.clusters import Cluster
from tests.support.commands import Terminal
from tests.support.kinds import KINDS
from tests.support.queue_items import add_dead_letter, fail_next
from tests.support.users import PASSWORD, ROOT, add_user, cluster_with_auth

pytestmark = [pytest.mark.full, pytest.mark.integration, pytest.mark.slow, pytest.mark.timeout(300)]


@pytest.fixture(scope="module", params=KINDS)
def cluster(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with cluster_with_auth(request.param, tmp_path_factory.mktemp("queues"), 1) as made:
        yield made


@pytest.fixture(scope="module")
def client(cluster: Cluster) -> Iterator[Client]:
    with Client(cluster.endpoints, timeout=60, **ROOT) as made:
        yield made


@contextlib.contextmanager
def dashboard(cluster: Cluster, user: str) -> Iterator[str]:
    terminal = Terminal(cluster.local.directory / "none", RAFTKV_ENDPOINTS=cluster.endpoints[0])
    with serving(terminal, "dashboard", "--no-open", "--user", f"{user}:{PASSWORD}", "--allow-writes") as url:
        yield url


@pytest.fixture(scope="module")
def url(cluster: Cluster) -> Iterator[str]:
    with dashboard(cluster, "root") as made:
        yield made


@pytest.fixture
def api(url: str) -> Api:
    return Api(url)


def named(name: bytes, kind: str = "queue") -> dict[str, Any]:
    """Return the fields with which a request names a queue."""
    return {"queue": name, "kind": kind}


def test_each_trouble_marks_its_queue_and_no_other(url: str, client: Client) -> None:
    """The healthy queues have an item that a worker is processing, and an item that its producer has delayed."""
    add_dead_letter(Queue(client, "health/dead"), "a")
    failing = Queue(client, "health/failing", retry_delay=600)
    failing.put("a")
    fail_next(failing, ValueError())
    Queue(client, "health/later").put("a", delay=600)
    PriorityQueue(client, "health/unserved").put("a")
    busy = Queue(client, "health/busy")
    busy.put("a")
    busy.put("b")
    with busy.take(ttl=600), request(url, f"queues?prefix={b'health/'.hex()}") as stream:
        page = read_until(stream, lambda page: page["troubled"] == 3)
    assert {bytes.fromhex(row["queue"]): row["troubles"] for row in page["queues"]} == {
        b"health/busy": [],
        b"health/dead": ["dead"],
        b"health/failing": ["failing"],
        b"health/later": [],
        b"health/unserved": ["unserved"],
    }


def test_a_list_gets_no_value_and_no_message_until_it_asks(api: Api, client: Client) -> None:
    add_dead_letter(Queue(client, "secrets"), "hunter2", "cannot use hunter2")
    hidden = api.get("queue", **named(b"secrets"), state="dead")
    assert "hunter2" not in json.dumps([hidden, api.get("queues", prefix=b"secrets")])
    assert hidden["items"][0]["failure"]["summary"] == "ItemRefused"
    (shown,) = api.get("queue", **named(b"secrets"), state="dead", values=1)["items"]
    assert shown["preview"] == "hunter2"
    assert shown["failure"]["error"] == "ItemRefused: cannot use hunter2"


def test_a_large_binary_value_is_cut_in_the_list_and_whole_when_opened(api: Api, client: Client) -> None:
    value = bytes(range(256)) * 4000
    id = Queue(client, "large").put(value)
    assert len(api.get("queue", **named(b"large"), values=1)["items"][0]["preview"]) < 1000
    assert base64.b64decode(api.get("queue-value", **named(b"large"), item=id)["value"]) == value


def test_an_overwritten_record_of_a_failure_is_shown_as_far_as_possible(api: Api, client: Client) -> None:
    id = add_dead_letter(Queue(client, "odd"), "a")
    record = {"error": "\ud800\x1b", "time": "0001-01-01T00:00:00", "worker": "\u202e", "deliveries": 10**30}
    client.put(b"odd/.queue/dlq/error/" + id, json.dumps(record))
    failure = api.get("queue-item", **named(b"odd"), item=id)["item"]["failure"]
    assert failure["error"] == "\\ud800\\x1b"
    assert failure["worker"] == "\\u202e"


def test_a_retry_keeps_the_value_unless_it_has_one_which_may_be_empty(api: Api, client: Client) -> None:
    queue = PriorityQueue(client, "retried")
    kept, emptied = add_dead_letter(queue, "kept"), add_dead_letter(queue, "emptied")
    assert api.post("retry-item", **named(b"retried", "priority-queue"), item=kept)["status"] == 200
    assert api.post("retry-item", **named(b"retried", "priority-queue"), item=emptied, value=b"")["status"] == 200
    assert [info.item.data for info in queue.items()] == [b"kept", b""]
    assert "has no item" in api.post("retry-item", **named(b"retried", "priority-queue"), item=kept)["error"]


@pytest.mark.parametrize("kind", [Queue, PriorityQueue])
def test_no_key_of_an_item_can_be_written_under_keys(api: Api, client: Client, kind: type[Queue]) -> None:
    """Such a write would count as a delivery, bring back a removed item, or block an item with a false claim."""
    queue = kind(client, "edited")
    add_dead_letter(queue, "dead")
    queue.put("live")
    before = list(client.scan("edited/"))
    revisions = {item.key: item.mod_revision for item in before if not item.key.endswith(b"/spare")}
    live_key = next(key for key in revisions if b"/all/item/" in key)
    revisions |= {live_key + b"0": 0, live_key.replace(b"/item/", b"/claim/"): 0}
    for key, revision in revisions.items():
        refusal = api.post("put", key=key, value=b"corrected", revision=revision)
        assert refusal["status"] == 400
        assert "open it under Queues" in refusal["error"]
    assert list(client.scan("edited/")) == before
    # Other keys below the queue's name are the user's own.
    assert api.post("put", key=b"edited/item/1", value=b"mine", revision=0)["status"] == 200
    client.delete("edited/", prefix=True)


def test_a_queue_that_may_not_be_read_is_not_said_to_be_empty(cluster: Cluster, client: Client) -> None:
    """The user may read the live items of the queue `half`, but not its dead letters."""
    add_user(cluster, "guest", "half/.queue/all/")
    Queue(client, "half").put("a")
    with dashboard(cluster, "guest") as url:
        guest = Api(url)
        assert guest.get("queues")["readable"] == [b"half/.queue/all/".hex()]
        assert guest.get("queue", **named(b"half"), state="dead")["denied"]
        assert guest.get("queue-item", **named(b"other"), item=b"0/1")["denied"]
        page = guest.get("queue", **named(b"half"))
        assert len(page["items"]) == 1
        assert page["queue"]["counts"] is None


@pytest.mark.parametrize(
    ("method", "path", "fields", "start"),
    [
        ("GET", "queue", {"kind": "stack"}, "kind: must be one of queue, priority-queue"),
        ("GET", "queue", {"state": "lost"}, "state: must be one of waiting, claimed, delayed, dead"),
        ("GET", "queue", {"cursor": "x"}, "cursor: must be bytes in hex"),
        ("GET", "queue", {"queue": b"a/"}, "queue: no queue can have this name"),
        ("POST", "remove-item", {}, "item: is missing"),
        ("POST", "retry-item", {"item": b"0/1", "value": None}, "value: must be bytes in base64"),
        ("POST", "remove-dead", {"revision": 0}, "revision: must be the revision of the queue's counts"),
    ],
)
def test_a_bad_request_names_its_field(api: Api, method: str, path: str, fields: dict[str, Any], start: str) -> None:
    response = api.call(method, path, **named(b"any") | fields)
    assert response["status"] == 400
    assert response["error"].startswith(start)
