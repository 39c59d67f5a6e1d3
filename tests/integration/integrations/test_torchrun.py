"""The real torchrun with gloo, on three real nodes of raftkv or etcd.

PyTorch is in `.venv-torch`, so it runs in other processes. An *agent* is one torchrun, and a *round* is a group of
agents whose workers run together. The workers run `work` of `torch_cases.py`, which prints "rank R of N" in each round,
and runs until the file `stop` exists. That file also has the cases that assert inside PyTorch's process.
"""

import ast
import contextlib
import os
import re
import shlex
import signal
import subprocess
from pathlib import Path

import psutil
import pytest

from raftkv import Client
from tests.compat.installed import installed
from tests.support import ROOT
from tests.support.clusters import running_cluster
from tests.support.docstrings import example_in
from tests.support.ports import own_port
from tests.support.proxies import AnswerLost, Gate
from tests.support.users import PASSWORD, QUICK_HASHES
from tests.support.waiting import until

pytestmark = [pytest.mark.full, pytest.mark.system, pytest.mark.integration, pytest.mark.timeout(600)]

CASES = Path(__file__).with_name("torch_cases.py")
PAGE = (ROOT / "docs/build/torchrun.md").read_text()
TRAIN, WITH_STORE = re.findall(r"^```python\n(.*?)^```$", PAGE, re.MULTILINE | re.DOTALL)
PATIENCE_S = 240
TTL_S = 8


class Process:
    """An agent or another program of PyTorch's environment, whose output goes to the file `log`."""

    def __init__(self, command, log, variables):
        self.log = log
        with log.open("wb") as output:
            self.popen = subprocess.Popen(
                # The process must end with pytest, because a test that times out does not clean up.
                ["setpriv", "--pdeathsig=TERM", *command],
                cwd=log.parent,
                env=variables,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
            )

    def places(self):
        """Return the rank and the world size that the agent's worker had in each round."""
        return [(int(rank), int(size)) for rank, size in re.findall(r"rank (\d) of (\d)", self.log.read_text())]

    def signal(self, number):
        """Send a signal to the agent and its workers, like a fault of their machine."""
        if self.popen.poll() is None:
            agent = psutil.Process(self.popen.pid)
            # The agent must not start another worker meanwhile.
            agent.suspend()
            for process in (*agent.children(recursive=True), agent):
                with contextlib.suppress(psutil.NoSuchProcess):
                    process.send_signal(number)

    def output(self):
        """Wait for the process, assert that it has succeeded, and return its output."""
        assert self.popen.wait(PATIENCE_S) == 0, self.log.read_text()
        return self.log.read_text()


class Machines:
    """Starts processes in one folder, each of which stands for a machine."""

    def __init__(self, folder):
        self.folder, self.processes = folder, []

    def start(self, program, *arguments, **variables):
        common = {"PATH": os.defpath, "PYTHONPATH": str(ROOT), "GLOO_SOCKET_IFNAME": "lo", "OMP_NUM_THREADS": "1"}
        common |= {"HOME": str(self.folder), "TMPDIR": str(self.folder)}
        command = [installed("torch") / "bin" / program, *arguments]
        self.processes.append(Process(command, self.folder / f"{len(self.processes)}.log", common | variables))
        return self.processes[-1]

    def agent(self, cluster, nodes, *flags, restarts=3, **variables):
        flags = (f"--nnodes={nodes}", f"--max-restarts={restarts}", f"--rdzv-conf=ttl={TTL_S}", *flags)
        command = ("--rdzv-backend=raftkv", "--rdzv-id=job", "--local-addr=127.0.0.1", *flags, CASES, "work")
        return self.start("torchrun", *command, **{**address(cluster), **variables})

    def stop_work(self):
        (self.folder / "stop").touch()


@pytest.fixture
def machines(tmp_path):
    (tmp_path / "work").mkdir()
    machines = Machines(tmp_path / "work")
    yield machines
    for process in machines.processes:
        process.signal(signal.SIGKILL)
        process.popen.wait()
        print(f"== {process.log.name}\n{process.log.read_text()[-4000:]}")


@pytest.fixture
def raftkv_or_etcd(request, tmp_path):
    with running_cluster(getattr(request, "param", "raftkv"), tmp_path / "cluster") as cluster:
        yield cluster


on_both = pytest.mark.parametrize("raftkv_or_etcd", ["raftkv", "etcd-3.5"], indirect=True)


def address(cluster):
    return {"RAFTKV_ENDPOINTS": ",".join(cluster.endpoints)}


def keys(cluster, prefix=""):
    with Client(cluster.endpoints, timeout=60) as client:
        return list(client.range(prefix, prefix=True))


