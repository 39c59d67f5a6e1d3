"""Real nodes in one process, with disks in memory, in virtual time. A seed determines the run.

Raft, the state machine, the services and the SDK are the real code. The clocks, the event loops, the threads, the
network, LevelDB, the transfer of snapshots and the hashing of passwords are fakes. There is no TLS.

async def test_something(virtual: Cluster) -> None:  # with this fixture, the test runs in virtual time
    await virtual.start(3)
    async with virtual.client() as client:
        await client.put("k", "v")

cluster   the nodes, their `Environment`, their crashes and restarts
disk      the storage in memory
network   connections: bytes for the SDK, and whole messages between nodes
proxy     a proxy that balances each call
loop      the time, and an event loop for each process
"""
