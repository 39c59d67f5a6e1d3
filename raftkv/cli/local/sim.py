"""The `raftkv sim` command, which serves the web dashboard for a simulated cluster."""

from __future__ import annotations

import click

from raftkv.cli.common.errors import explain_missing_package
from raftkv.cli.local.dashboard import listen_on, page_options, serve_until_cancelled
from raftkv.cli.signals import run_until_signal
from raftkv.sim.playground.lessons import LESSON_ALIASES, LESSONS
from raftkv.sim.playground.play import play


# A lesson is a predefined simulation. When the browser requests one, the web server runs it with `play`.
@click.command(
    "sim", epilog="\b\nLessons:\n" + "\n".join(f"  {name:14}{lesson.title}" for name, lesson in LESSONS.items())
)
@click.argument("lesson", type=click.Choice([*LESSONS, *LESSON_ALIASES]), default="raft", metavar="[LESSON]")
@click.option("--seed", type=click.IntRange(min=0), metavar="N", default=1, show_default=True, help="Random seed.")
@page_options
def command(lesson: str, seed: int, listen: str, no_open: bool) -> None:
    """Learn Raft and Paxos in a browser, in simulated time.

    You can run time forwards and backwards, and inject a fault at any moment. No real nodes are started. A run
    can be extended to 30 simulated seconds.

    log-repair, lost-entry and safe-entry replay figures of the Raft paper, and have the aliases figure-7, figure-8 and
    figure-8e. These three lessons and split-vote run without Raft's pre-vote and check-quorum extensions. Paxos is
    only for teaching; nodes never run it.
    """
    with explain_missing_package("the simulator's page"):
        from raftkv.dashboard.routes import simulator_routes
        from raftkv.dashboard.server import serve

    page_config = {  # sent to the browser
        "lessons": {name: definition.title for name, definition in LESSONS.items()},
        "lesson": LESSON_ALIASES.get(lesson, lesson),
        "seed": str(seed),
    }
    run_until_signal(serve_until_cancelled(serve(simulator_routes(play), page_config, listen_on(listen)), no_open))
