"""Each kind of lock that a program simply acquires and releases, by name."""

from raftkv.recipes import Bulkhead, ReadWriteLock, Semaphore

LOCKS = {
    "lock": lambda client: client.lock("x", ttl=60),
    "leadership": lambda client: client.election("x", ttl=60).campaign("me"),
    "permit": lambda client: Semaphore(client, "x", 1, ttl=60).permit(),
    "bulkhead": lambda client: Bulkhead(client, "x", 2, service="s", share=1, ttl=60).permit(),
    "write": lambda client: ReadWriteLock(client, "x", ttl=60).write(),
    "read": lambda client: ReadWriteLock(client, "x", ttl=60).read(),
}
