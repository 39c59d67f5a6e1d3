"""The index of live keys, which makes the cost of a read independent of what was deleted or overwritten.

LevelDB steps over every dead entry in a range until a merge has removed it, and merges tables in which too many lookups
have failed. So reads and writes find the live keys in memory:

- `live_index`: the keys and their metadata, in order, and the one limit on memory.
- `pages`: the pieces of that index, each of which is in memory or only summarized.
- `encoded`: the keys that were listed, as they appear in a response.
- `past`: how the keys of a range differ from those at an earlier revision.
- `check`: compares the index with the store.

Of that limit, summaries may take half, encoded keys a quarter and pasts a sixteenth; pages get the rest. A summary has
the number of its keys and a 16-bit fingerprint of each, so counts and writes of new keys need no read. Beyond their
share, neighbouring summaries merge and keep only the count. A view shares the pages until one is changed, so a long
read keeps the old copies in memory, outside the limit.

Nothing of it is stored, and no result depends on how much of it is in memory.
"""
