"""A *budget* limits how much work of one kind, such as writes, may start in one event-loop iteration.

The budgets keep iterations short, however many clients there are. Raft messages and lease keepalives have no budget,
so short iterations ensure that they are handled promptly. The budgets also divide a busy node's time: writes get the
largest share, followed by reads and new watches. Work that exceeds its budget waits for a later iteration. If the node
has nothing else to do, that iteration starts immediately, so no time is wasted.

raftkv's SDK sends its requests in batches over a gRPC stream, the *session stream*. The unit of all budgets and costs
below is one request on such a stream, which takes about 30 µs of CPU time.

New gRPC calls, watch events and watch history have separate budgets. See `rpc.held_calls`, `watch.buffers` and
`watch.history`.
"""

from __future__ import annotations

WRITES_PER_ITERATION = 256
READS_PER_ITERATION = 128
WATCHES_PER_ITERATION = 64
INTAKE_PER_ITERATION = 1_024
"""How many session-stream requests may be checked against the node's load limits per iteration. A check is very cheap.
This budget must far exceed the others. Otherwise an overload would build a queue of unchecked requests, which the node
should have rejected."""
CALL_COST = 4
"""The cost of a request that arrives as a separate gRPC call. Creating a watch costs the same."""
MESSAGE_COST = 4
"""The cost of one message on a session stream, in addition to the requests in the message."""
