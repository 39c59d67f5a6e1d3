"""On-disk storage of a node: the Raft log, the state, and snapshots. This is the only package that imports LevelDB.

The *state* is the state machine's data. A node's data directory contains:

    Path            Managed by       Contents
    log/            LogStore         A LevelDB with the cluster and node ids, the hard state and the log entries.
                                     Writes of terms, votes and entries are synced.
    log.watermark   Watermark        The writes to log/ are numbered, and this file has the number of the last synced
                                     one. A lower number in log/ reveals lost writes.
    store           store_identity   A random id of this data directory, which changes if the directory is copied.
    store.spare     store_identity   The same again, in case `store` is damaged.
    log.reached-<n> LogMarker        An empty file. A number ahead of log/ reveals that an older copy was put back.
    state-<n>/      StateStore       A LevelDB with the state, synced periodically.
                                     Each received snapshot gets a new number <n>. log/ records which one is current.
    disk-alarm      DiskAlarm        An empty file while a NOSPACE alarm lasts that this node has raised for full disks.
    disk-alarm-ID   DiskAlarm        The same for one that another member has raised.
    last-backup     LastBackup       When the last backup was taken from this node, in seconds since 1970. Optional.
    revision-ages   revision_ages    How old some revisions are at least, for automatic compaction. Optional.
    growth-samples  GrowthMeter      The size of the keys in each hour of the last weeks. Optional.
    peer-addresses  data_dir         Whom to ask if the databases are damaged. Optional.
    damaged         data_dir         The damage that has ended the last process, until the next start.
    uncut-state/    uncut_state      The state before writes were discarded, unless the log has them all.
    state-0.tmp/    StateCopy        A temporary copy of the state, for writing a snapshot.
    state-0000.tmp/ StateCopy        The same for a backup.
    snapshots/      SnapshotSpool    The snapshot that is being sent to other nodes.
    incoming/       ReceivedFile     The snapshot that is being received. The transfer can be resumed.
    ballast         ballast          Space that the node frees in order to start on a full disk.
    rejoining[-ID]  set_aside        Empty markers: data was set aside, and the node is yet to be readmitted.

`restoring_in_place` adds `restore-unfinished` while it moves files, so that no node starts. Its `recovered-from` names
the directory that a recovery has read, until the first start.

The directory may hold the user's files too. Add every new name to `raftkv.common.node_files`, which tells them apart.
"""
