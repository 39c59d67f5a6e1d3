"""Plays one seed, and prints all of its events."""

import click

from tests.simulator.run import SeedFailed
from tests.soak.applications.world import ApplicationSimulation


@click.command(help=__doc__)
@click.argument("seed", type=click.IntRange(0))
def main(seed: int) -> None:
    world = ApplicationSimulation(seed)
    try:
        world.play()
    except SeedFailed as failure:
        raise SystemExit(str(failure).splitlines()[0]) from None
    finally:
        print(world.settings, *world.events(), sep="\n")


if __name__ == "__main__":
    main()
