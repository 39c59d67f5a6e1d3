"""A node in virtual time with authentication."""


async def start_node_with_users(virtual):
    """Start one node, on which `root` may do anything, and `app` may use the keys under `app/`."""
    virtual.network.delay_s = 0.001
    # The ticks of a node would take most of the test's time, and a single node needs few.
    await virtual.start(tick_ms=400, heartbeat_ms=400, election_ms=2000)
    async with virtual.client() as client:
        await client.auth.add_role("app")
        await client.auth.grant_permission("app", "readwrite", "app/", prefix=True)
        for user in ("root", "app"):
            await client.auth.add_user(user, "secret")
            await client.auth.grant_role(user, user)
        await client.auth.enable()
