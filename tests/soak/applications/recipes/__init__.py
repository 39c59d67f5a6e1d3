"""One application for each long-running recipe. To add a recipe, write an `Application`, and list it here."""

from tests.soak.applications.recipes import caches, locks, queues, sagas, tasks, views

APPLICATIONS = (
    *(locks.Locks, locks.Crowd, locks.Permits, locks.ReadersAndWriters, locks.Candidates),
    *(locks.NestedLocks, locks.NestedCandidates),
    *(tasks.Leader, tasks.Schedule, tasks.Shards),
    *(queues.Claims, queues.Removals, sagas.Orders),
    *(views.Services, views.Settings, views.Watcher, views.Follower),
    *(caches.CachedKey, caches.CachedSource, caches.BufferedWrites),
)
