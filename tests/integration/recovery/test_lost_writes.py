"""A member had committed writes that its cluster lacks: the alarm names them, and they can be applied again.

The cluster is three real nodes, and `lose` plants the writes in the log of n3. At its next start, n3 moves its data
into a preserved directory, raises the alarm LOST_WRITES, and then creates the file `reported` there. `unreported(data)`
lists the preserved directories that still lack this file.

`files(directory)` returns the hash and modification time of each file. `operator.find(name)` waits for a finding of
`raftkv doctor`, and `operator.run(start)` runs the command of its remedy and returns the output.
"""

from __future__ import annotations

import json
import os
import shlex
import shutil
import subprocess
import sys
from collections.abc import Callable
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import grpc
import pytest

import raftkv
from raftkv._pb.kv_pb2 import PutRequest
from raftkv._pb.maintenance_pb2 import AlarmRequest, AlarmResponse
from raftkv.local import LocalCluster
from raftkv.server.settings.config import address_of
from raftkv.state.commands import CommandKind
from raftkv.storage.log.keys import Identity
from raftkv.storage.log.store import LogStore
from raftkv.storage.set_aside import mark, unreported
from raftkv.storage.watermark import Watermark
from tests.support.clusters import Etcdctl
from tests.support.commands import ask_raftkv
from tests.support.nodes import facts, http
from tests.support.remedies import Operator
from tests.support.survivors import entry, files
from tests.support.waiting import until

pytestmark = pytest.mark.integration

# The exported script must quote these bytes for the shell.
ODD_KEY = b"-k \"'$x\\"
ODD_VALUE = b"\0\xff\nEND\n`ls`"
# With its key, this value fills a put request.
LARGEST = b"x" * (1536 * 1024 - 10)


def lose(cluster: LocalCluster, client: raftkv.Client, puts: dict[bytes, bytes]) -> None:
    """Stop n3, and append to its log one entry for each of `puts`, which no other node has.

    Then mark the directory as the node does when it finds that its cluster lacks committed entries.
    """
    members = {member.name: member for member in client.cluster.members()}
    with raftkv.Client(cluster.endpoint("n3"), timeout=30) as third:
        third.get("caught up")
    cluster.stop("n3")
    data = cluster.layout.data("n3")
    cluster_id, node_id = Watermark.owner(data / "log.watermark")
    with closing(LogStore.open(data / "log", Identity(cluster_id, node_id, "n3"), create=False)) as log:
        for key, value in puts.items():
            index, term = log.last_index() + 1, log.hard_state.term
            put = entry(index, term, (CommandKind.PUT, PutRequest(key=key, value=value)))
            log.append(replace(log.hard_state, commit=index - 1), [put])
    known = {f"{each.id:x}": (name, address_of(each.peer_urls[0])) for name, each in members.items()}
    ids = {"cluster": f"{cluster_id:x}", "node": f"{node_id:x}", "members": known}
    mark(data, {"cause": "lost-writes", "committed": True, "term": term, "index": index, **ids})


def losses(client: raftkv.Client) -> list[raftkv.LostWrites]:
    """Return the lost writes that the cluster's alarms name."""
    return [loss for alarm in client.maintenance.alarms() for loss in alarm.lost_writes]


def check_only_our_tools_see_it(endpoint: str) -> None:
    """Assert that etcd's gRPC API hides the alarm and the probes pass, but the gateway, metrics and status show it.

    Since etcd 3.5, `etcdctl endpoint health` fails if the list has any alarm. `Etcdctl` asserts that a command
    succeeds.
    """
    with grpc.insecure_channel(endpoint) as channel:
        alarm = channel.unary_unary(
            "/etcdserverpb.Maintenance/Alarm", AlarmRequest.SerializeToString, AlarmResponse.FromString
        )
        for action in (AlarmRequest.GET, AlarmRequest.DEACTIVATE):
            assert not alarm(AlarmRequest(action=action), timeout=30).alarms
    for words in ("alarm list", "alarm disarm", "endpoint health") if shutil.which("etcdctl") else ():
        Etcdctl((endpoint,))(*words.split())
    assert json.loads(http(endpoint, "/v3/maintenance/alarm", {})[1])["alarms"][0]["alarm"] == "LOST_WRITES"
    assert 'raftkv_alarm{alarm="LOST_WRITES"} 1' in http(endpoint, "/metrics")[1]
    assert "alarm:LOST_WRITES" in ask_raftkv(endpoint, "status")[1]
    for probe in ("/health", "/readyz", "/livez"):
        assert http(endpoint, probe)[0] == 200


