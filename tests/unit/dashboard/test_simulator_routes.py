"""The simulator's page sends the user's actions as JSON."""

import pytest
from starlette.applications import Starlette
from starlette.testclient import TestClient

from raftkv.dashboard.routes import simulator_routes


def run(actions):
    """Request a run with these actions. The simulator is a fake that returns its arguments."""
    with TestClient(Starlette(routes=simulator_routes(lambda *arguments: arguments))) as client:
        return client.get("/api/run", params={"lesson": "raft", "seed": "7", "length": "2", "actions": actions})


def test_actions_reach_the_simulator():
    assert run('[[1, "kill", "n1"], [1.5, "heal", ""]]').json() == [
        "raft",
        7,
        [[1, "kill", "n1"], [1.5, "heal", ""]],
        2,
    ]


@pytest.mark.parametrize(
    "actions", ["[", "7", '[[1, "kill"]]', '[[NaN, "kill", "n1"]]', "[" * 5000], ids=lambda a: a[:9]
)
def test_malformed_actions_are_refused(actions):
    answer = run(actions)
    assert answer.status_code == 400
    assert answer.text[:9] == "actions: "
