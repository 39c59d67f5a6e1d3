"""What torchrun's backend does without PyTorch: its entry point, and the rules of the rendezvous.

A *round* is a group of agents whose workers run together. Each agent stores its state and the ID of its last round. A
round is confirmed once all its members are running in it, and broken once a member has left it or is gone. The next
round forms from the waiting agents when the round is broken and no agent is running.
"""

import json
import subprocess
import sys

import pytest

from raftkv import KeyValue
from raftkv.integrations.torch.rounds import View

ROUND = {"id": "r1", "agents": ["a", "b"], "nodes_max": 3, "master_addr": "127.0.0.1", "master_port": 1}


def view(agents, round=ROUND):
    """Return a `View` of these keys. `agents` has "name:state:last round" for each agent, the oldest first."""
    values = {"round": round} if round else {}
    for name, state, last in (each.split(":") for each in agents.split()):
        values[f"agents/{name}"] = {"state": state, "round": last}
    items = [KeyValue(key.encode(), json.dumps(values[key]).encode(), n, n, 1) for n, key in enumerate(values, 1)]
    return View(sorted(items, key=lambda item: item.key), len(items))


@pytest.mark.parametrize(
    ("agents", "confirmed", "restart", "members"),
    [
        # The round is intact. First its members have yet to confirm it, and then they have.
        ("a:running:r1 b:waiting:r0", False, 0, ""),
        ("a:waiting: b:waiting:", False, 0, ""),
        ("a:running:r1 b:running:r1", True, 0, ""),
        # Only one of the two newcomers would fit.
        ("a:running:r1 b:running:r1 c:waiting: d:waiting:", True, 1, ""),
        # A member has left or is gone, but the other one is still running.
        ("a:running:r1 b:waiting:r1", False, 1, ""),
        ("b:running:r1 c:waiting:", False, 1, ""),
        # Nobody is running, so the oldest waiting agents, at most three, form the next round.
        ("b:waiting:r1 c:closed:r0", False, 1, "b"),
        ("b:waiting:r1 a:waiting:r1 d:waiting: c:waiting:", False, 2, "abd"),
    ],
)
def test_rules(agents, confirmed, restart, members):
    """The current round is "r1", with the members a and b and room for a third.

    `restart` is the number of newcomers that fit into an intact round. For a broken round, it is the number of all
    newcomers, but at least 1. `members` has the agents that would form the next round now.
    """
    seen = view(agents)
    assert seen.is_confirmed(seen.round) == confirmed
    assert seen.reasons_to_restart(seen.round) == restart
    assert seen.next_members(3) == list(members)


def test_a_spare_does_not_disturb_a_full_round():
    seen = view("a:running:r1 b:running:r1 c:waiting:", ROUND | {"nodes_max": 2})
    assert seen.reasons_to_restart(seen.round) == 0


def test_a_round_that_expired_with_rank_0_is_broken():
    """The round's key has expired with the lease of its first member, while b still runs in that round."""
    assert view("b:running:r1", None).reasons_to_restart(view("").round) == 1


def test_the_entry_point_is_light_and_the_store_names_the_extra():
    """Without PyTorch, the entry point loads and imports no client. Only the last line fails, with advice."""
    code = """
import sys
sys.modules["torch"] = None
import raftkv.integrations.torch as adapter
assert adapter.get_handler_creator() == adapter.get_handler_creator()  # PyTorch refuses a second, different one
assert "raftkv.client" not in sys.modules
from raftkv.integrations.torch import Store
"""
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=60)
    assert "ImportError: raftkv.integrations.torch needs PyTorch (No module named" in done.stderr
    assert "`pip install '.[torch]'` in the checkout" in done.stderr
