"""Workers of the last release and of today share `once` records and sagas, as they do during a rolling deployment.

`Release.run` runs Python with one version's code, and returns what it prints.
"""

from __future__ import annotations

import pytest

from raftkv.local import LocalCluster
from tests.support.released import LAST, TODAY, unpack_once

pytestmark = [pytest.mark.integration, pytest.mark.slow]

# The worker runs the order with its own name, in which the step `charge` fails. It then retries the orders that are
# named in `others`, which another worker has paid for and left stuck.
WORKER = """
import sys

import raftkv
from raftkv.recipes.blocking import NeedsPerson, Saga, Step, once

endpoint, worker, *others = sys.argv[1:]


def charge(step):
    if step.data == worker:
        raise NeedsPerson("ask the bank") if worker == "old" else TimeoutError()


with raftkv.Client(endpoint, timeout=60) as client:

    @once(client, key="id", name="pay")
    def pay(id, order, currency="EUR"):
        order["is_paid"] = True
        return worker

    orders = Saga(client, "orders", [Step(charge, attempts=1)])
    print(pay(worker, {"cents": 900}), orders.run(worker, worker).status)
    for id in others:
        orders.resolve(id, "retry")
        print(pay(id, {"cents": 900}), orders.run(id).status)
"""


def test_each_version_continues_the_work_of_the_other(tmp_path_factory: pytest.TempPathFactory) -> None:
    release = unpack_once(LAST, tmp_path_factory)
    with LocalCluster(1, base_port=None) as cluster:
        [endpoint] = cluster.endpoints
        assert release.run("-c", WORKER, endpoint, "old") == "old stuck\n"
        assert TODAY.run("-c", WORKER, endpoint, "new", "old") == "new stuck\nold completed\n"
        assert release.run("-c", WORKER, endpoint, "old", "new") == "old completed\nnew completed\n"
