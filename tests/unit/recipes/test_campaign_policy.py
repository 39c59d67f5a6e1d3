"""The asyncio and the blocking `LeaderTask` pause between failed campaigns by one policy, `CampaignPolicy`.

The client is a mock, and the tests replace the call with which a task sleeps, in order to read its pauses.
"""

import asyncio
from unittest import mock

import pytest

from raftkv import AsyncClient, Client, Closed, LockLost, Unavailable
from raftkv.client.blocking.loop_thread import LoopThread
from raftkv.common.backoff import Backoff
from raftkv.recipes import LeaderTask, blocking
from raftkv.recipes.coordination import leader_task


def client_in_an_outage():
    """Return a mock client whose first three campaigns fail, and whose fourth finds the client closed."""
    client, errors = mock.MagicMock(AsyncClient), [Unavailable("down")] * 3 + [Closed("closed")]
    client.election = mock.MagicMock()
    # A candidate asks the client's connections about outages.
    client._context = mock.MagicMock()
    campaign = client.election().campaign()
    campaign.__aenter__.side_effect = errors
    return client


@pytest.fixture
def backoff_without_jitter(monkeypatch):
    """Replace the random pauses with pauses that start at 1 s and double up to 3 s: 1, 2, 3, 3 and so on."""
    monkeypatch.setattr(leader_task, "BACKOFF", Backoff(1.0, 3.0))


@pytest.mark.usefixtures("backoff_without_jitter")
async def test_the_asyncio_task_backs_off():
    task = LeaderTask(client_in_an_outage(), "job", asyncio.sleep, record=False)
    with mock.patch("asyncio.sleep") as sleep, pytest.raises(Closed):
        await task.run()
    assert [call.args[0] for call in sleep.call_args_list] == [1, 2, 3]


@pytest.mark.usefixtures("backoff_without_jitter")
@pytest.mark.parametrize(
    ("options", "pauses"), [({"pause_s": None}, [1, 2, 3]), ({}, [0.5] * 3), ({"pause_s": 0}, [0] * 3)]
)
def test_the_blocking_task_backs_off_unless_it_has_a_fixed_pause(options, pauses):
    """The blocking task has a fixed pause of 0.5 s by default, and backs off only with `pause_s=None`."""
    client = mock.Mock(Client, async_client=client_in_an_outage(), loop_thread=LoopThread())
    task = blocking.LeaderTask(client, "job", print, record=False, **options)
    with mock.patch("raftkv.recipes.support.worker.asyncio", sleep=mock.AsyncMock()) as patched, pytest.raises(Closed):
        task.run()
    assert [call.args[0] for call in patched.sleep.call_args_list] == pauses


@pytest.mark.usefixtures("backoff_without_jitter")
@pytest.mark.parametrize("is_outage", [False, True])
@pytest.mark.parametrize(("led_s", "pause_s"), [(9, 3), (11, 1)])
def test_only_a_long_leadership_resets_the_backoff(led_s, pause_s, is_outage):
    """A leadership of more than 10 s resets the pause to 1 s, whether it ends with an outage or with a lost lock."""
    clock = mock.Mock(return_value=0)
    policy = leader_task.CampaignPolicy("job", clock)
    assert [policy.worker.next_pause_s() for _ in range(2)] == [1, 2]
    policy.elected()
    clock.return_value = led_s
    if is_outage:
        assert policy.worker.survives(Unavailable("down"))
    else:
        policy.lost(LockLost("lost"), is_ending=False)
    policy.end_campaign()
    assert policy.worker.next_pause_s() == pause_s
