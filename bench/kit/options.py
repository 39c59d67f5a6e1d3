"""The command line of a benchmark."""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from pathlib import Path
from typing import Any, TypeVar

Amount = TypeVar("Amount", int, float)
QUICK_DIVISOR = 50


class Option:
    """An option of its default's type. `quick` is its default under --quick, and `more` goes to `add_argument`."""

    def __init__(self, flag: str, default: Any, help: str, quick: Any = None, **more: Any) -> None:
        self.flag, self.quick = flag, default if quick is None else quick
        if default is False:
            more["action"] = "store_true"
        elif isinstance(default, list) and "action" not in more:
            more |= {"nargs": "+", "type": type(default[0])}
        elif isinstance(default, int | float):
            more["type"] = type(default)
        self.details = {"default": default, "help": help, **more}


class Options(argparse.Namespace):
    """The parsed options."""

    def scaled(self, amount: Amount) -> Amount:
        """A count or a duration that has no option: `amount`, or a small part of it under --quick."""
        if not self.quick:
            return amount
        return max(1, amount // QUICK_DIVISOR) if isinstance(amount, int) else amount / QUICK_DIVISOR


class _Help(argparse.ArgumentDefaultsHelpFormatter, argparse.RawDescriptionHelpFormatter):
    pass


def nodes(default: int = 5, quick: int = 1) -> Option:
    return Option("--nodes", default, "number of nodes in each cluster", quick)


COMMON = [
    nodes(),
    Option("--node-argument", [], "an argument for every raftkv node; repeatable", action="append"),
    Option("--no-etcd", False, "measure only raftkv, even if etcd is installed"),
    Option("--json", None, "write the results to FILE", type=Path, metavar="FILE"),
    Option("--quick", False, "run for a moment with the smallest sizes, to see that the benchmark works"),
]


def parse(name: str, description: str, own: Sequence[Option], arguments: Sequence[str]) -> Options:
    """Parse the common options and a benchmark's `own`, which replace common ones with the same flag."""
    parser = argparse.ArgumentParser(f"python -m bench {name}", description=description, formatter_class=_Help)
    by_flag = {option.flag: option for option in (*COMMON, *own)}
    quick = {parser.add_argument(flag, **option.details).dest: option.quick for flag, option in by_flag.items()}
    if parser.parse_args(arguments).quick:
        parser.set_defaults(**quick)
    return parser.parse_args(arguments, Options())
