"""A new user follows the README and the tutorial, and kills any node. Commands and programs come from the pages.

The user has an installed wheel, an empty home, no variable but HOME and PATH, and a network in which the default
ports are free. `BLOCK` finds the code blocks of a page, each as (the comment before it, its language, its text).
"""

from __future__ import annotations

import itertools
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.integration.node.network import Network
from tests.support import ROOT
from tests.support.pages import BLOCK, README, TUTORIAL
from tests.support.waiting import until
from tests.support.wheel import install_wheel

pytestmark = [pytest.mark.system, pytest.mark.integration, pytest.mark.timeout(600)]

NODES = ("n1", "n2", "n3", "n4", "n5")
# These need a package index. `install_wheel` stands in for the first three, and .ci/run is built on scripts/test.
NEED_AN_INDEX = {
    "python3 -m venv .venv-tutorial",
    ". .venv-tutorial/bin/activate",
    "pip install '.[server]'",
    "./scripts/demo",
    "./scripts/test",
}


class User:
    """Types commands in a shell of the test's network, with only the installed wheel on the PATH."""

    def __init__(self, folder: Path, network: Network) -> None:
        self._folder = folder
        self._network = network
        self._home = folder / "home"
        self._home.mkdir()
        self._started: list[subprocess.Popen[str]] = []
        install_wheel(folder / "venv")

    def start(self, line: str, **streams) -> subprocess.Popen[str]:
        variables = (f"HOME={self._home}", f"PATH={self._folder}/venv/bin:/usr/bin:/bin")
        command = self._network.inside(("env", "-i", *variables, "sh", "-c", f"cd && exec {line}"))
        process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stderr=subprocess.STDOUT, text=True, **streams)
        self._started.append(process)
        return process

    def leave(self) -> None:
        for process in self._started:
            with process:
                process.kill()
        self.start("raftkv cluster down").wait(90)

    def type(self, line: str, *, fails: bool = False) -> str:
        """Run a command line, assert its outcome and that it shows no traceback or warning, and return its output."""
        process = self.start(line, stdout=subprocess.PIPE)
        printed = process.communicate(timeout=90)[0]
        print(f"$ {line}\n{printed}")
        assert bool(process.returncode) == fails
        assert not re.search("Traceback|Warning", printed)
        return printed

    def save(self, program: str) -> str:
        """Return the command that runs the program."""
        path = self._folder / f"program_{len(list(self._folder.glob('*.py')))}.py"
        path.write_text(program)
        return f"python -u {shlex.quote(str(path))}"

    def follow(self, language: str, text: str) -> str:
        """Do what a block says, and return the output if it is a Python program.

        A command must print the lines that are shown after it, in that order. It must fail if its comment says so.
        """
        if language == "python":
            return self.type(self.save(text))
        steps = re.findall(r"(?m)^\$ (.*)\n((?:[^$].*\n)*)" if language == "console" else r"(.+)()", text)
        assert steps, text
        for line, shown in steps:
            command, _, comment = map(str.strip, line.partition(" # "))
            if command not in NEED_AN_INDEX:
                printed = iter(self.type(command, fails=comment.startswith("fails")).splitlines())
                assert all(each in printed for each in shown.splitlines()), shown
        return ""


class CountingProgram:
    """The tutorial's program that keeps incrementing a key. It prints "counted to N" or an error for each call."""

    def __init__(self, user: User, program: str, log: Path) -> None:
        self._log = log
        with log.open("w") as output:
            self.process = user.start(user.save(program), stdout=output)

    def lines(self) -> list[str]:
        return self._log.read_text().split("\n")[:-1]

    def errors(self) -> list[str]:
        return [line for line in self.lines() if not line.startswith("counted to ")]

    def next_call(self) -> int:
        """The number of the first line whose call surely begins after now."""
        return len(self.lines()) + 1

    def prints(self, start: str, since: int = 0) -> str:
        """Wait for a line with this start from a call that begins after now, or after `next_call` returned `since`."""
        seen = since or self.next_call()

        def found() -> list[str]:
            assert self.process.poll() is None, self.lines()
            return [line for line in self.lines()[seen:] if line.startswith(start)]

        until(found)
        return found()[0]

    def check_each_write_counted_once(self) -> None:
        """Assert that the count rises by one each time, and by at most one more for each unknown outcome."""
        last = 0
        unknown = 0
        for line in self.lines():
            if line.startswith("counted to "):
                number = int(line.split()[-1])
                assert 1 <= number - last <= 1 + unknown, self.lines()
                last = number
                unknown = 0
            unknown += line.startswith("OutcomeUnknown")


def way_back(printed: str) -> str:
    """Return the `raftkv cluster start` command that an output advises."""
    (command,) = set(re.findall(r"`(raftkv cluster start[^`]*)`", printed))
    return command


