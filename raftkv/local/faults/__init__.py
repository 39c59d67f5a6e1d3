"""Faults of network, disk, clock and memory for a local cluster. Start reading at `injector`."""
