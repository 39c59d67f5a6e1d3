"""Proposes changes of users, roles and quotas, once every member can apply them."""

from __future__ import annotations

import asyncio

from raftkv.server.auth.access import Caller
from raftkv.server.errors import WrongVersion
from raftkv.server.node_api import NodeApi
from raftkv.server.peers.greeting import RESTRICTIONS_LEVEL
from raftkv.state.commands import CommandKind, Group
from raftkv.state.machine import StateMachine
from raftkv.state.results import Refusal, Refused, Result
from raftkv.state.store import MemoryStore

GREETING_POLL_S = 0.05
GREETING_POLLS = 40
"""A node that has just started waits for this many polls to hear the feature level of all members."""


async def propose_restriction(
    node: NodeApi, caller: Caller, kind: CommandKind, payload: bytes, deadline: float | None
) -> Result:
    """Have such a change applied.

    Raises:
        Refused: by the state machine.
        WrongVersion: it would be the cluster's first one, and a member is not known to understand it.
    """
    result = None if node.machine.has_had_restrictions else await _without_log(node, kind, payload, deadline)
    if result is None:
        result = await caller.propose(kind, payload, deadline)
    if isinstance(result, Refusal):
        raise Refused(result)
    return result


def _all_understand(node: NodeApi) -> bool:
    return node.machine.has_had_restrictions or node.feature_level >= RESTRICTIONS_LEVEL


async def _without_log(node: NodeApi, kind: CommandKind, payload: bytes, deadline: float | None) -> Result | None:
    """The result of a command that changes nothing, as older versions answer it too. None: it may be proposed now."""
    await node.read_barrier(deadline)
    empty = StateMachine(MemoryStore())
    [[result]] = empty.apply(1, 1, [Group(0, 0, ((0, kind, payload),))])
    if not empty.has_had_restrictions and not node.machine.has_had_restrictions:
        return result  # an older version may still return, and would hash such an entry differently
    for _ in range(GREETING_POLLS):
        if _all_understand(node):
            return None
        await asyncio.sleep(GREETING_POLL_S)
    raise WrongVersion(
        "a member is down or runs an older version of raftkv: start and upgrade all nodes before the first user, role "
        "or quota is added"
    )
