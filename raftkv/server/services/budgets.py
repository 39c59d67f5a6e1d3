"""Budgets: how much work of each class may begin in one round of the event loop.

Consensus and keepalives have no budget. They run in every round, so they are on time if rounds are short. The budgets
keep rounds short however many callers there are, and divide a busy node's time: most for writes, then reads, then new
watches. Work beyond its budget waits for a later round, in the order of its arrival. A node with nothing else to do
begins that round at once, so a budget wastes no time.

New gRPC calls, watch events and history have budgets of their own: `rpc.held_calls`,
`watch.buffers.StreamWaker` and `watch.history.HistoryPacer`.
"""

from __future__ import annotations

# In requests of a session stream, each of which takes a node some 30 µs.
WRITES = 256
READS = 128
WATCHES = 64
CALL_COST = 4
"""A request with a gRPC call or a message of its own counts this many times."""
