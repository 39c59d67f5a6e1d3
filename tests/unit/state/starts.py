"""Applies a CLUSTER_START to the state machine of a `Driver`, as the first leader of a cluster sends it."""

from raftkv._pb.state_pb2 import ClusterStart
from raftkv.state.commands import BUMP_MIN, CommandKind, context_with_command, groups_in_context

NOW_US = 1_800_000_000_000_000


def context(start_id, clock_us, bump):
    payload = ClusterStart(id=1 << 63 | start_id, clock_us=clock_us, bump=bump).SerializeToString()
    return context_with_command(CommandKind.CLUSTER_START, payload)


def start(kv, start_id=1, clock_us=NOW_US, bump=BUMP_MIN):
    kv.machine.apply(kv.machine.applied_index + 1, kv.term, groups_in_context(context(start_id, clock_us, bump)))
    return kv
