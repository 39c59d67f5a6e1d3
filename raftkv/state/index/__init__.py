"""The in-memory index of live keys, which makes the cost of a read independent of what was deleted or overwritten.

LevelDB steps over every deleted or overwritten entry in a range until a LevelDB compaction has removed it. It also
compacts tables in which too many lookups have failed. So reads and writes find the live keys in memory:

- `live_index`: the keys and their metadata, in order, and the single memory limit for this whole package.
- `pages`: the pieces of that index. Each is either a *page*, with its keys in memory, or only a *summary* of them.
- `encoded`: a cache of the keys that range reads have returned, encoded as they appear in a response.
- `past`: a cache of how the keys of a range differ from those at an earlier revision.
- `check`: compares the index with the database.

Of the memory limit, summaries may take half, `encoded` a quarter and `past` a sixteenth. Pages get the rest. A summary
has the number of its keys and a 16-bit fingerprint of each, so counts and writes of new keys need no read. When the
summaries exceed their share, neighbouring summaries merge and keep only the count. A snapshot of the index shares the
pages until they are changed, so a long read keeps the old copies in memory, outside the limit.

No part of the index is stored on disk, and no result depends on how much of it is in memory.
"""
