"""A hook calls `sys.exit` while the client takes back the calls of a broken stream.

`with_sessions` starts fake raftkv nodes, and returns a table whose `executed` lists the keys that were really put.
"""

import asyncio
import contextlib
import sys

import pytest

from raftkv import AsyncClient, Retry
from tests.unit.client.fake_cluster import FakeCluster
from tests.unit.client.session_nodes import puts_only, with_sessions


@pytest.mark.parametrize("attempts_max", [None, 1])
@pytest.mark.parametrize("last_key", [None, b"goodbye"])
def test_a_hook_that_exits_is_not_called_again_during_the_cleanup(last_key, attempts_max):
    """The stream breaks before it executes two puts, and the hook ends the event loop at the first failed attempt.

    The program then cleans up, with or without a last put. No put may be executed twice, and the hook is not called
    again. With one attempt allowed, at least the put that has failed is not repeated.
    """
    failed_attempts = []

    def leave(event):
        failed_attempts.append(event)
        sys.exit(3)

    with contextlib.closing(asyncio.new_event_loop()) as loop:
        run = loop.run_until_complete
        cluster = FakeCluster()
        table = run(with_sessions(cluster))
        node = cluster.nodes[0]
        retry = Retry(attempts_max=attempts_max)
        client = AsyncClient(node.endpoint, timeout=60, retry=retry, event_hooks={"attempt_failed": leave})
        run(client.put("first", ""))
        node.rule = puts_only("break-before", 1)
        puts = asyncio.gather(*(loop.create_task(client.put(key, "")) for key in "ab"), return_exceptions=True)
        try:
            with pytest.raises(SystemExit):
                run(puts)
            if last_key:
                run(client.put(last_key, ""))
                assert last_key in table.executed
            run(client.close())
            run(puts)
        finally:
            for each in cluster.nodes:
                run(each.stop())
            run(loop.shutdown_asyncgens())
    assert len(failed_attempts) == 1
    assert len(table.executed) == len(set(table.executed))
    if attempts_max:
        assert not {b"a", b"b"} <= set(table.executed)
