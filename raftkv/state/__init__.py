"""The replicated state machine: an MVCC key space with etcd's semantics.

It is deterministic: the same log gives the same state and the same hash on every replica. Nothing here reads a clock,
draws a random number or waits, and nothing depends on Python's hash seed, the locale or the time zone. Data is kept in
a `KeyValueStore` that the caller provides. A real node uses LevelDB, so its data need not fit in memory. The test
simulator uses a dictionary.

`machine` is the entry point. Below it, `apply` takes each command through its checks, and hands it to `transactions`
for keys or to `records` for everything else. Those work on `writing` and `reading`, which share the `index` of live
keys and the database's `layout`. `integrity` and `backups` work on a whole state.
"""
