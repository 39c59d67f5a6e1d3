"""The worker of docs/build/queues.md runs as it is printed, together with the other programs of that page.

`WORKER` takes mails as JSON from the queue "mails", and its function `send` prints "sending SUBJECT to ADDRESS". It
logs an error for an item that fails, and for an outage. After three deliveries, an item becomes a dead letter.
`PRODUCER` puts one mail. `PUT_BACK` prints the dead letters and returns them to the queue.
"""

import os
import select
import subprocess
import sys

import pytest

import raftkv
from raftkv.recipes.blocking import Queue
from tests.support import ROOT
from tests.support.pages import BLOCK
from tests.support.waiting import TIMEOUT_S, until

pytestmark = [pytest.mark.full, pytest.mark.integration, pytest.mark.timeout(300)]

PAGE = (ROOT / "docs/build/queues.md").read_text()
WORKER, PRODUCER, PUT_BACK, _ = (text for _, language, text in BLOCK.findall(PAGE) if language == "python")
SENT = b"sending Welcome to ada@example.org\n"


@pytest.fixture
def three_nodes(raftkv_fresh_cluster, tmp_path, monkeypatch):
    """A new cluster of real nodes, which the page's programs find through RAFTKV_ENDPOINTS."""
    monkeypatch.setenv("RAFTKV_ENDPOINTS", ",".join(raftkv_fresh_cluster.endpoints))
    # An unbuffered `print` drops the rest of its text if a signal interrupts it.
    monkeypatch.delenv("PYTHONUNBUFFERED", raising=False)
    monkeypatch.chdir(tmp_path)
    return raftkv_fresh_cluster


@pytest.fixture
def queue(three_nodes):
    with raftkv.Client(three_nodes.endpoints, timeout=TIMEOUT_S) as client:
        yield Queue(client, "mails")


@pytest.fixture
def log(tmp_path):
    return tmp_path / "worker.log"


@pytest.fixture
def worker(three_nodes, log, tmp_path):
    """The page's worker as a process. Its stdout is a pipe, and its stderr goes to `log`."""
    (tmp_path / "worker.py").write_text(WORKER)
    command = [sys.executable, "-W", "error", "worker.py"]
    with log.open("w") as errors, subprocess.Popen(command, stdout=subprocess.PIPE, stderr=errors) as process:
        yield process
        process.kill()


def python(*arguments):
    environment = {**os.environ, "PYTHONWARNINGS": "error"}
    return subprocess.check_output([sys.executable, *arguments], env=environment, text=True, timeout=TIMEOUT_S)


def occupy(worker, queue):
    """Keep the worker inside `send` until its output is read, with a mail that is too long for the pipe.

    Return the line that the worker is printing.
    """
    subject = "x" * 1_100_000
    queue.put(raftkv.Json().dumps({"to": "ada", "subject": subject}))
    assert select.select([worker.stdout], [], [], TIMEOUT_S)[0]
    return f"sending {subject} to ada\n".encode()


def test_worker_passes_over_a_bad_item_which_becomes_a_dead_letter_and_can_be_put_back(worker, queue, log):
    queue.put("no JSON")
    python("-c", PRODUCER)
    assert worker.stdout.readline() == SENT
    until(lambda: queue.dead_letters.size() == 1 and queue.size() == 0)

    # The worker is idle when it gets this SIGTERM.
    worker.terminate()
    assert worker.wait(TIMEOUT_S) == 0
    assert log.read_text().count("has failed") == 3
    assert "becomes a dead letter after delivery 3" in log.read_text()

    printed = python("-c", PUT_BACK)
    assert printed.startswith("no JSON Failure(error='ValueError: the value does not fit Json(Mail)")
    assert printed.endswith("retried: 1\n")
    assert queue.dead_letters.size() == 0
    with queue.take(timeout=TIMEOUT_S) as job:
        assert job.item.text == "no JSON"
        assert job.deliveries == 1


def test_worker_outlasts_an_outage_and_repeats_the_item_that_it_could_not_remove(worker, queue, three_nodes, log):
    line = occupy(worker, queue)
    three_nodes.kill("all")
    assert worker.stdout.readline() == line
    until(lambda: "because it cannot reach the cluster" in log.read_text(), timeout_s=2 * TIMEOUT_S)

    three_nodes.restart("all")
    assert worker.stdout.readline() == line
    until(lambda: queue.size() == 0)
    assert worker.poll() is None


def test_worker_finishes_only_its_current_item_after_sigterm(worker, queue):
    line = occupy(worker, queue)
    queue.put("next")
    worker.terminate()
    assert worker.communicate(timeout=TIMEOUT_S)[0] == line
    assert worker.returncode == 0
    assert queue.size() == 1
    with queue.take(timeout=0) as job:
        assert job.item.text == "next"
        assert job.deliveries == 1
