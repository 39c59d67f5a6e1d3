"""The generated code is up to date, and the protobuf messages are compatible with etcd's to the byte.

scripts/proto generates the protobuf modules. scripts/blocking generates the methods and docstrings of the blocking API
from their asyncio *twins*, and compares the handwritten ones with them. Its tests edit a copy of the checkout.
"""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from google.protobuf.descriptor import ServiceDescriptor

from raftkv._pb import (
    auth_pb2,
    cluster_pb2,
    common_pb2,
    election_pb2,
    kv_pb2,
    lease_pb2,
    lock_pb2,
    maintenance_pb2,
    raft_pb2,
    state_pb2,
    watch_pb2,
)
from tests.support import ROOT

PUBLIC = (
    common_pb2,
    kv_pb2,
    watch_pb2,
    lease_pb2,
    lock_pb2,
    election_pb2,
    cluster_pb2,
    maintenance_pb2,
    auth_pb2,
)


@pytest.mark.tool("grpcio-tools")
def test_generated_code_is_what_the_sources_generate() -> None:
    run = subprocess.run(
        [sys.executable, ROOT / "scripts" / "proto", "--check"],
        capture_output=True,
        text=True,
        timeout=110,
        check=False,
    )
    assert run.returncode == 0, run.stdout + run.stderr


def run_blocking(root: Path, *arguments: str) -> tuple[int, str]:
    """Run scripts/blocking in this checkout. Return its exit code and all output."""
    command = [sys.executable, root / "scripts" / "blocking", *arguments]
    run = subprocess.run(command, capture_output=True, text=True, timeout=110, check=False)
    return run.returncode, run.stdout + run.stderr


@pytest.fixture
def checkout(tmp_path: Path) -> Path:
    for folder in ("raftkv", "scripts"):
        shutil.copytree(ROOT / folder, tmp_path / folder)
    shutil.copy(ROOT / "pyproject.toml", tmp_path)
    return tmp_path


def edit(path: Path, old: str, new: str) -> None:
    """Replace the first occurrence."""
    text = path.read_text(encoding="utf-8")
    assert old in text
    path.write_text(text.replace(old, new, 1), encoding="utf-8")


@pytest.mark.slow
def test_a_dropped_option_fails_the_check_and_is_restored(checkout: Path) -> None:
    path = "raftkv/client/blocking/client.py"
    edit(checkout / path, "                ignore_lease=ignore_lease,\n", "")
    code, output = run_blocking(checkout, "--check")
    assert code == 1
    assert "+                ignore_lease=ignore_lease," in output
    assert run_blocking(checkout) == (0, f"wrote {path}\n"), "the committed code is stale: run scripts/blocking"
    assert (checkout / path).read_bytes() == (ROOT / path).read_bytes()


@pytest.mark.slow
def test_a_new_asyncio_option_fails_the_check(checkout: Path) -> None:
    option = "        ignore_lease: bool = False,\n"
    edit(checkout / "raftkv/client/kv.py", option, f"{option}        urgent: bool = False,\n")
    code, output = run_blocking(checkout, "--check")
    assert code == 1
    assert "+                urgent=urgent," in output


@pytest.mark.slow
def test_a_docstring_that_holds_only_for_asyncio_is_not_copied(checkout: Path) -> None:
    edit(checkout / "raftkv/client/auth.py", '"""Disable authentication.', '"""An `AsyncClient` needs a loop.')
    code, output = run_blocking(checkout)
    assert code == 1
    assert "the docstring of `Auth.disable` would say 'AsyncClient'" in output


@pytest.mark.slow
@pytest.mark.parametrize("word", ["Cancelled", "cancels"])
def test_blocking_docstring_is_not_reworded_where_a_task_is_cancelled(checkout: Path, word: str) -> None:
    """A thread cannot be cancelled, so the script refuses to copy a docstring that speaks of cancellation."""
    edit(checkout / "raftkv/recipes/coordination/scheduled_task.py", "work: called with", f"work: {word},")
    code, output = run_blocking(checkout)
    assert code == 1
    assert f"the docstring of `ScheduledTask` would say {word!r}; write it by hand" in output


