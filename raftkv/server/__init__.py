"""The node process: runs a Raft replica against a real clock, disk and network, and serves clients over gRPC."""
