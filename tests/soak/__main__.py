"""Searches for faults with fresh seeds, and prints the command that replays each."""

from __future__ import annotations

import math
import os
import secrets
import signal
import sys

import click

from tests.soak.parts import PARTS
from tests.soak.workers import Job, Totals, Workers

SEEDS_PER_JOB = 10_000_000


def plan(names: list[str], seed: int, minutes: float, workers: int, cases: int | None) -> list[Job]:
    """Divide the workers' time among the parts. A part with more time than one worker has becomes several jobs."""
    seconds = minutes * 60
    shares = sum(PARTS[name].share for name in names)
    jobs = []
    for name in names:
        part = PARTS[name]
        allowed = seconds * workers * part.share / shares if part.share else seconds
        count = cases or part.cases
        pieces = 1 if count or part.open_ended else math.ceil(allowed / seconds)
        jobs += [Job(name, seed + n * SEEDS_PER_JOB, min(allowed / pieces, seconds), count) for n in range(pieces)]
    return jobs


def summarize(totals: dict[str, Totals]) -> None:
    print()
    for name, part in totals.items():
        counts = ", ".join(f"{count:,} {what}" for what, count in sorted(part.counts.items()))
        print(f"{name}: {part.cases:,} cases, {len(part.replays)} failed, {part.cpu_s / 60:.1f} min of CPU; {counts}")
    if gaps := [replay for part in totals.values() for replay in part.gaps]:
        print("\n    ".join(["\nGaps in the tests. Replay with:", *gaps]))
    replays = [replay for part in totals.values() for replay in part.replays]
    print("\n    ".join(["\nFAILED. Replay with:", *replays]) if replays else "\nNo failure.")


@click.command(help=__doc__, context_settings={"show_default": True})
@click.option("--minutes", type=click.FloatRange(0, min_open=True), default=10, help="Roughly how long to run.")
@click.option("--only", type=click.Choice(list(PARTS)), multiple=True, help="Run only this part; can be repeated.")
@click.option("--seed", type=click.IntRange(0), help="The first seed, instead of a random one.")
@click.option("--cases", type=click.IntRange(1), help="Play this many seeds of each part, however long they take.")
@click.option("--workers", type=click.IntRange(1), default=os.cpu_count() or 1, help="Parts to run at a time.")
def main(minutes: float, only: tuple[str, ...], seed: int | None, cases: int | None, workers: int) -> None:
    names = [name for name in PARTS if name in only or not only]
    seed = secrets.randbelow(2**30) if seed is None else seed
    running = Workers(plan(names, seed, minutes, workers, cases), workers)
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)
    code = 0
    try:
        running.run()
    except KeyboardInterrupt:
        code = 130
    summarize(running.totals)
    sys.exit(1 if any(part.replays for part in running.totals.values()) else code)


if __name__ == "__main__":
    main(prog_name="scripts/soak")