@pytest.mark.slow
def test_what_is_not_generated_must_match_its_twin_too(checkout: Path) -> None:
    """Four edits make handwritten code differ from its twin, and each gets its own line in the output."""
    method = "    async def holders("
    edit(checkout / "raftkv/recipes/coordination/semaphore.py", method, f"    async def drain(self): ...\n\n{method}")
    edit(checkout / "raftkv/client/blocking/client.py", "grace_s: float = 0.0", "grace_s: float = 1.0")
    edit(checkout / "raftkv/local/blocking.py", "tls: bool | None = None", "tls: bool | None = True")
    edit(checkout / "raftkv/client/coordination/lock.py", "`raftkv.BlockingLock`", "elsewhere")
    code, output = run_blocking(checkout, "--check")
    assert code == 1
    assert output.splitlines() == [
        "scripts/blocking: Client.close has other parameters than its twin",
        "scripts/blocking: the docstring of raftkv.Lock does not name its twin `raftkv.BlockingLock`",
        "scripts/blocking: Semaphore lacks `drain`, which its twin has",
        "scripts/blocking: LocalCluster has other parameters than its twin",
    ]


def test_every_message_lives_in_our_package() -> None:
    """With etcd's package or file names, the messages would collide with an etcd client's in the same process."""
    for module in (*PUBLIC, raft_pb2, state_pb2):
        assert module.DESCRIPTOR.package == "raftkv.v1"
        assert module.DESCRIPTOR.name.startswith("raftkv/v1/")


@pytest.mark.slow
def test_an_etcd_client_library_fits_in_the_same_process_in_either_order() -> None:
    ours = "from raftkv._pb import kv_pb2, auth_pb2, election_pb2, lock_pb2, watch_pb2"
    # aetcd's own generated code warns about the old protobuf that made it.
    for first, second in ((ours, "import aetcd"), ("import aetcd", ours)):
        run = subprocess.run(
            [sys.executable, "-W", "ignore", "-c", f"{first}\n{second}"],
            capture_output=True,
            text=True,
            timeout=60,
            check=False,
        )
        assert run.returncode == 0, run.stderr


@pytest.mark.slow
@pytest.mark.parametrize("library", ["kv", "rpc"])
def test_fields_are_those_of_an_independent_etcd_client(library: str) -> None:
    """aetcd carries its own copy of etcd's messages: names, numbers and types must agree wherever both have one."""
    script = f"""
import json, importlib
module = importlib.import_module("aetcd.rpc.{library}_pb2")
print(json.dumps({{
    name: {{field.number: [field.name, field.type, field.is_repeated] for field in message.fields}}
    for name, message in module.DESCRIPTOR.message_types_by_name.items()
}}))
"""
    run = subprocess.run(
        [sys.executable, "-W", "ignore", "-c", script], capture_output=True, text=True, timeout=60, check=False
    )
    assert run.returncode == 0, run.stderr
    ours = {name: message for module in PUBLIC for name, message in module.DESCRIPTOR.message_types_by_name.items()}
    theirs = json.loads(run.stdout)
    assert theirs
    for name, fields in theirs.items():
        for number, (field_name, kind, repeated) in fields.items():
            field = ours[name].fields_by_number[int(number)]
            assert [field.name, field.type, field.is_repeated] == [field_name, kind, repeated], f"{name}.{field_name}"


