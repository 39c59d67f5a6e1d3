"""Workers of the last release and of today share a queue, as they do during a rolling deployment.

`Release.run` runs Python with one version's code, and returns what it prints.
"""

from __future__ import annotations

import pytest

import raftkv
from raftkv.local import LocalCluster
from raftkv.recipes.blocking import ItemRefused, Queue, QueueEmpty
from tests.support.released import LAST, unpack_once
from tests.support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.slow]

# The old worker finishes a live item and a dead letter, gives up another item, and leaves a claim and a delay behind.
OLD_WORKER = """
import contextlib, os, sys

import raftkv
from raftkv.recipes.blocking import Queue

client = raftkv.Client(sys.argv[1], timeout=60)
queue = Queue(client, "mails", max_deliveries=1)
for source in (Queue(client, "mails"), queue.dead_letters):
    with source.take(timeout=0) as job:
        print(job.item.text, job.deliveries, flush=True)
with contextlib.suppress(ValueError), queue.take(timeout=0):
    raise ValueError
queue.put("delayed", delay=600)
queue.take(ttl=600, timeout=0).acquire()
os._exit(0)
"""


def test_each_version_continues_the_work_of_the_other(tmp_path_factory: pytest.TempPathFactory) -> None:
    with LocalCluster(1, base_port=None) as cluster, raftkv.Client(cluster.endpoints, timeout=60) as client:
        queue = Queue(client, "mails")
        client.txn().then(*map(queue.put_op, ["refused", "failed", "given up", "claimed"])).commit()
        for error in (ItemRefused, ValueError):
            with pytest.raises(error), queue.take():
                raise error

        printed = unpack_once(LAST, tmp_path_factory).run("-c", OLD_WORKER, cluster.endpoints[0])

        assert printed == "failed 2\nrefused 1\n"
        assert [(each.item.text, each.state) for each in queue.items()] == [
            ("claimed", "claimed"),
            ("delayed", "delayed"),
        ]
        counts = queue.counts()
        assert (counts.waiting, counts.claimed, counts.delayed, counts.dead) == (0, 1, 1, 1)
        [letter] = queue.items("dead")
        assert (letter.item.text, letter.deliveries) == ("given up", None)

        # The old worker has left two records behind, which a look for an item deletes.
        with pytest.raises(QueueEmpty):
            queue.take(timeout=0).acquire()
        with queue.dead_letters.take():
            until(lambda: not any(b"/error/" in item.key for item in client.range("mails/", prefix=True)))
