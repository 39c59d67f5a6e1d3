"""Run the simulator on a range of seeds, or replay a single seed."""

from __future__ import annotations

import argparse
import sys
from collections import Counter
from functools import partial

from raftkv.sim.config import PRODUCTION, SMALL, SimConfig
from tests.simulator.operator.run import run_operator_seed
from tests.simulator.run import Report, SeedFailed, run_seed


def main() -> int:
    """Run the command.

    Returns:
        The exit code: 0 if all seeds passed, otherwise 1. Invalid arguments exit the process with code 2.
    """
    parser = argparse.ArgumentParser(prog="python -m tests.simulator", description=__doc__)
    parser.add_argument("--seed", type=int, help="run only this seed")
    parser.add_argument("--from", type=int, default=0, dest="first", help="first seed (default 0)")
    parser.add_argument("--count", type=int, default=100, help="number of seeds (default 100)")
    parser.add_argument("--ticks", type=float, default=200, help="ticks of fault injection per run (default 200)")
    parser.add_argument("--nodes", type=int, default=0, help="number of voters (default: chosen by the seed)")
    parser.add_argument(
        "--settings",
        default=PRODUCTION,
        help=f"{PRODUCTION} (default), {SMALL} for short timeouts and tiny limits, or a file from --print-settings",
    )
    parser.add_argument("--print-settings", action="store_true", help="print each seed's settings, and run nothing")
    parser.add_argument("--operator", action="store_true", help="play restores, rollbacks and membership changes")
    parser.add_argument("--trace", action="store_true", help="print the last events of a seed that fails")
    parser.add_argument("--keep-going", action="store_true", help="continue after a seed that fails")
    args = parser.parse_args()
    seeds = [args.seed] if args.seed is not None else range(args.first, args.first + args.count)
    try:
        config_of = partial(SimConfig.of, settings=args.settings, nodes=args.nodes)
        config_of(0)
    except (OSError, ValueError, LookupError, TypeError) as error:
        parser.error(f"--settings: {args.settings} is not {PRODUCTION}, {SMALL} or a file with settings: {error}")
    if args.print_settings:
        print(*[config_of(seed).to_json() for seed in seeds], sep="\n")
        return 0
    failed_count = 0
    reports = []
    run = run_operator_seed if args.operator else run_seed
    for seed in seeds:
        try:
            reports.append(run(seed, ticks=args.ticks, nodes=args.nodes, settings=args.settings, trace=args.trace))
        except SeedFailed as error:
            failed_count += 1
            print(f"seed {seed} FAILED: {error}", file=sys.stderr)
            if not args.keep_going:
                break
    _print_summary(reports, failed_count)
    return 1 if failed_count else 0


def _print_summary(reports: list[Report], failed_count: int) -> None:
    if len(reports) == 1:
        print(reports[0])
    fault_counts: Counter[str] = Counter()
    for report in reports:
        fault_counts.update(report.faults)
    stopped_count = sum(report.lost_only_voter for report in reports)
    # `events` counts scheduler events, `entries` counts applied log entries, and `terms` is a run's highest Raft term.
    # Client operations are counted by outcome: `acknowledged`, `unknown` (perhaps applied) or `failed` (not applied).
    print(
        f"{len(reports)} seeds passed, {failed_count} failed; {sum(r.events for r in reports)} events, "
        f"{sum(r.entries for r in reports)} entries, {sum(r.acknowledged for r in reports)} acknowledged, "
        f"{sum(r.unknown for r in reports)} unknown, {sum(r.failed for r in reports)} failed, "
        f"{sum(r.terms for r in reports)} terms; faults: {dict(sorted(fault_counts.items()))}"
        + (f"; {stopped_count} stopped for lack of their only voter" if stopped_count else "")
    )


if __name__ == "__main__":
    sys.exit(main())
