"""Searches for faults with fresh seeds, and prints the command that replays each."""

from __future__ import annotations

import math
import os
import secrets
import signal
import sys
import time

import click

from tests.soak.parts import PARTS
from tests.soak.workers import Job, Note, Totals, Workers

SEEDS_PER_JOB = 10_000_000
EXIT_UNDECIDED = 3  # 2 is for wrong usage
REASON_LINES, REASON_COLUMNS = 12, 500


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


def _list(heading: str, notes: dict[str, list[Note]]) -> None:
    if any(notes.values()):
        print(f"\n{heading}")
    for name, of_part in notes.items():
        for reason, replay in of_part:
            lines = [line[:REASON_COLUMNS] for line in f"{name}: {reason}".splitlines() if line]
            if len(lines) > REASON_LINES:
                lines[REASON_LINES // 2 : -REASON_LINES // 2] = ["[more above]"]
            print("  " + "\n    ".join([*lines, replay]))


def summarize(totals: dict[str, Totals]) -> int:
    """Print the closing lines, and return the exit code."""
    print()
    for name, part in totals.items():
        counts = ", ".join(f"{count:,} {what}" for what, count in sorted(part.counts.items()))
        print(f"{name}: {part.cases:,} cases, {len(part.failures)} failed, {part.cpu_s / 60:.1f} min of CPU; {counts}")
    _list("Undecided:", {name: part.undecided for name, part in totals.items()})
    _list("Gaps in the tests:", {name: part.gaps for name, part in totals.items()})
    _list("FAILED:", {name: part.failures for name, part in totals.items()})
    if any(part.failures for part in totals.values()):
        return 1
    # A case that was stopped may have hung, so it must not count as passed.
    partial = [name for name, part in totals.items() if part.undecided or not part.cases]
    print(f"\nNo failure, but undecided: {', '.join(partial)}." if partial else "\nNo failure.")
    return EXIT_UNDECIDED if partial else 0


@click.command(help=__doc__, context_settings={"show_default": True})
@click.option("--minutes", type=click.FloatRange(0, min_open=True), default=10, help="Roughly how long to run.")
@click.option("--only", type=click.Choice(list(PARTS)), multiple=True, help="Run only this part; can be repeated.")
@click.option("--seed", type=click.IntRange(0), help="The first seed, instead of a random one.")
@click.option("--cases", type=click.IntRange(1), help="Play this many seeds of each part, however long they take.")
@click.option("--workers", type=click.IntRange(1), default=os.cpu_count() or 1, help="Parts to run at a time.")
def main(minutes: float, only: tuple[str, ...], seed: int | None, cases: int | None, workers: int) -> None:
    names = [name for name in PARTS if name in only or not only]
    seed = secrets.randbelow(2**30) if seed is None else seed
    running = Workers(plan(names, seed, minutes, workers, cases), workers, math.inf if cases else minutes * 60)
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)
    is_interrupted, began = False, time.monotonic()
    try:
        running.run()
    except KeyboardInterrupt:
        is_interrupted = True
    print(f"== ended after {(time.monotonic() - began) / 60:.1f} min, at a load of {os.getloadavg()[1]:.1f}")
    code = summarize(running.totals)
    sys.exit(130 if is_interrupted and code != 1 else code)


if __name__ == "__main__":
    main(prog_name="scripts/soak")
