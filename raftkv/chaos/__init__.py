"""`raftkv chaos`: injects faults into a cluster under client load, and checks the results.

Start reading at `run.py`. The built-in scenarios are in this package's `scenarios/`, so that wheels include them.
The repository's `cluster/chaos/` directory has a symlink to each scenario.
"""
