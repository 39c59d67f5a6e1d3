"""Proposes changes to *restrictions*: users, roles and quotas.

Older raftkv versions cannot apply the commands for these changes. In the handshake between peers (the *greeting*), each
member announces its *feature level*, a number that says which commands the member supports. A cluster's first
restriction is proposed only when every member's level is at least `RESTRICTIONS_LEVEL`.
"""

from __future__ import annotations

import asyncio

from raftkv.replica.levels import RESTRICTIONS_LEVEL
from raftkv.server.auth.access import Caller
from raftkv.server.errors import WrongVersion
from raftkv.server.node_api import NodeApi
from raftkv.state.commands import CommandKind, Group
from raftkv.state.machine import StateMachine
from raftkv.state.results import Refusal, Refused, Result
from raftkv.state.store import MemoryStore

GREETING_POLL_S = 0.05
"""The pause between two polls for the members' feature levels."""
GREETING_POLLS = 40
"""How many times to poll for the members' feature levels, which a freshly started node does not know yet."""


async def propose_restriction(
    node: NodeApi, caller: Caller, kind: CommandKind, payload: bytes, deadline: float | None
) -> Result:
    """Propose a command that changes users, roles or quotas on behalf of the client `caller`. Return its result.

    Raises:
        Refused: the state machine rejected the command.
        WrongVersion: this would be the cluster's first restriction, and some member is not known to support it.
    """
    result = (
        None if node.machine.has_had_restrictions else await _prepare_first_restriction(node, kind, payload, deadline)
    )
    if result is None:
        result = await caller.propose(kind, payload, deadline)
    if isinstance(result, Refusal):
        raise Refused(result)
    return result


def _all_members_support_restrictions(node: NodeApi) -> bool:
    # `feature_level` is the highest level that all members are known to support.
    return node.machine.has_had_restrictions or node.feature_level >= RESTRICTIONS_LEVEL


async def _prepare_first_restriction(
    node: NodeApi, kind: CommandKind, payload: bytes, deadline: float | None
) -> Result | None:
    """Decide whether to propose a command in a cluster that has never had restrictions (users, roles or quotas).

    Return None if the command should be proposed. Otherwise return the result to send to the client.

    The command is first tried on an empty state machine. Like the cluster, that machine has no restrictions, so it
    gives the result that the cluster would give. If the command creates no restriction (for example, it deletes an
    unknown user), it is not proposed. The client gets the trial's result, which is also what older raftkv versions
    return. Any other command is proposed once all members support restrictions.
    """
    # Wait until this node has applied everything that is committed so far.
    await node.read_barrier(deadline)
    scratch_machine = StateMachine(MemoryStore())
    # Apply a log entry that holds just this command. An entry consists of groups, each with the commands from one
    # run (`incarnation`) of one node (`origin`). All the numbers are placeholders.
    entry_index = entry_term = 1
    sequence_number = 0
    command_group = Group(origin=0, incarnation=0, commands=((sequence_number, kind, payload),))
    # `apply` returns a list of results for each group, with one result for each command.
    [[result]] = scratch_machine.apply(entry_index, entry_term, [command_group])
    if not scratch_machine.has_had_restrictions and not node.machine.has_had_restrictions:
        # The command changes nothing. Keep it out of the log, because a member may still be downgraded while the
        # cluster has no users, roles or quotas. After applying the command, an older version would compute a different
        # checksum, so the member's state would appear corrupt.
        return result
    for _ in range(GREETING_POLLS):
        if _all_members_support_restrictions(node):
            return None
        await asyncio.sleep(GREETING_POLL_S)
    raise WrongVersion(
        "a member is down or runs an older version of raftkv: start and upgrade all nodes before the first user, role "
        "or quota is added"
    )
