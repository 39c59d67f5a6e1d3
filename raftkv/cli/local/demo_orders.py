"""`raftkv demo orders`: finds `examples/orders.py` and runs it. Wheels include that file."""

from __future__ import annotations

import importlib.util
from pathlib import Path

import click

from raftkv.cli.signals import exit_on_signals

PACKAGE_DIRECTORY = Path(__file__).parents[2]


def run(nodes: int, kills: int, base_port: int, stay: bool) -> int:
    """Run the example and return the exit code.

    The example is a web shop on a local cluster. The arguments are the options of `raftkv demo`.

    Args:
        nodes: the number of nodes.
        kills: the number of rounds. Each round kills three processes: a worker of the shop, the leader, and a follower.
        base_port: the first port that the nodes use, or 0 to pick free ports.
        stay: whether to leave the cluster running until Ctrl-C.
    """
    wheel_examples, checkout_examples = (
        PACKAGE_DIRECTORY.with_name("raftkv_examples"),
        PACKAGE_DIRECTORY.with_name("examples"),
    )
    path = (wheel_examples if wheel_examples.is_dir() else checkout_examples) / "orders.py"
    spec = importlib.util.spec_from_file_location("orders", path)
    if spec is None or spec.loader is None or not path.is_file():
        raise click.ClickException(f"{path} is missing; reinstall raftkv")
    example = importlib.util.module_from_spec(spec)
    try:
        spec.loader.exec_module(example)
    except ModuleNotFoundError as error:
        raise click.ClickException(f"this demo needs {error.name}: pip install 'raftkv[server]'") from None
    # Turn SIGTERM and SIGHUP into SystemExit, so that the example can clean up.
    with exit_on_signals():
        return 0 if example.run(nodes, kills, base_port, stay) else 1