def wait_for_round(agents, since=None):
    """Wait until the workers of these agents form one group, and return each agent's number of rounds so far.

    Pass that result as `since` to wait for a later round.
    """

    def formed():
        assert [agent.popen.poll() for agent in agents] == [None] * len(agents)
        places = [place for agent in agents for place in agent.places()[(since or {}).get(agent, 0) :][-1:]]
        return sorted(places) == [(rank, len(agents)) for rank in range(len(agents))]

    until(formed, "a round", PATIENCE_S)
    return {agent: len(agent.places()) for agent in agents}


def test_the_examples_of_the_manual(raftkv_or_etcd, machines):
    (machines.folder / "train.py").write_text(TRAIN)
    program, *arguments = shlex.split(re.search(r"^\$ (torchrun .*)", PAGE, re.MULTILINE)[1])
    agents = [
        machines.start(program, "--local-addr=127.0.0.1", *arguments, **address(raftkv_or_etcd)) for _ in range(2)
    ]
    said = [re.search("rank .*", agent.output())[0] for agent in agents]
    assert sorted(said) == ["rank 0 of 2 learned 3.0", "rank 1 of 2 learned 3.0"]
    assert keys(raftkv_or_etcd) == []

    workers = [
        machines.start("python", "-c", WITH_STORE, JOB_ID="7", RANK=rank, **address(raftkv_or_etcd)) for rank in "01"
    ]
    assert all("workers: 2" in worker.output() for worker in workers)


def test_docstring_example_of_the_store_runs(raftkv_or_etcd, machines):
    module = ast.parse((ROOT / "raftkv/integrations/torch/store.py").read_text())
    [store] = [node for node in module.body if isinstance(node, ast.ClassDef) and node.name == "Store"]
    example = example_in(ast.get_docstring(store))
    program = f"from raftkv.integrations.torch import Store\n{example}\nprint('finished', store)"
    assert "finished" in machines.start("python", "-c", program, **address(raftkv_or_etcd)).output()


@pytest.mark.parametrize(
    ("raftkv_or_etcd", "fault"),
    [("raftkv", signal.SIGKILL), ("raftkv", signal.SIGSTOP), ("etcd-3.5", signal.SIGKILL)],
    ids=["killed", "frozen", "killed on etcd"],
    indirect=["raftkv_or_etcd"],
)
def test_a_job_survives_rank_0_and_the_leader(raftkv_or_etcd, machines, fault):
    """The agent of rank 0 and the cluster's leader fail together, and the other two agents form a new round.

    With three agents, one survivor is not the new rank 0, and has to learn its address. Workers do not notice a frozen
    peer, so in that case only the end of its lease reveals the fault.
    """
    conf = f"--rdzv-conf=ttl={TTL_S},last_call_timeout=3"
    agents = [machines.agent(raftkv_or_etcd, "2:3", conf) for _ in range(3)]
    seen = wait_for_round(agents)
    first, *others = sorted(agents, key=lambda agent: agent.places()[-1])
    leader = raftkv_or_etcd.leader()
    first.signal(fault)
    raftkv_or_etcd.kill(leader)
    wait_for_round(others, seen)
    machines.stop_work()
    for agent in others:
        agent.output()
    until(lambda: not keys(raftkv_or_etcd))


def test_a_spare_replaces_an_agent_that_is_terminated(raftkv_or_etcd, machines):
    # With this TTL, the test cannot pass by waiting for a lease to expire.
    conf = "--rdzv-conf=ttl=3600"
    leaving, staying = (machines.agent(raftkv_or_etcd, 2, conf) for _ in range(2))
    seen = wait_for_round([leaving, staying])
    spare = machines.agent(raftkv_or_etcd, 2, conf)
    until(lambda: len(keys(raftkv_or_etcd, "torchrun/job/rendezvous/agents/")) == 3, timeout_s=PATIENCE_S)
    leaving.popen.terminate()
    wait_for_round([staying, spare], seen)
    machines.stop_work()
    assert "Traceback" not in spare.output()
    staying.output()
    assert keys(raftkv_or_etcd) == []


def test_a_killed_run_can_start_again_at_once_and_its_keys_expire(raftkv_or_etcd, machines):
    for _ in range(2):
        agents = [machines.agent(raftkv_or_etcd, 2) for _ in range(2)]
        wait_for_round(agents)
        for agent in agents:
            agent.signal(signal.SIGKILL)
    until(lambda: not keys(raftkv_or_etcd))
    with Client(raftkv_or_etcd.endpoints, timeout=60) as client:
        until(lambda: not client.leases())


