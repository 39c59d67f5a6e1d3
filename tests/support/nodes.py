"""Real node processes whose flags a test chooses at each start, and functions that inspect any running node."""

import contextlib
import json
import subprocess
import urllib.error
import urllib.request

from prometheus_client.parser import text_string_to_metric_families

import raftkv
from raftkv.local.ports import reserve_free
from tests.support.commands import NODE
from tests.support.waiting import until

OFTEN = ("--snapshot-entries", "20", "--snapshot-catchup-entries", "5")
"""Flags that make a node cut its log after a few writes."""


class Nodes:
    """Reserves loopback addresses for the nodes n1, n2 and so on. No process runs until `start` is called.

    The first `count` nodes found the cluster, and `joining` further ones may join it. `spare` is one more free address.
    """

    command = NODE

    def __init__(self, directory, count, joining=1):
        self.directory = directory
        self.names = [f"n{number}" for number in range(1, count + 1)]
        self._ports = reserve_free(2 * (count + joining) + 1)
        addresses = (f"127.0.0.1:{port}" for port in self._ports.ports)
        everybody = [f"n{number}" for number in range(1, count + joining + 1)]
        self.client, self.peer = ({name: next(addresses) for name in everybody} for _ in range(2))
        self.spare = next(addresses)
        self.endpoints = [self.client[name] for name in self.names]
        self.processes = {}

    def __enter__(self):
        return self

    def __exit__(self, *_):
        for name in list(self.processes):
            self.kill(name)
        self._ports.release()

    def start(self, name, *flags):
        """Start the node `name` with its own directory and addresses, and return without waiting for it."""
        own = [f"--name={name}", f"--data-dir={self.directory / name}"]
        own += [f"--listen-client={self.client[name]}", f"--listen-peer={self.peer[name]}"]
        if name in self.names and "--join" not in flags:
            own.append("--initial-cluster=" + ",".join(f"{each}={self.peer[each]}" for each in self.names))
        self.start_as_told(name, ["raftkv", "node", *own, *flags])

    def start_as_told(self, name, words):
        """Start a node with a whole command line, such as one that raftkv has printed."""
        assert words[:2] == ["raftkv", "node"]
        with (self.directory / f"{name}.log").open("ab") as log:
            self.processes[name] = subprocess.Popen([*self.command, *words[2:]], stdout=log, stderr=log)

    @contextlib.contextmanager
    def running(self, name, *flags):
        """Run a node during the block, and yield a client of it. The node answers, though perhaps without a leader."""
        self.start(name, *flags)
        until(lambda: http(self.client[name], "/version")[0] == 200, f"an answer of {name}")
        # The client is created only now, because a client whose connection was refused would back off.
        with raftkv.Client(self.client[name], timeout=30) as client:
            yield client
        self.stop(name)

    def refusal(self, name, *flags):
        """Start a node that must exit with code 1, and return its output."""
        (self.directory / f"{name}.log").unlink(missing_ok=True)
        self.start(name, *flags)
        assert self.processes[name].wait(60) == 1, self.log(name)
        return self.log(name)

    def stop(self, name):
        """Send SIGTERM to the node, and assert that it exits with code 0."""
        self.processes[name].terminate()
        assert self.processes[name].wait(30) == 0, self.log(name)

    def kill(self, name):
        self.processes[name].kill()
        self.processes.pop(name).wait()

    def log(self, name):
        return (self.directory / f"{name}.log").read_text()

    def wait_logged(self, name, text):
        try:
            until(lambda: text in self.log(name))
        except AssertionError:
            raise AssertionError(f"{text!r} is not in:\n{self.log(name)}") from None


def facts(cluster, name, event=None):
    """Return the parsed lines of a node's log, or only those of `event`. `cluster` is `Nodes` or a local cluster.

    A node writes its log in a thread, so a line can appear after the response or status that it explains. Wait for the
    line, or stop the node first.
    """
    log = cluster.log(name)
    *lines, _unfinished = (log if isinstance(log, str) else log.read_text()).split("\n")
    found = [json.loads(line) for line in lines if line.startswith("{") and line.endswith("}")]
    return [each for each in found if event in (None, each["event"])]


def wait_replaceable(nodes: Nodes, name: str) -> None:
    """Wait until the others have seen that `name` has new data. Before that, the leader refuses `member replace`."""
    for other in nodes.processes.keys() - {name}:
        with raftkv.Client(nodes.client[other], timeout=30, discover="none") as client:
            until(lambda: any(each.name == name and each.standing for each in client.cluster.members()))


def wait_voters(client, count):
    """Wait until the cluster has `count` members, which all vote."""
    until(lambda: [bool(each.is_learner or each.standing) for each in client.cluster.members()] == [False] * count)


def votes(client, name):
    """Return whether `name` is a member and no learner."""
    return any(member.name == name and not member.is_learner for member in client.cluster.members())


def http(address, path, body=None, *, token=None):
    """Return the status and the text of the answer. The status is 0 if there is none."""
    data = None if body is None else json.dumps(body).encode()
    request = urllib.request.Request(f"http://{address}{path}", data, {"Authorization": token} if token else {})
    try:
        with urllib.request.urlopen(request, timeout=30) as answer:
            return answer.status, answer.read().decode()
    except urllib.error.HTTPError as error:
        with error:
            return error.code, error.read().decode()
    except OSError as error:
        return 0, str(error)


def metric(address, name, **labels):
    """Return the sum of a metric's samples that have these labels."""
    status, page = http(address, "/metrics")
    assert status == 200, page
    samples = [each for family in text_string_to_metric_families(page) for each in family.samples]
    return sum(each.value for each in samples if each.name == name and labels.items() <= each.labels.items())
