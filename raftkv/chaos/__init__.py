"""`raftkv chaos`: plays a scenario of faults against a cluster while clients work, and gives a verdict.

Start reading at `run`. The files in `scenarios/` are those of `cluster/chaos/`; they lie here to be part of a wheel.
"""