def test_workers_continue_through_an_outage_longer_than_the_ttl(raftkv_or_etcd, machines):
    agents = [machines.agent(raftkv_or_etcd, 2, restarts=0) for _ in range(2)]
    seen = wait_for_round(agents)
    with Client(raftkv_or_etcd.endpoints, timeout=60) as client:
        lease = client.lease(TTL_S + 2).grant()
        raftkv_or_etcd.local.kill("all")
        assert lease.lost.wait(PATIENCE_S)
        raftkv_or_etcd.heal()
        # The agents' leases are shorter than this one, so they have expired too.
        until(lambda: lease.id not in client.leases())
    machines.stop_work()
    for agent in agents:
        agent.output()
        # No worker was restarted.
        assert len(agent.places()) == seen[agent]


def test_tls_and_a_login_with_rdzv_endpoint(machines, tmp_path):
    """`--rdzv-endpoint` overrides RAFTKV_ENDPOINTS, which names a closed port. A misspelt option is reported."""
    with running_cluster("raftkv", tmp_path / "cluster", 1, tls=True, arguments=QUICK_HASHES) as cluster:
        tls = cluster.local.tls
        with Client(cluster.endpoints, tls=tls, timeout=60) as root:
            root.auth.add_role("trainer")
            root.auth.grant_permission("trainer", "readwrite", "torchrun/", prefix=True)
            for name in ("root", "trainer"):
                root.auth.add_user(name, PASSWORD)
                root.auth.grant_role(name, name)
            root.auth.enable()
        files = {"RAFTKV_CACERT": tls.ca, "RAFTKV_CERT": tls.cert, "RAFTKV_KEY": tls.key}
        variables = {
            "RAFTKV_USER": "trainer",
            "RAFTKV_PASSWORD": PASSWORD,
            "RAFTKV_ENDPOINTS": f"127.0.0.1:{own_port()}",
        }
        for name, pem in files.items():
            variables[name] = str(tmp_path / name)
            (tmp_path / name).write_bytes(pem if isinstance(pem, bytes) else Path(pem).read_bytes())
        endpoint = f"https://{cluster.endpoints[0]}"
        machines.stop_work()
        machines.agent(cluster, 1, f"--rdzv-endpoint={endpoint}", **variables).output()
        # The certificate is root's, so this shows that the login is used.
        refused = machines.agent(
            cluster, 1, "--rdzv-conf=prefix=x/,tll=5", **variables | {"RAFTKV_ENDPOINTS": endpoint}
        )
        assert refused.popen.wait(PATIENCE_S) == 1
        assert re.search("RendezvousConnectionError: .*permission denied", refused.log.read_text())
        assert "ignoring tll; the options are" in refused.log.read_text()


@on_both
@pytest.mark.parametrize("case", re.findall(r"^def case_(\w+)", CASES.read_text(), re.MULTILINE))
def test_case(case, raftkv_or_etcd, machines):
    """Run one `case_*` function of `torch_cases.py`, which fails its process if an assertion fails."""
    machines.start(
        "python", CASES, f"case_{case}", NOBODY=f"127.0.0.1:{own_port()}", **address(raftkv_or_etcd)
    ).output()


@on_both
@pytest.mark.failover
def test_additions_count_once_while_leaders_are_killed(raftkv_or_etcd, machines):
    """`count` adds 1 from three stores until `stop` exists, and asserts that the sums are 1, 2, 3 and so on."""
    counting = machines.start("python", CASES, "count", **address(raftkv_or_etcd))
    until(lambda: keys(raftkv_or_etcd, "count/keys/"), timeout_s=PATIENCE_S)
    raftkv_or_etcd.kill_leaders(2)
    machines.stop_work()
    counting.output()


def test_an_addition_whose_answer_etcd_loses_counts_once(machines, tmp_path):
    """`add_once` adds 1, and asserts that the sum is 1. The first proxy loses the answer, and the second then opens."""
    with (
        running_cluster("etcd-3.5", tmp_path / "cluster", 1) as cluster,
        AnswerLost(cluster.endpoints[0], b"once/writers/", closed=True) as proxy,
        Gate(cluster.endpoints[0], proxy.happened) as later,
    ):
        adding = machines.start("python", CASES, "add_once", RAFTKV_ENDPOINTS=f"{proxy.endpoint},{later.endpoint}")
        assert "trying again" in adding.output()


def test_other_backends_load_only_the_entry_point(machines):
    code = "import sys, torch.distributed.run; print(sorted(name for name in sys.modules if 'raftkv' in name))"
    output = machines.start("python", "-c", code).output()
    assert "['raftkv', 'raftkv.integrations', 'raftkv.integrations.torch']" in output
    assert "plugin" not in output
