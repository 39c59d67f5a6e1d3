"""Simulates a whole cluster deterministically in one thread. A seed determines every random choice.

Simulated nodes run the same replication logic (`raftkv.replica`) as real nodes. Simulated time, disks and networking
replace the I/O layer (`raftkv.server`).

Start reading at `run_seed` in run.py. `python -m raftkv.sim --seed N --trace` replays a seed.
"""
