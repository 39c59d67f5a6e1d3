"""Running a command in the test's own process, which saves the start of an interpreter."""

from __future__ import annotations

import os
import subprocess
import sys

import click

from raftkv import cli
from tests.support.commands import cli_runner, environment


def run(*words: object, **variables: str) -> subprocess.CompletedProcess[str]:
    """Run `raftkv WORDS` in this process, and return its exit code, stdout and stderr.

    The command is real. It sees `variables` in place of the developer's own settings for raftkv and etcdctl.
    """
    arguments = list(map(str, words))
    main = click.Command("raftkv", callback=lambda: sys.exit(cli.run(arguments)))
    done = cli_runner().invoke(main, env=dict.fromkeys(os.environ) | environment(**variables), catch_exceptions=False)
    return subprocess.CompletedProcess(arguments, done.exit_code, done.stdout, done.stderr)
