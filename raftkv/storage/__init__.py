"""On-disk storage of a node: the Raft log, the state, and snapshots. This is the only package that imports LevelDB.

A data directory contains:

    Path            Managed by       Contents
    log/            LogStore         A LevelDB with the cluster and node ids, the hard state and the log entries.
                                     Writes of terms, votes and entries are synced.
    log.watermark   Watermark        The sequence number of the last synced write to log/.
    store           store_identity   The identity of this data directory.
    state-<n>/      StateStore       A LevelDB with the state machine's data, synced periodically.
                                     log/ records the current <n>.
    state-0.tmp/    StateCopy        A temporary copy of the state, for writing a snapshot.
    snapshots/      SnapshotSpool    The newest snapshot, for sending to other nodes.
    incoming/       ReceivedFile     The snapshot that is being received. The transfer can be resumed.
"""
