"""A *budget* limits how much work of one kind, such as writes, may start in one event-loop iteration.

Consensus and lease keepalives are not limited. They run in every iteration, so they are on time as long as iterations
are short. The budgets keep iterations short for any number of callers. They also divide a busy node's time: writes get
the largest share, followed by reads and new watches. Work beyond its budget waits for a later iteration. An otherwise
idle node starts that iteration immediately, so a budget wastes no time.

The SDK sends its requests in batches over a gRPC stream, the *session stream*. All budgets and costs below are
measured in such requests. Each takes about 30 µs of CPU time.

New gRPC calls, watch events and watch history have separate budgets. See `rpc.held_calls`, `watch.buffers` and
`watch.history`.
"""

from __future__ import annotations

WRITES = 256
READS = 128
WATCHES = 64
INTAKE = 1_024
"""Admission control checks at most this many session-stream requests per iteration. A check is very cheap.
This budget must far exceed the others, or excess requests would queue up instead of being rejected."""
CALL_COST = 4
"""The cost of a request that has its own gRPC call, and of a new watch."""
MESSAGE_COST = 4
"""The cost of one message on a session stream, in addition to the requests in the message."""
