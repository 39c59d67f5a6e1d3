"""Implements --rejoin: a node with damaged files sets its data aside, and rejoins as if it had lost its disk.

`raftkv.replica.admission.damaged` decides when that is safe. The old data is kept; see `raftkv.storage.set_aside`.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Coroutine, Iterable, Sequence
from typing import Any, Final

import grpc
from google.protobuf.message import DecodeError

from raftkv._pb.cluster_pb2 import MemberListResponse
from raftkv.common.safe_messages import SafeToLog
from raftkv.replica.admission.damaged import DamagedMember
from raftkv.replica.admission.lineage import Lineage
from raftkv.rpc.call import CallStatus
from raftkv.rpc.dialing import Dial
from raftkv.server.environment import Environment
from raftkv.server.members.join import CLIENT_MEMBERS_PATH, MEMBERS_PATH, RETRY_S, join_result, list_members
from raftkv.server.peers.link_log import describe_connection_error
from raftkv.server.process import listeners
from raftkv.server.settings.config import NodeConfig, address_of
from raftkv.state.store import StateDamaged
from raftkv.storage import set_aside
from raftkv.storage.data_dir import read_peers
from raftkv.storage.errors import MAJORITY_LOST_ADVICE, REPLACE_NODE_ADVICE
from raftkv.storage.log.opening import readable_lineage, readable_owner

COPIES_MAX: Final = 3
"""Once this many copies of damaged data have been set aside, --rejoin assumes that the disk is failing and gives up."""
WAIT_S: Final = 8.0
"""The time that the cluster gets to confirm that it works without this node.

Two election timeouts are added to this time, because the damaged node may have been the leader.
"""

_BY_HAND: Final = f"if the cluster works without this node, {REPLACE_NODE_ADVICE}; {MAJORITY_LOST_ADVICE}"


class DataKept(SafeToLog):
    """Raised if --rejoin must not or cannot replace the node's damaged data. The data stays in place."""

    def __init__(self, reason: str, advice: str = _BY_HAND) -> None:
        super().__init__(f"--rejoin has not replaced the data, because {reason}; {advice}")


async def give_up_data(config: NodeConfig, environment: Environment, fault: str) -> None:
    """Mark the damaged data to be set aside, if the cluster confirms that no acknowledged write depends on this node.

    Raises:
        DataKept: the cluster does not confirm this, or cannot be asked.
        BindError: the peer port is in use, perhaps by another process of this same member.
    """
    directory = config.data_dir
    if len(copies := set_aside.damaged_copies(directory)) >= COPIES_MAX:
        raise DataKept(
            f"it has been damaged {len(copies)} times before, so this disk is probably failing",
            f"start the node on a new disk; if the cause is fixed, move {', '.join(path.name for path in copies)} "
            "out of the data directory, and start it again",
        )
    if (owner := readable_owner(directory / "log")) is None:
        raise DataKept("the cluster ID in the data directory cannot be read")
    lineage = Lineage()
    with contextlib.suppress(StateDamaged):
        lineage = Lineage.decode(readable_lineage(directory / "log"))
    listeners.check(config.listen_peer, "listen_peer")
    own = DamagedMember(*owner, config.name, lineage.id)
    facts = await confirm(config, environment, own, read_peers(directory))
    try:
        set_aside.mark(directory, {**facts, "fault": fault})
    except OSError as error:
        raise DataKept(f"the data directory cannot be written ({error})") from error


async def confirm(
    config: NodeConfig, environment: Environment, own: DamagedMember, known_peers: Sequence[str]
) -> dict[str, object]:
    """Wait until a majority of the voters has served a linearizable read without this node.

    Return the facts to record in the marker file with which the data is set aside.

    Args:
        known_peers: the peer addresses that the node used last. They are asked in addition to the addresses in the
            node's configuration, which may list none of the current peers.
    Raises:
        DataKept: no majority has confirmed in time.
    """
    problems: dict[str, str] = {}

    async def ask(address: str, dial: Dial = environment.dial_peer, path: str = MEMBERS_PATH) -> MemberListResponse:
        problems.setdefault(address, "no answer")
        while True:
            try:
                answer = await list_members(dial, address, path)
            except CallStatus as status:
                # UNIMPLEMENTED is not worth reporting. An address in --join may be a peer port or a client port, so it
                # is tried as both, and one of the two attempts gets this error.
                if status.code is not grpc.StatusCode.UNIMPLEMENTED:
                    problems[address] = status.reason
            except DecodeError:
                problems[address] = "it is not a raftkv node"
            except OSError as error:
                problems[address] = describe_connection_error(error)
            else:
                problems[address] = own.objection_to(answer)
                if not problems[address]:
                    return answer
            await asyncio.sleep(RETRY_S)

    joined_at = config.join.split(",") if config.join else []
    if not (addresses := dict.fromkeys([*known_peers, *config.peers.values(), *joined_at])):
        raise DataKept("this node knows no other member")
    try:
        async with asyncio.timeout(WAIT_S + 2 * config.election_ms / 1000):
            at_client_ports = [ask(each, environment.dial_client_port, CLIENT_MEMBERS_PATH) for each in joined_at]
            (listed,) = await _first(1, [*map(ask, addresses), *at_client_ports])
            witnesses, needed = own.witnesses(listed)
            problems.clear()
            answers = await _first(needed, [ask(address_of(url)) for each in witnesses for url in each.peerURLs[:1]])
    except TimeoutError:
        answers = []
        needed = 1
    if len(answers) < needed:
        details = "; ".join(f"{address}: {problem or 'confirmed'}" for address, problem in problems.items())
        raise DataKept(
            f"no majority of its cluster has confirmed a read without it ({details})",
            "if members are down, start them and then this node, which asks again; if this member was removed, move "
            f"its data aside and start it with --join; otherwise, {_BY_HAND}",
        )
    members = join_result(config, own.cluster_id, own.node_id, listed.members).members
    return {
        "cause": set_aside.DAMAGE,
        "history_checked": any(map(own.can_compare_lineage, answers)),
        "cluster": f"{own.cluster_id:x}",
        "node": f"{own.node_id:x}",
        "members": {f"{node:x}": member for node, member in members.items()},
    }


async def _first(count: int, calls: Iterable[Coroutine[Any, Any, MemberListResponse]]) -> list[MemberListResponse]:
    """Return the results of the first `count` calls to finish, or of all if they are fewer. Cancel the others."""
    tasks = [asyncio.ensure_future(call) for call in calls]
    try:
        while sum(task.done() for task in tasks) < min(count, len(tasks)):
            await asyncio.wait([task for task in tasks if not task.done()], return_when=asyncio.FIRST_COMPLETED)
        return [task.result() for task in tasks if task.done()][:count]
    finally:
        for task in tasks:
            task.cancel()
