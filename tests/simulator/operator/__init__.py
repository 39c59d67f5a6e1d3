"""Simulates what operators do to a cluster: restores, recoveries, rollbacks, lost disks and membership changes.

The actions come in any order, whether the cluster can bear them or not. So a run has several histories, and the checks
are those of docs/operate/membership.md instead of those of a single log. In the end the operator follows the nodes'
advice, which must lead to one healthy cluster.

The Raft core, the replica, the state machine and the admission check are real. The clock, the disks and the streams
between the nodes are simulated.

Start reading at `run_operator_seed` in run.py. `python -m tests.simulator --operator --seed N --trace` replays a seed.
"""
