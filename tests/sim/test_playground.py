"""The lessons of `raftkv sim` show what their narration says, with any seed, and the checks of Paxos find its bugs.

`play(lesson, seed, actions)` simulates a scripted lesson. An action is a user's click: (time in ms, action, nodes).
The result is a recording with these keys:

    steps       the lines of narration, each with its time ("at"), its text, and the node that it concerns
    states      (time, state) for each change of a node; a state's "log" lists the terms of the node's entries
    violation   the invariant that has failed, or ""

Figures 7 and 8 are those of the Raft paper. The Paxos lessons have two proposers: p1 wants tea, and p2 wants coffee.
"""

from __future__ import annotations

from random import Random
from typing import Any

import pytest

from raftkv.sim.playground import paxos
from raftkv.sim.playground.play import play
from raftkv.sim.playground.stage import ACTIONS

SEEDS = range(5)


def nodes_at(run: dict[str, Any], comment: str) -> list[dict[str, Any]]:
    """Return the states of all nodes, in order, at the line of narration that begins with `comment`."""
    assert not run["violation"]
    (at,) = [step["at"] for step in run["steps"] if step["text"].startswith(comment)]
    return list({state["name"]: state for when, state in run["states"] if when <= at}.values())


def logs_at(run: dict[str, Any], comment: str) -> str:
    """Return all logs at that line, as the terms of their entries: "12 1" is a log with terms 1, 2 and one with 1."""
    return " ".join("".join(map(str, node["log"])) for node in nodes_at(run, comment))


@pytest.mark.parametrize("seed", SEEDS)
def test_figure_7(seed: int) -> None:
    """n1 is elected for term 8, although n4 and n5 have later entries and refuse it. All seven logs become n1's."""
    run = play("figure-7", seed)
    assert {step["node"] for step in run["steps"] if "refuses n1" in step["text"]} == {"n4", "n5"}
    assert logs_at(run, "Every log").split() == ["11144556668"] * 7


@pytest.mark.parametrize("seed", SEEDS)
def test_figure_8(seed: int) -> None:
    """An entry of an earlier term on a majority can be overwritten, unless an entry of the leader's term follows it."""
    run = play("figure-8", seed)
    # The entry of term 2 reaches n2, and n5 then writes an entry of term 3 at the same index.
    assert logs_at(run, "(a)") == "12 12 1 1 1"
    assert logs_at(run, "(b)") == "12 12 1 1 13"
    # n1 leads term 4, and brings the entry of term 2 to a majority, but does not commit it.
    assert logs_at(run, "(c)") == "124 12 12 1 13"
    assert nodes_at(run, "(c)")[0]["commit"] == 1
    # While n1 is down, n5 leads term 5 and overwrites that entry.
    assert logs_at(run, "(d)") == "124 135 135 135 135"
    # In the variant (e), the entry of term 4 reaches the majority too, so n5 cannot be elected.
    run = play("figure-8e", seed)
    assert logs_at(run, "(d)") == logs_at(run, "n5 cannot win") == "124 124 124 1 13"
    assert nodes_at(run, "n5 cannot win")[4]["role"] != "leader"


@pytest.mark.parametrize("seed", SEEDS)
def test_a_split_vote(seed: int) -> None:
    """With n5 down, n1 and n2 get two votes each in term 1. Random timeouts then elect a leader in a later term."""
    run = play("split-vote", seed)
    roles = [node["role"] for node in nodes_at(run, "Each candidate gets two votes")]
    assert roles[:4] == ["candidate", "candidate", "follower", "follower"]
    (leader,) = [node for node in nodes_at(run, "One node was quicker") if node["role"] == "leader"]
    assert leader["term"] > 1


@pytest.mark.parametrize("seed", SEEDS)
def test_paxos_keeps_a_value_of_which_no_node_knows_that_it_is_chosen(seed: int) -> None:
    """p1 dies just after a majority has accepted tea. p2, the second node, then proposes and learns tea too."""
    assert nodes_at(play("paxos", seed), "Tea it is")[1]["caption"] == "learned tea"


@pytest.mark.slow
@pytest.mark.parametrize("lesson", ["raft", "figure-8"])
def test_an_action_changes_only_what_comes_after_it(lesson: str) -> None:
    """The browser replays a run from the start after each click, so the part before the click must not change."""
    plain = play(lesson, 3)
    changed = play(lesson, 3, [(400.0, "kill", "n2")])
    assert plain == play(lesson, 3) != play(lesson, 4)
    before = [state for state in plain["states"] if state[0] <= 400]
    assert changed["states"][: len(before)] == before
    assert nodes_at(changed, "n2 is killed")[1]["process"] == "down"


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_whatever_is_clicked_breaks_no_rule_of_raft(seed: int) -> None:
    """After 25 random actions, all faults end at 1,500 ms. No invariant fails, and the cluster commits again."""
    random = Random(seed)
    lesson = ("raft", "raft-chance", "figure-7", "figure-8", "split-vote")[seed % 5]
    actions = [(random.uniform(0, 1500), random.choice(ACTIONS), f"n{random.randint(1, 5)}") for _ in range(25)]
    everyone = "n1,n2,n3,n4,n5"
    run = play(lesson, seed, [*actions, (1500, "heal", ""), (1500, "restart", everyone), (1500, "resume", everyone)])
    assert not run["violation"]
    assert any("is committed" in step["text"] for step in run["steps"] if step["at"] > 1500)


def test_paxos_agrees_under_random_faults() -> None:
    """Both proposers learn the same value in every run, and each value wins in some run."""
    chosen = set()
    for seed in range(100):
        run = play("paxos-chance", seed)
        assert not run["violation"], seed
        last = {state["name"]: state["caption"] for _, state in run["states"]}
        assert last["p1"] == last["p2"], seed
        chosen.add(last["p1"])
    assert chosen == {"learned tea", "learned coffee"}


def _break_promises(acceptor: paxos.Acceptor, request: paxos.Request, answer: Any = paxos.Acceptor.answer) -> Any:
    """Answer like an acceptor that has promised nothing, and so accept outdated proposals."""
    promised, acceptor.promised = acceptor.promised, 0
    reply = answer(acceptor, request)
    acceptor.promised = max(promised, acceptor.promised)
    return reply


@pytest.mark.parametrize(
    ("target", "bug"),
    [("Proposer.choose_value", lambda proposer, _: proposer.preferred_value), ("Acceptor.answer", _break_promises)],
)
def test_the_checks_find_a_bug_in_paxos(target: str, bug: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """Some seed reports R4, the loss of a chosen value, if a proposer or an acceptor has a bug.

    The first bug makes a proposer insist on its own value, and the second makes an acceptor break its promises.
    """
    monkeypatch.setattr(f"{paxos.__name__}.{target}", bug)
    assert any(play("paxos-chance", seed)["violation"].startswith("R4") for seed in range(100))


@pytest.mark.parametrize(
    ("lesson", "actions", "field"),
    [
        ("zab", [], "lesson"),
        ("raft", [(1, "melt", "n1")], "action"),
        ("raft", [(1, "kill", "n9")], "target"),
        ("raft", [(float("nan"), "kill", "n1")], "time"),
        ("raft", [(1, "kill", "n1")] * 501, "actions"),
    ],
)
def test_bad_input_is_named(lesson: str, actions: Any, field: str) -> None:
    """The error begins with the name of the invalid field. There is no node n9, and at most 500 actions are allowed."""
    with pytest.raises(ValueError, match=f"^{field}: "):
        play(lesson, 1, actions)
