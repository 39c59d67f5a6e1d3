"""The rows of shared recipes in the benchmark `peers` notice wrong results, and compute a fair rate."""

import contextlib
import threading

import pytest

from bench.kit.options import parse
from bench.kit.peer_recipes import WORKLOADS, QueueCalls, Recipes, Turns, contend, make_step, new_item, per_second
from bench.kit.report import Report


def test_a_lost_addition_is_wrong() -> None:
    assert WORKLOADS["counter"].count_wrong([2, 1, 3]) == 0
    # Two callers have both added to the value 1.
    assert WORKLOADS["counter"].count_wrong([1, 2, 2, 3]) == 1
    # An addition was applied twice.
    assert WORKLOADS["counter"].count_wrong([1, 3]) == 1


@pytest.mark.parametrize(("take", "wrong"), [(lambda items: items.pop(0), 0), (lambda items: items[0], 2)])
def test_an_item_that_is_finished_again_is_wrong(take, wrong: int) -> None:
    items = [new_item()]
    step = make_step(Recipes(queue=lambda _: QueueCalls(items.append, lambda: take(items))), "queue", "/name", 0)
    assert WORKLOADS["queue"].count_wrong([step(), step(), step()]) == wrong


def test_a_second_holder_of_a_lock_is_wrong() -> None:
    assert WORKLOADS["mutex"].count_wrong([(1, 2), (0, 1), (3, 3)]) == 0
    assert WORKLOADS["mutex"].count_wrong([(0, 2), (1, 3)]) == 1


def test_a_fifth_holder_of_the_semaphore_is_wrong() -> None:
    assert WORKLOADS["semaphore"].count_wrong([(0, 9)] * 3 + [(1, 2), (3, 4)]) == 0
    assert WORKLOADS["semaphore"].count_wrong([(0, 9)] * 4 + [(1, 2), (3, 4)]) == 2


def test_the_traces_of_threads_under_a_real_lock_pass_the_check() -> None:
    lock = threading.Lock()
    steps = [make_step(Recipes(mutex=lambda _: lambda: lock), "mutex", "/name", 0.001) for _ in range(3)]
    spans = [span for turns in contend(steps, 0) for span in turns.traces]
    assert len(spans) == 3
    assert WORKLOADS["mutex"].count_wrong(spans) == 0


def test_a_trace_spans_the_time_for_which_the_lock_is_held() -> None:
    began, ended = make_step(Recipes(mutex=lambda _: contextlib.nullcontext), "mutex", "/name", 0.01)()
    assert ended - began >= 0.01


def test_a_caller_that_sleeps_after_the_round_does_not_lower_the_rate() -> None:
    busy = Turns(began=10, ends=[10.5, 11, 11.5, 12], traces=[])
    sleeper = Turns(began=10, ends=[10.2, 60], traces=[])
    assert per_second([busy, sleeper]) == 5 / 2


@pytest.mark.parametrize(("wrong", "exit_code"), [(0, 0), (2, 1)])
def test_a_wrong_result_fails_the_benchmark(wrong: int, exit_code: int) -> None:
    report = Report("peers", parse("peers", "", [], []))
    report.add("counter-threads", {"raftkv": {"median": 100.0, "wrong": wrong}})
    assert report.finish() == exit_code
