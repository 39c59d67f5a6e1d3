"""`raftkv demo orders`: finds `examples/orders.py` and runs it. The wheel has a copy of that file."""

from __future__ import annotations

import importlib.util
from pathlib import Path

import click

from raftkv.cli.signals import exit_on_signals

PACKAGE = Path(__file__).parents[1]


def run(nodes: int, kills: int, base_port: int, stay: bool) -> int:
    """Run the example. Returns the exit code."""
    in_wheel, in_checkout = PACKAGE.with_name("raftkv_examples"), PACKAGE.with_name("examples")
    path = (in_wheel if in_wheel.is_dir() else in_checkout) / "orders.py"
    spec = importlib.util.spec_from_file_location("orders", path)
    if spec is None or spec.loader is None or not path.is_file():
        raise click.ClickException(f"{path} is missing: install raftkv again")
    example = importlib.util.module_from_spec(spec)
    try:
        spec.loader.exec_module(example)
    except ModuleNotFoundError as error:
        raise click.ClickException(f"this demo needs {error.name}: pip install 'raftkv[server]'") from None
    with exit_on_signals():
        return 0 if example.run(nodes, kills, base_port, stay) else 1
