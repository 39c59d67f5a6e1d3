"""Injects network, disk, clock and memory faults into local clusters. The entry point is the `injector` module."""
