"""What torchrun's backend does without PyTorch: its entry point, and the rules of the rendezvous."""

import json
import subprocess
import sys

import pytest

from raftkv import KeyValue
from raftkv.integrations.torch.rounds import View

ROUND = {"id": "r1", "agents": ["a", "b"], "nodes_max": 3, "master_addr": "127.0.0.1", "master_port": 1}


def view(agents, round=ROUND):
    """`agents` is like "a:running:r1 c:waiting:", the oldest first."""
    values = {"round": round} if round else {}
    for name, state, last in (each.split(":") for each in agents.split()):
        values[f"agents/{name}"] = {"state": state, "round": last}
    items = [KeyValue(key.encode(), json.dumps(values[key]).encode(), n, n, 1) for n, key in enumerate(values, 1)]
    return View(sorted(items, key=lambda item: item.key), len(items))


@pytest.mark.parametrize(
    ("agents", "confirmed", "restart", "members"),
    [
        ("a:running:r1 b:waiting:r0", False, 0, ""),
        ("a:waiting: b:waiting:", False, 0, ""),
        ("a:running:r1 b:running:r1", True, 0, ""),
        ("a:running:r1 b:running:r1 c:waiting: d:waiting:", True, 1, ""),
        ("a:running:r1 b:waiting:r1", False, 1, ""),
        ("b:running:r1 c:waiting:", False, 1, ""),
        ("b:waiting:r1 c:closed:r0", False, 1, "b"),
        ("b:waiting:r1 a:waiting:r1 d:waiting: c:waiting:", False, 2, "abd"),
    ],
)
def test_rules(agents, confirmed, restart, members):
    seen = view(agents)
    assert seen.is_confirmed(seen.round) == confirmed
    assert seen.reasons_to_restart(seen.round) == restart
    assert seen.next_members(3) == list(members)


def test_a_spare_does_not_disturb_a_full_round():
    seen = view("a:running:r1 b:running:r1 c:waiting:", ROUND | {"nodes_max": 2})
    assert seen.reasons_to_restart(seen.round) == 0


def test_a_round_that_expired_with_rank_0_is_broken():
    assert view("b:running:r1", None).reasons_to_restart(view("").round) == 1


def test_the_entry_point_is_light_and_the_store_names_the_extra():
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
