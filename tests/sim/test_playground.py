"""The lessons of `raftkv sim` show what their comments say, with any seed; and Paxos's checks find its bugs."""

from __future__ import annotations

from random import Random
from typing import Any

import pytest

from raftkv.sim.playground import paxos
from raftkv.sim.playground.play import play
from raftkv.sim.playground.stage import ACTIONS

SEEDS = range(5)


def nodes_at(run: dict[str, Any], comment: str) -> list[dict[str, Any]]:
    assert not run["violation"]
    (at,) = [step["at"] for step in run["steps"] if step["text"].startswith(comment)]
    return list({state["name"]: state for when, state in run["states"] if when <= at}.values())


def logs_at(run: dict[str, Any], comment: str) -> str:
    return " ".join("".join(map(str, node["log"])) for node in nodes_at(run, comment))


@pytest.mark.parametrize("seed", SEEDS)
def test_figure_7(seed: int) -> None:
    run = play("figure-7", seed)
    assert {step["node"] for step in run["steps"] if "refuses n1" in step["text"]} == {"n4", "n5"}
    assert logs_at(run, "Every log").split() == ["11144556668"] * 7


@pytest.mark.parametrize("seed", SEEDS)
def test_figure_8(seed: int) -> None:
    run = play("figure-8", seed)
    assert logs_at(run, "(a)") == "12 12 1 1 1"
    assert logs_at(run, "(b)") == "12 12 1 1 13"
    assert logs_at(run, "(c)") == "124 12 12 1 13"
    assert nodes_at(run, "(c)")[0]["commit"] == 1
    assert logs_at(run, "(d)") == "124 135 135 135 135"
    run = play("figure-8e", seed)
    assert logs_at(run, "(d)") == logs_at(run, "n5 cannot win") == "124 124 124 1 13"
    assert nodes_at(run, "n5 cannot win")[4]["role"] != "leader"


@pytest.mark.parametrize("seed", SEEDS)
def test_a_split_vote(seed: int) -> None:
    run = play("split-vote", seed)
    assert [node["role"] for node in nodes_at(run, "Each candidate gets two votes")[:4]] == ["candidate"] * 2 + [
        "follower"
    ] * 2
    (leader,) = [node for node in nodes_at(run, "One ") if node["role"] == "leader"]
    assert leader["term"] > 1


@pytest.mark.parametrize("seed", SEEDS)
def test_paxos_keeps_a_value_of_which_no_node_knows_that_it_is_chosen(seed: int) -> None:
    assert nodes_at(play("paxos", seed), "Tea it is")[1]["caption"] == "learned tea"


@pytest.mark.slow
@pytest.mark.parametrize("lesson", ["raft", "figure-8"])
def test_an_action_changes_only_what_comes_after_it(lesson: str) -> None:
    plain, changed = play(lesson, 3), play(lesson, 3, [(400.0, "kill", "n2")])
    assert plain == play(lesson, 3) != play(lesson, 4)
    before = [state for state in plain["states"] if state[0] <= 400]
    assert changed["states"][: len(before)] == before
    assert nodes_at(changed, "n2 is killed")[1]["process"] == "down"


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_whatever_is_clicked_breaks_no_rule_of_raft(seed: int) -> None:
    random = Random(seed)
    lesson = ("raft", "raft-chance", "figure-7", "figure-8", "split-vote")[seed % 5]
    actions = [(random.uniform(0, 1500), random.choice(ACTIONS), f"n{random.randint(1, 5)}") for _ in range(25)]
    everyone = "n1,n2,n3,n4,n5"
    run = play(lesson, seed, [*actions, (1500, "heal", ""), (1500, "restart", everyone), (1500, "resume", everyone)])
    assert not run["violation"]
    assert any("is committed" in step["text"] for step in run["steps"] if step["at"] > 1500)


def test_paxos_agrees_under_random_faults() -> None:
    chosen = set()
    for seed in range(100):
        run = play("paxos-chance", seed)
        assert not run["violation"], seed
        last = {state["name"]: state["caption"] for _, state in run["states"]}
        assert last["p1"] == last["p2"], seed
        chosen.add(last["p1"])
    assert chosen == {"learned tea", "learned coffee"}


def _break_promises(acceptor: paxos.Acceptor, request: paxos.Request, answer: Any = paxos.Acceptor.answer) -> Any:
    promised, acceptor.promised = acceptor.promised, 0
    reply = answer(acceptor, request)
    acceptor.promised = max(promised, acceptor.promised)
    return reply


@pytest.mark.parametrize(
    ("target", "bug"),
    [("Proposer.choose_value", lambda proposer, _: proposer.preferred_value), ("Acceptor.answer", _break_promises)],
)
def test_the_checks_find_a_bug_in_paxos(target: str, bug: Any, monkeypatch: pytest.MonkeyPatch) -> None:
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
    with pytest.raises(ValueError, match=f"^{field}: "):
        play(lesson, 1, actions)