@pytest.mark.timeout(200)
def test_lost_writes_raise_an_alarm_and_can_be_applied_again(
    raftkv_cluster_factory: Callable[..., LocalCluster],
) -> None:
    cluster = raftkv_cluster_factory(nodes=3)
    endpoint = cluster.endpoint("n1")
    data = cluster.layout.data("n3")
    with raftkv.Client(endpoint, timeout=30) as client:
        common = client.put("common", "1").revision
        lose(cluster, client, {b"lost": LARGEST, ODD_KEY: ODD_VALUE})
        # The cluster gives this write the revision that the first lost write had.
        client.put("same number", "1")
        cluster.restart("n3", wait=False)
        until(lambda: losses(client), "the alarm is raised")
        (first,) = losses(client)
        assert first.first_revision == common + 1
        assert first.last_revision == common + 2
        assert first.exact is True
        until(lambda: facts(cluster, "n3", "writes_preserved"), "the log names the preserved writes")
        check_only_our_tools_see_it(endpoint)

        # The command that the alarm names exports the writes as a shell script, and changes no preserved file.
        until(lambda: not unreported(data), "the node knows that it has reported")
        before = files(Path(first.directory))
        operator = Operator([endpoint])
        operator.find("lost_writes")
        listed = operator.run("alarm list")
        assert f"revisions {common + 1} to {common + 2}; on n3" in listed
        code, script, _ = ask_raftkv(endpoint, *shlex.split(listed.split("`")[1])[1:])
        assert code == 0
        assert files(Path(first.directory)) == before
        assert script in operator.run("lost-writes", DIRECTORY=first.directory)
        path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
        subprocess.run(["sh"], input=script.encode(), env={"PATH": path, "RAFTKV_ENDPOINTS": endpoint}, check=True)
        assert [client.get(key).value for key in (b"lost", ODD_KEY)] == [LARGEST, ODD_VALUE]

        # A second loss does not hide the first. Its databases cannot be read, so its revisions are unknown.
        lose(cluster, client, {b"unreadable": b""})
        for name in ("log", *(state.name for state in data.glob("state-*"))):
            (data / name / "CURRENT").write_text("damaged")
        cluster.restart("n3", wait=False)
        until(lambda: len(losses(client)) == 2 and not unreported(data), "the second loss is reported")
        assert [(loss.first_revision, loss.exact) for loss in losses(client) if loss != first] == [(0, False)]

        # The node has crashed before it could note its report, and the alarm is cleared meanwhile. The repeated report
        # must not raise the alarm again.
        cluster.stop("n3")
        (Path(first.directory) / "reported").unlink()
        assert "LOST_WRITES" in operator.run("alarm disarm")
        cluster.restart("n3", wait=False)
        until(lambda: not unreported(data), "the report is repeated")
        operator.sees_it_clear()
        assert client.maintenance.alarms() == ()


@pytest.mark.skipif(sys.platform == "darwin", reason="macOS has no such names")
def test_the_way_out_names_a_directory_whose_name_is_not_utf_8(tmp_path: Path) -> None:
    """The command that `alarm list` prints between backticks works in a shell, and exports the lost write."""
    directory = tmp_path / os.fsdecode(b"caf\xe9")
    with LocalCluster(3, directory=directory) as cluster, raftkv.Client(cluster.endpoint("n1"), timeout=30) as client:
        lose(cluster, client, {b"lost": b"found"})
        client.put("same number", "1")
        cluster.restart("n3", wait=False)
        until(lambda: losses(client), "the alarm is raised")
        _, listed, _ = ask_raftkv(cluster.endpoint("n1"), "alarm", "list")
        command = listed.split("`")[1]
        path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
        script = subprocess.run(["bash", "-c", command], env={"PATH": path}, stdout=subprocess.PIPE, check=True).stdout
        assert b'put -- "lost" "found"' in script
