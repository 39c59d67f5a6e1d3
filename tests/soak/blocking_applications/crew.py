"""Starts the workers of a crew, and freezes, stops, kills and replaces them."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import math
import os
import signal
import subprocess
import sys
import time
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from random import Random

from raftkv.local.faults.proxy import Proxy
from tests.soak.blocking_applications import routes, worker
from tests.soak.blocking_applications.journal import Journal, Kind
from tests.soak.blocking_applications.programs import TTL_S
from tests.soak.cluster.site import RealDeployment
from tests.support import ROOT

WORKERS = 5


def assign(programs: Sequence[str], rng: Random) -> list[list[str]]:
    """Give each program to one to four workers. Some get few programs, so that their last lease ends at times."""
    workers: list[list[str]] = [[] for _ in range(WORKERS)]
    for name in programs:
        if name == "beat":
            workers += [[name], [name]]
            continue
        for number in sorted(set(rng.choices(range(WORKERS), [1, 1, 2, 4, 4], k=3))):
            workers[number].append(name)
    workers.append([name for name in programs if worker.leaves_sigterm_to_raftkv([name])])
    return [each for each in workers if each]


def duration(rng: Random, shortest_s: float) -> float:
    """Return a time of up to two TTLs. Each order of magnitude is equally likely."""
    return math.exp(rng.uniform(math.log(shortest_s), math.log(2 * TTL_S)))


@dataclass
class Post:
    """The place of one worker. If the worker is stopped or killed, a new process takes the place."""

    programs: Sequence[str]
    route: str
    endpoints: Sequence[str]
    relays: Sequence[Proxy]
    guards: str
    """Whether the `guards` of the worker's writes are "omitted" or "explicit"."""
    pid: int = 0


class Crew:
    def __init__(self, site: RealDeployment, folder: Path, prefix: str, mutant: str, covered: Counter[str]) -> None:
        self._site = site
        self._folder = folder
        self._arguments = [str(folder / "journal.jsonl"), prefix, mutant]
        self._covered = covered
        self._processes: dict[int, subprocess.Popen[bytes]] = {}
        self._exit_codes: dict[int, int] = {}
        """The expected exit code of each process that was told to end."""
        self.journal = Journal(folder / "journal.jsonl")
        self.posts: list[Post] = []

    @contextlib.asynccontextmanager
    async def running(self, workers: Sequence[Sequence[str]], balancer: str | None, rng: Random) -> AsyncIterator[None]:
        nodes = self._site.cluster.endpoints
        async with contextlib.AsyncExitStack() as stack:
            for programs, guards in zip(workers, itertools.cycle(("omitted", "explicit"))):
                route = rng.choice(["direct", "relayed", "relayed", *["HAProxy"] * bool(balancer)])
                targets = {"direct": [], "relayed": nodes, "HAProxy": [balancer]}[route]
                relays = await stack.enter_async_context(Proxy.in_front_of(targets)) if targets else []
                self.posts.append(Post(programs, route, [relay.address for relay in relays] or nodes, relays, guards))
            stack.callback(self._kill_all)
            for post in self.posts:
                self.start(post)
            yield

    def start(self, post: Post) -> None:
        files = self._site.certificates["app"]
        environment = {name: value for name, value in os.environ.items() if not name.startswith("RAFTKV_")}
        environment["RAFTKV_ENDPOINTS"] = ",".join(f"https://{address}" for address in post.endpoints)
        environment |= {"RAFTKV_CACERT": str(files.ca), "RAFTKV_CERT": str(files.cert), "RAFTKV_KEY": str(files.key)}
        command = [sys.executable, "-m", worker.__name__, *self._arguments, post.guards, *post.programs]
        with (self._folder / "output.txt").open("a") as output:
            process = subprocess.Popen(command, cwd=ROOT, env=environment, stdout=output, stderr=output)
        post.pid = process.pid
        self._processes[process.pid] = process
        self._covered[f"workers ({post.route})"] += 1
        self.note(f"started {post.pid} ({post.route}, {post.guards} guards) with {post.programs}")

    def _kill_all(self) -> None:
        for process in self._processes.values():
            process.kill()
            process.wait()

    def note(self, text: str) -> None:
        """Record what the harness does among the events of the workers."""
        self.journal.add(Kind.HARNESS, text=text)

    def alive(self) -> list[int]:
        return [pid for pid, process in self._processes.items() if process.poll() is None]

    def lingering(self) -> list[int]:
        """Return the workers that were told to end, and have not."""
        return [pid for pid in self.alive() if pid in self._exit_codes]

    def unexpected_exits(self) -> list[str]:
        return [
            f"worker {pid} has exited with code {process.returncode}"
            for pid, process in self._processes.items()
            if process.poll() not in (None, self._exit_codes.get(pid))
        ]

    def has_started(self, post: Post) -> bool:
        return any(event.pid == post.pid and event.kind is Kind.STARTED for event in self.journal.read())

    def dump_stacks(self) -> None:
        for pid in self.alive():
            self._processes[pid].send_signal(signal.SIGUSR1)

    def stop(self, post: Post) -> None:
        self._exit_codes[post.pid] = -signal.SIGTERM if worker.leaves_sigterm_to_raftkv(post.programs) else 0
        self._signal(post, signal.SIGTERM)

    def _signal(self, post: Post, number: signal.Signals) -> None:
        self.note(f"{number.name} to {post.pid}")
        self._processes[post.pid].send_signal(number)

    async def bring_bad_luck(self, rng: Random, until: float) -> None:
        """Let faults hit each worker and its connections, independently of each other, until the time `until`."""
        async with asyncio.TaskGroup() as tasks:
            for post in self.posts:
                tasks.create_task(self._disturb_process(post, Random(rng.random()), until))
                if post.relays:
                    tasks.create_task(self._disturb_connections(post, Random(rng.random()), until))

    async def _disturb_process(self, post: Post, rng: Random, until: float) -> None:
        while time.monotonic() < until:
            await asyncio.sleep(duration(rng, 0.02) / 2)
            luck = rng.random()
            if luck < 0.03:
                self._exit_codes[post.pid] = -signal.SIGKILL
                self._signal(post, signal.SIGKILL)
                self.start(post)
                self._covered["killed workers"] += 1
            elif luck < 0.08 and self.has_started(post):
                self.stop(post)
                await asyncio.sleep(rng.uniform(0, 0.2))
                await self._stall(post, rng)
                self.start(post)
                self._covered["workers stopped during faults"] += 1
            else:
                await self._stall(post, rng)

    async def _stall(self, post: Post, rng: Random) -> None:
        seconds = duration(rng, rng.choice((0.002, 0.3)))
        self._signal(post, signal.SIGSTOP)
        await asyncio.sleep(seconds)
        self._signal(post, signal.SIGCONT)
        self._covered["stalls beyond the TTL" if seconds > TTL_S else "shorter stalls"] += 1

    async def _disturb_connections(self, post: Post, rng: Random, until: float) -> None:
        while time.monotonic() < until:
            await asyncio.sleep(duration(rng, 0.5))
            seconds = duration(rng, 0.2)
            kind = await routes.disturb(post.relays, rng, seconds)
            self.note(f"{kind} of {post.pid} for the last {seconds:.1f} s")
            self._covered[kind] += 1
