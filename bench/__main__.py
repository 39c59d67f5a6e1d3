"""`python -m bench NAME [OPTIONS]` runs a benchmark, and `python -m bench` lists them."""

from __future__ import annotations

import ast
import asyncio
import importlib
import sys
from pathlib import Path


def benchmarks() -> dict[str, str]:
    """The first line of each one's docstring, by name. Importing them all would need every client library."""
    paths = sorted(path for path in Path(__file__).parent.glob("[!_]*.py") if path.stem != "chart")
    return {path.stem: str(ast.get_docstring(ast.parse(path.read_bytes()))).partition("\n")[0] for path in paths}


def main(name: str = "--help", *arguments: str) -> int | str:
    found = benchmarks()
    if name in ("-h", "--help"):
        print("usage: python -m bench NAME [--help | OPTIONS]\n")
        print(*(f"  {each:<17} {line}" for each, line in found.items()), sep="\n")
        return 0
    if name not in found:
        return f"there is no benchmark {name!r}; `python -m bench` lists them"
    from bench.kit.options import parse
    from bench.kit.report import Report

    module = importlib.import_module(f"bench.{name}")
    options = parse(name, str(module.__doc__), module.OPTIONS, arguments)
    report = Report(name, options)
    if asyncio.iscoroutine(running := module.run(options, report)):
        asyncio.run(running)
    return report.finish()


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
