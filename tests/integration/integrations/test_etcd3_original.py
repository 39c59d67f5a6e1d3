"""The same programs on python-etcd3 itself and on the adapter. They may differ only where the manual says so.

`installed("etcd3")` is a virtual environment with the original library. `with_python_etcd3.py` makes many named calls,
the *probes*, and prints each one's result. It also reports each public name that the library has.
`with_etcd3_libraries.py` uses APScheduler's job store and tooz, which import `etcd3`.
"""

import json
import subprocess
import sys
import sysconfig

import pytest

from raftkv.integrations import etcd3
from tests.compat.installed import installed
from tests.support import ROOT
from tests.support.clusters import running_cluster
from tests.support.commands import environment
from tests.support.kinds import ALL_KINDS
from tests.support.ports import own_port

pytestmark = [pytest.mark.full, pytest.mark.system, pytest.mark.integration, pytest.mark.timeout(300)]

# For each probe that differs: the words of the manual that allow it, and what the adapter gives.
DIFFERENCES = {
    "limit": ("| `limit`, ", "[b'y']"),
    "time of a read": ("| `get_range`, ", "[]"),
    "empty prefix": ("| Empty prefix ", "5"),
    "delete empty prefix": ("| Empty prefix ", "ValueError()"),
    "number as value": ("| Invalid arguments ", "TypeError()"),
    "no lease": ("| Invalid arguments ", "TypeError()"),
    "lease too long": ("| Invalid arguments ", "ValueError()"),
    "huge value": ("| Invalid arguments ", "'INVALID_ARGUMENT'"),
    "no ca file": ("| Invalid arguments ", "ValueError()"),
    "no branches": ("| `success` or `failure` omitted ", "(True, [])"),
    "filters": ("| `filters` ", "'DeleteEvent'"),
    "refused watch": ("| A refused watch", "RpcError(INVALID_ARGUMENT, mvcc: watcher range is empty)"),
    "compacted watch_once": ("`watch_once` after a compaction", "'RevisionCompactedError'"),
    "close with a watch": ("| `close()` ", "True"),
    "needless login": ("| Login ", "True"),
    "silent from the start": ("| A node is silent ", "ConnectionFailedError()"),
    "header": ("`header` has only `revision`", "['cluster_id', 'member_id', 'raft_term']"),
    "request messages": ("all of `etcdrpc` but", "['RangeRequest', 'KVStub']"),
    "parts": ("The parts of a transaction", "['op', 'prev_kv']"),
}
ON_RAFTKV = {"alarm for all members": ("`active_alarms`", "[Alarm(alarm_type=1, member_id=0)]")}
ON_ETCD = {"disarm all": ("| `disarm_alarm()` ", "[Alarm(alarm_type=1, member_id=7)]")}
# These public names of the original do not exist in the adapter.
ABSENT = {
    *("channel", "kvstub", "clusterstub", "leasestub", "maintenancestub", "watcher", "uses_secure_channel"),
    *("metadata", "call_credentials", "EtcdTokenCallCredentials", "Watch", "Watcher", "new_event"),
    *("build_message", "build_compare"),
}


def run(program, library, kind, folder):
    """Run a program against a new node. The adapter's run finds the original installed too, after our own packages."""
    python, variables = installed("etcd3") / "bin/python", environment()
    if library == "adapter":
        (packages,) = installed("etcd3").glob("lib/*/site-packages")
        python, variables = sys.executable, environment(PYTHONPATH=f"{sysconfig.get_path('purelib')}:{packages}")
    with running_cluster(kind, folder / library, 1) as cluster:
        command = [python, ROOT / "tests/compat/clients" / program, library, cluster.endpoints[0], str(own_port())]
        done = subprocess.run(command, env=variables, capture_output=True, text=True, timeout=140)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


@pytest.mark.parametrize("kind", ALL_KINDS)
def test_only_the_listed_differences(kind, tmp_path):
    theirs, ours = (run("with_python_etcd3.py", library, kind, tmp_path) for library in ("original", "adapter"))
    # etcd 3.4.23 cannot be asked for a watch's progress, so the order holds there only while the machine keeps up.
    if kind == "etcd":
        ours["callbacks of three watches"] = theirs["callbacks of three watches"]
    allowed = DIFFERENCES | (ON_RAFTKV if kind == "raftkv" else ON_ETCD)
    differences = {name: ours[name] for name in theirs if name in ours and ours[name] != theirs[name]}
    assert differences == {name: result for name, (_, result) in allowed.items()}
    # Each result that only the original has belongs to a name in `ABSENT`.
    absent = [ABSENT.intersection(name.split(".")) or {name} for name in theirs.keys() - ours.keys()]
    assert set().union(*absent) == ABSENT
    # The manual mentions each difference.
    manual = (ROOT / "docs/build/etcd3.md").read_text().partition("## Differences")[2]
    details = (ROOT / "docs/internals/integrations.md").read_text()
    manual += details.partition("## Differences from python-etcd3")[2].partition("\n## ")[0]
    words = [*(words for words, _ in allowed.values()), *(f"`{name}`" for name in ABSENT if not name.endswith("stub"))]
    assert [each for each in words if each not in manual] == []


def test_libraries_that_import_etcd3(tmp_path):
    """Both libraries get the same recorded results from the original and from the adapter.

    Each list begins with the module that has served as the client. APScheduler's results are the errors for a duplicate
    and a missing job, and the outcomes of changing and running jobs. tooz's results are those of its locks and its
    groups.
    """
    for library, module in (("original", "etcd3.client"), ("adapter", "raftkv.integrations.etcd3.client")):
        assert run("with_etcd3_libraries.py", library, "raftkv", tmp_path) == {
            "apscheduler": [module, "ConflictingIdError", "JobLookupError", [["changed"]], "now", None],
            "tooz": [
                module,
                [True, False, False, True, True, True],
                "GroupAlreadyExist",
                "fast",
                ["one", "two"],
                ["one"],
            ],
        }


OLD_HOLDER = """
import sys, etcd3
etcd3.Lock.lock_prefix = "/shop/locks/"
print(etcd3.client(*sys.argv[1].split(":")).lock("job", ttl=600).acquire(0))
"""


def test_old_and_new_programs_exclude_each_other_under_their_own_prefix(raftkv_cluster, monkeypatch):
    def old_acquires():
        command = [installed("etcd3") / "bin/python", "-c", OLD_HOLDER, raftkv_cluster.endpoints[0]]
        return subprocess.check_output(command, text=True, timeout=100) == "True\n"

    monkeypatch.setattr(etcd3.Lock, "lock_prefix", "/shop/locks/")
    with etcd3.client(raftkv_cluster.endpoints) as etcd:
        lock = etcd.lock("job", ttl=600)
        assert lock.acquire(0) is True
        assert not old_acquires()
        assert lock.release() is True
        # The old program exits without releasing its lock.
        assert old_acquires()
        assert lock.acquire(0) is False
        assert etcd.delete("/shop/locks/job")
