"""The simulator behind `raftkv sim`: runs that are slow and small enough to watch.

A lesson, a seed and the user's actions decide a run. The page gets the whole run as a recording, and moves through it
in both directions. After a new action the run is made again from its start; up to the action it comes out the same.

    stage     time, messages, faults and the recording; the same for both algorithms
    raft      the nodes of `raftkv.sim`, which run the real consensus code, on that stage
    paxos     single-decree Paxos; `paxos_stage` puts it on that stage
    lessons   the scripts, such as Figure 8
    play      makes one run
"""