def kill_each_node_and_each_pair(user: User, counter: CountingProgram, new_program: str) -> None:
    """Kill every pair of nodes. The running and a new program must work, and the advised command must heal all.

    Neighbors die one after the other, which also covers each node alone. The other pairs die at once.
    """
    errors = counter.errors()
    neighbors = list(itertools.pairwise((*NODES, NODES[0])))
    others = [" ".join(pair) for pair in itertools.combinations(NODES, 2) if {pair, pair[::-1]}.isdisjoint(neighbors)]
    for kills in [*neighbors, *([pair] for pair in others)]:
        for victims in kills:
            printed = user.type(f"raftkv cluster kill {victims}")
            since = counter.next_call()
            assert user.type(new_program).startswith("green ")
            counter.prints("counted to", since)
        dead = sorted(" ".join(kills).split())
        assert f"started {', '.join(dead)}\n" in user.type(way_back(printed))
        assert counter.errors() == errors


def lose_the_quorum(user: User, counter: CountingProgram, new_program: str) -> None:
    """Kill three of five nodes. Both programs must name the quorum, and three commands must advise the same remedy."""
    user.type("raftkv cluster kill n1 n3 n5")
    since = counter.next_call()
    new = user.start(new_program, stdout=subprocess.PIPE)
    advice = [user.type(f"raftkv cluster {command}") for command in ("status", "heal")]
    advice.append(user.type("raftkv doctor", fails=True))
    assert "quorum" in new.communicate(timeout=90)[0].splitlines()[-1]
    assert "quorum" in counter.prints("NoLeaderInTime", since)
    (command,) = set(map(way_back, advice))
    assert "started n1, n3, n5\n" in user.type(command)
    counter.prints("counted to")
    assert user.type(new_program).startswith("green ")


@pytest.fixture
def user(tmp_path: Path) -> Iterator[User]:
    with Network(tmp_path) as network:
        user = User(tmp_path, network)
        yield user
        user.leave()


def test_the_readme_and_the_tutorial_with_any_nodes_killed(user: User, tmp_path: Path) -> None:
    # A block of plain text is a file or an output, and is not typed.
    readme = [block for block in BLOCK.findall(README.read_text()) if block[1] != "text"]
    for _, language, text in readme:
        user.follow(language, text)
    # The README's program stands for any newly started program. It writes the color green, and prints it.
    (new_program,) = [user.save(text) for _, language, text in readme if language == "python"]

    # The README's cluster is still running, so the user replaces the tutorial's first command, as the tutorial says.
    tutorial = TUTORIAL.read_text()
    (replacement,) = re.findall(r"replace the first command with `([^`]+)`", tutorial)
    blocks = iter(BLOCK.findall(tutorial.replace("raftkv cluster up -n 5 --detach", replacement)))
    printed = ""
    for note, language, text in blocks:
        if note == "runs until it is interrupted":
            break
        printed += user.follow(language, text)
    # These lines are printed by the tutorial's programs.
    assert {"visit 1", "booked", "delete workers/ada"} <= set(printed.splitlines())

    # The loop has stopped at the counting program, which three more blocks follow.
    counter = CountingProgram(user, text, tmp_path / "counter.log")
    kill_the_leader, kill_three, stop = (block[1:] for block in blocks)
    counter.prints("counted to")
    user.follow(*kill_the_leader)
    counter.prints("counted to")
    assert not counter.errors()
    user.follow(*kill_three)
    counter.prints("counted to")

    kill_each_node_and_each_pair(user, counter, new_program)
    lose_the_quorum(user, counter, new_program)
    counter.process.send_signal(signal.SIGINT)
    counter.process.wait(90)
    counter.check_each_write_counted_once()
    user.follow(*stop)


@pytest.mark.full
def test_the_readme_installs_in_a_new_environment(tmp_path: Path) -> None:
    """This needs a package index. As on Debian, pip refuses to install outside a virtual environment."""
    checkout = shutil.copytree(ROOT, tmp_path / "checkout", ignore=shutil.ignore_patterns(".*", "__pycache__", "tests"))
    (session,) = [text for *_, text in BLOCK.findall(README.read_text()) if "pip install" in text]
    commands = re.findall(r"(?m)^\$ (.*)", session.partition("$ raftkv ")[0])
    script = "\n".join([*commands, "cd", "raftkv --version", "python -c 'import raftkv.server.node'"])
    variables = {name: value for name, value in os.environ.items() if re.search("(?i)^PIP_|^SSL_|_PROXY$", name)}
    (tmp_path / "python3").symlink_to(Path(sys.executable).resolve())
    variables |= {"HOME": str(tmp_path), "PATH": f"{tmp_path}:/usr/bin:/bin", "PIP_REQUIRE_VIRTUALENV": "1"}
    subprocess.run(["sh", "-exc", script], cwd=checkout, env=variables, check=True)
