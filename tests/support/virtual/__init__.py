"""Real nodes in one process, with disks in memory, in virtual time. A seed determines the run.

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
