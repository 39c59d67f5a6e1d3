"""Simulates a whole cluster deterministically in one thread. A seed determines every random choice.

Simulated nodes run the same replication logic (`raftkv.replica`) as real nodes. Simulated time, disks and networking
replace the I/O layer (`raftkv.server`).

The lessons of `raftkv sim` use this simulator. So do the randomized fault tests in tests/simulator of the source tree.
"""
