"""On-disk storage of a node: the Raft log, the state, and snapshots. This is the only package that imports LevelDB.

The *state* is the state machine's data. A node's data directory contains:

    Path            Managed by       Contents
    log/            LogStore         A LevelDB with the cluster and node ids, the hard state and the log entries.
                                     Writes of terms, votes and entries are synced.
    log.watermark   Watermark        The writes to log/ are numbered, and this file has the number of the last synced
                                     one. A lower number in log/ reveals lost writes.
    store           identity_file    A random id of this data directory, which changes if the directory is copied.
    store.spare     identity_file    A copy of `store`, in case that file is damaged.
    log.reached-<n> LogMarker        An empty file. If <n> is ahead of log/, an older copy has been put back.
    state-<n>/      StateStore       A LevelDB with the state, synced periodically.
                                     Each received snapshot gets a new number <n>. log/ records which one is current.
    owns-state-<n>  own_files        An empty file: the node has created state-<n>/, and so may delete it.
    disk-alarm      DiskAlarm        An empty file that exists during this node's NOSPACE alarm for full disks.
    disk-alarm-ID   DiskAlarm        The same for an alarm that the member ID has raised.
    last-backup     LastBackup       When the last backup was taken from this node, in seconds since 1970. Optional.
    revision-ages   revision_ages    The minimum ages of some revisions, for automatic compaction. Optional.
    growth-samples  GrowthMeter      Hourly samples of the live data's size over the last weeks. Optional.
    peer-addresses  data_dir         The peers to contact if the databases are damaged. Optional.
    damaged         data_dir         A description of the damage that ended the last process. The next start removes it.
    uncut-state/    uncut_state      The state before a repair discarded writes. Removed if log/ has all those writes.
    state-0.tmp/    StateCopy        A temporary copy of the state, for writing a snapshot.
    state-0000.tmp/ StateCopy        The same for a backup.
    snapshots/      SnapshotSpool    The snapshot that is being sent to other nodes.
    incoming/       ReceivedFile     The snapshot that is being received. The transfer can be resumed.
    ballast         ballast          Space that the node frees in order to start on a full disk.
    rejoining[-ID]  set_aside        Empty markers: data was set aside, and the node is yet to be readmitted.

While `restoring_in_place` moves files, it adds the file `restore-unfinished`, which keeps a node from starting. After a
recovery, the file `recovered-from` names the directory that the recovery has read. The first start removes that file.

The directory may hold the user's files too. Add every new name to `raftkv.common.node_files`, which distinguishes the
node's files from the user's.
"""