def test_fields_of_our_own_start_at_100() -> None:
    """etcd's highest field number is 64, so every field above it is raftkv's own, and must be listed here."""
    own = {
        f"{message.name}.{field.name}": field.number
        for module in PUBLIC
        for message in module.DESCRIPTOR.message_types_by_name.values()
        for field in message.fields
        if field.number > 64
    }
    # Users may rely on these fields, so a change here is a change of the interface.
    assert own == dict.fromkeys(
        (
            "ResponseHeader.leader",
            "PutRequest.guards",
            "DeleteRangeRequest.guards",
            "TxnRequest.guards",
            "Event.expired",
            "SnapshotRequest.will_confirm",
            "LeaseGrantRequest.ttl_ms",
            "LeaseGrantResponse.ttl_ms",
            "LeaseKeepAliveResponse.ttl_ms",
            "LeaseTimeToLiveResponse.ttl_ms",
            "LockRequest.fence",
            "LockResponse.fence",
            "UnlockRequest.fence",
            "UnlockResponse.released",
            "Member.standing",
            "MemberAddRequest.name",
            "RangeRequest.max_staleness_us",
            "RangeResponse.age_us",
            "StatusResponse.exposure",
            "AlarmMember.lost_writes",
            "AlarmRequest.all_types",
            "AuthenticateRequest.allow_stale",
            "MemberListResponse.history",
            "WatchCreateRequest.keep_resumable",
            "WatchResponse.history",
        ),
        100,
    ) | {
        "Member.joining": 101,
        "MemberListResponse.is_unsound": 101,
        "SnapshotRequest.compact": 101,
        "SnapshotRequest.linearizable": 102,
        "StatusResponse.unconfirmed_backup": 105,
        "LockRequest.waiter_lease": 101,
        "LockRequest.permits": 102,
        "LeaseGrantRequest.lock_name": 101,
        "LeaseGrantRequest.lock_value": 102,
        "LeaseGrantRequest.lock_if_free": 103,
        "LeaseGrantRequest.never_renewed": 104,
        "LeaseGrantResponse.fence": 101,
        "LeaseGrantResponse.joined": 102,
        "LeaseTimeToLiveResponse.granted_ttl_ms": 101,
        "RangeRequest.min_revision": 101,
        "ResponseHeader.steps": 101,
        "AlarmRequest.lost_writes": 101,
        "AlarmRequest.for_disks": 102,
        "StatusResponse.raftkv_version": 101,
        "StatusResponse.conditions": 102,
        "StatusResponse.progress": 103,
        "StatusResponse.notes": 104,
    }


def methods(service: ServiceDescriptor) -> set[str]:
    return {method.name for method in service.methods}


def test_services_have_etcds_methods() -> None:
    services = {
        name: methods(service) for module in PUBLIC for name, service in module.DESCRIPTOR.services_by_name.items()
    }
    assert services.keys() == {"KV", "Watch", "Lease", "Lock", "Election", "Cluster", "Maintenance", "Auth"}
    assert services["KV"] == {"Range", "RangeStream", "Put", "DeleteRange", "Txn", "Compact"}
    assert services["Maintenance"] == {
        "Alarm",
        "Status",
        "Defragment",
        "Hash",
        "HashKV",
        "Snapshot",
        "ConfirmSnapshot",  # not of etcd
        "MoveLeader",
        "Downgrade",
    }
    assert {name: len(found) for name, found in services.items()} == {
        "KV": 6,
        "Watch": 1,
        "Lease": 5,
        "Cluster": 6,  # etcd's five and MemberReplace
        "Maintenance": 9,
        "Auth": 17,
        "Lock": 2,
        "Election": 5,
    }


def test_bytes_are_etcds() -> None:
    """Encodings written out by hand from etcd's field numbers."""
    put = kv_pb2.PutRequest(key=b"k", value=b"v", lease=7, prev_kv=True)
    assert put.SerializeToString() == bytes.fromhex("0a016b 120176 1807 2001")
    compare = kv_pb2.Compare(
        result=kv_pb2.Compare.GREATER, target=kv_pb2.Compare.MOD, key=b"k", mod_revision=3, range_end=b"l"
    )
    assert compare.SerializeToString() == bytes.fromhex("0801 1002 1a016b 3003 8204016c")
    watch = watch_pb2.WatchResponse(watch_id=1, events=[common_pb2.Event(type=common_pb2.Event.DELETE)])
    assert watch.SerializeToString() == bytes.fromhex("1001 5a020801")


def test_shared_messages_are_found_where_they_are_used() -> None:
    assert kv_pb2.KeyValue is common_pb2.KeyValue
    assert cluster_pb2.ResponseHeader is common_pb2.ResponseHeader
