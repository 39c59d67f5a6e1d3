"""Programs and scripts that were written for any release still find everything that they use.

The fixtures `version` and `release` give each released version and its unpacked code, and `TODAY` is this checkout.
`surface_of` describes a version. Its `offers` has one sentence for each name, option, variable and protobuf field, and
its `demands` has the required parameters of each command. The library griffe compares the signatures of the Python API.
"""

from __future__ import annotations

import functools
import tempfile
from pathlib import Path

import griffe
import pytest

from tests.support import ROOT
from tests.support.released import TODAY, WITH_ADAPTERS, Release, public_names, surface_of

pytestmark = pytest.mark.slow

# Deliberate changes. If a user can notice one, the changelog's upgrade notes must name it.
ACCEPTED = {
    # 0.2.0: the same value, in a class with another name.
    "AsyncClient.call(purpose): default Purpose.READ is now RoutingPurpose.READ",
    "Client.call(purpose): default Purpose.READ is now RoutingPurpose.READ",
    # 0.3.0: None means the URL's setting, or else the former default.
    "AsyncClient.__init__(consistency): default 'linearizable' is now None",
    "AsyncClient.__init__(namespace): default b'' is now None",
    "AsyncClient.__init__(routing): default 'auto' is now None",
    "Client.__init__(consistency): default 'linearizable' is now None",
    "Client.__init__(namespace): default b'' is now None",
    "Client.__init__(routing): default 'auto' is now None",
    # 0.3.0: a lock's owner is HOST:PID, and `update` retries until its timeout.
    "BlockingCoordination.lock(owner): default b'' is now None",
    "LockCalls.lock(owner): default b'' is now None",
    "Client.update(max_retries): default 16 is now None",
    "KV.update(max_retries): default 16 is now None",
}
# What defines the public names. Leaving out the rest halves griffe's time.
SOURCES = ("__init__.py", "client", "integrations", "local", "recipes", "testing")
# The classes of `client.cluster` and the like, which no module exports. 0.1.0 has only the first two.
PARTS = ("cluster.Cluster", "maintenance.Maintenance", "auth.Auth", "quotas.Quotas")
# griffe does not see constants that are assigned from a tuple. The test of names has them.
UNPACKED = {f"raftkv.integrations.etcd3.etcdrpc.{name}" for name in ("NONE", "NOSPACE", "CORRUPT", "LOST_WRITES")}


def test_names_commands_variables_and_messages_are_still_there(version: str, release: Release) -> None:
    old, new = surface_of(release), surface_of(TODAY)
    assert {
        "raftkv.LockLost is a RaftkvError",
        "raftkv get --prefix takes no value",
        "raftkv node --data-dir is read from $RAFTKV_DATA_DIR",
        "$RAFTKV_FENCE is used",
        "message raftkv.v1.PutRequest has LABEL_OPTIONAL TYPE_BYTES key = 1",
    } <= set(old["offers"]), "the description of the release is incomplete"
    assert version not in WITH_ADAPTERS or {
        "raftkv.integrations.asgi.IdempotencyMiddleware can be imported",
        "raftkv.integrations.etcd3.events.PutEvent is a Event",
        "raftkv.integrations.torch.Store can be imported",
        "raftkv in apscheduler.jobstores is raftkv.integrations.apscheduler.JobStore",
        "raftkv in celery.beat_schedulers is raftkv.integrations.celery.Scheduler",
        "raftkv in torchrun.handlers is raftkv.integrations.torch.get_handler_creator",
    } <= set(old["offers"]), "the description of the release's adapters is incomplete"
    lost = sorted(set(old["offers"]) - set(new["offers"]) - ACCEPTED)
    assert not lost, "no longer true:\n" + "\n".join(lost)


def test_no_command_demands_more(release: Release) -> None:
    old, new = surface_of(release)["demands"], surface_of(TODAY)["demands"]
    assert not [name for command in old for name in new.get(command, ()) if name not in old[command]]


@functools.cache
def load(directory: Path) -> griffe.Module:
    """Parse the public packages of the raftkv in `directory` with griffe, without importing them."""
    with tempfile.TemporaryDirectory() as scratch:
        (Path(scratch) / "raftkv").mkdir()
        for name in SOURCES:
            if (directory / "raftkv" / name).exists():
                (Path(scratch) / "raftkv" / name).symlink_to(directory / "raftkv" / name)
        package = griffe.load(
            "raftkv", search_paths=[scratch], try_relative_path=False, allow_inspection=False, resolve_aliases=True
        )
        assert isinstance(package, griffe.Module)
        assert package.filepath.samefile(directory / "raftkv" / "__init__.py"), "griffe has found another raftkv"
    return package


def as_module(package: griffe.Module, names: list[str]) -> griffe.Module:
    """Gather the public objects, because griffe regards every module without an underscore as public."""
    module = griffe.Module("public", modules_collection=package.modules_collection)
    for name in names:
        found = package.modules_collection[name]
        # This raises for an alias that griffe cannot follow, which the comparison would skip in silence.
        module.members[name] = found.final_target if found.is_alias else found
    return module


def describe(breakage: griffe.Breakage) -> str:
    """Word a breaking change as the entries of `ACCEPTED` are worded."""
    parameter = next(
        (each for each in (breakage.old_value, breakage.new_value) if isinstance(each, griffe.Parameter)), None
    )
    where = ".".join(breakage.obj.path.split(".")[-2:]) + (f"({parameter.name})" if parameter else "")
    if breakage.kind is griffe.BreakageKind.PARAMETER_CHANGED_DEFAULT:
        return f"{where}: default {breakage.old_value.default} is now {breakage.new_value.default}"
    return f"{where}: {breakage.kind.value}"


def test_every_call_of_the_python_api_is_still_valid(version: str, release: Release) -> None:
    names = [name for name in public_names(release) if name not in UNPACKED]
    names += [f"raftkv.client.{part}" for part in (PARTS[:2] if version == "0.1.0" else PARTS)]
    old, new = as_module(load(release.directory), names), as_module(load(ROOT), names)
    # griffe takes a base class that has moved for a removed one. The test above checks the public bases.
    breakages = {
        describe(each)
        for each in griffe.find_breaking_changes(old, new)
        if each.kind is not griffe.BreakageKind.CLASS_REMOVED_BASE
    }
    # 0.6.0: the blocking classes no longer copy docstrings in this hook. They inherit that of `object`.
    unexpected = sorted(each for each in breakages - ACCEPTED if ".__init_subclass__: " not in each)
    assert not unexpected, "\n".join(unexpected)
