"""The command `raftkv sim`: the dashboard's page, fed by the simulator."""

from __future__ import annotations

import click

from raftkv.cli.dashboard import listen_on, page_options, show_until_ended
from raftkv.cli.errors import explain_missing_package
from raftkv.cli.signals import run_until_signal
from raftkv.sim.playground.lessons import LESSONS
from raftkv.sim.playground.play import play


@click.command(epilog="\b\nLessons:\n" + "\n".join(f"  {name:14}{lesson.title}" for name, lesson in LESSONS.items()))
@click.argument("lesson", type=click.Choice(list(LESSONS)), default="raft", metavar="[LESSON]")
@click.option("--seed", type=click.IntRange(min=0), default=1, show_default=True, help="Decides all that is random.")
@page_options
def command(lesson: str, seed: int, listen: str, no_open: bool) -> None:
    """Learn Raft and Paxos in a browser, in simulated time.

    Time runs forwards and backwards, and you can break something at any moment. No node is started.
    """
    with explain_missing_package("the simulator's page"):
        from raftkv.dashboard.routes import simulator_routes
        from raftkv.dashboard.server import serve

    hello = {"lessons": {name: each.title for name, each in LESSONS.items()}, "lesson": lesson, "seed": str(seed)}
    run_until_signal(show_until_ended(serve(simulator_routes(play), hello, listen_on(listen)), no_open))
