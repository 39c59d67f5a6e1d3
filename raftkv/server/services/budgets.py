"""A *budget* limits how much work of one kind, such as writes, may start in one event-loop iteration.

The budgets keep iterations short, however many clients there are. Raft messages and lease keepalives have no budget,
so short iterations ensure that they are handled promptly. The budgets also divide a busy node's time: writes get the
largest share, followed by reads and new watches. Work that exceeds its budget waits for a later iteration. The event
loop does not sleep while such work waits, so the budgets never leave the CPU idle.

raftkv's client library sends its requests in batches over a gRPC stream, the *session stream*. The unit of all budgets
and costs below is one request on such a stream, which takes about 30 µs of CPU time.

Other modules have further budgets: for starting new gRPC calls (`rpc.held_calls`), for watch events (`watch.buffers`)
and for watch history (`watch.history`).
"""

from __future__ import annotations

WRITES_PER_ITERATION = 256
READS_PER_ITERATION = 128
WATCHES_PER_ITERATION = 64
"""The budget for creating watches in one event-loop iteration. Each new watch costs `CALL_COST` units
of this budget.
"""
INTAKE_PER_ITERATION = 1_024
"""The budget for *intake*: checking a session-stream request against the rate limits and the limit on in-flight
requests. A check is very cheap. This budget must far exceed the others. Otherwise an overload would build a queue of
unchecked requests, which the node should have rejected."""
CALL_COST = 4
"""The cost that a request charges to the write or read budget if it arrives as a separate gRPC call."""
MESSAGE_COST = 4
"""The cost of one message on a session stream, in addition to the requests in the message."""
