"""Decides which peers a node talks to, and whether its own data may be used.

The server and the simulator share this package. Its modules are:

lineage     the identity of a bootstrap, a restore or a recovery
greeting    what a node says of itself when it opens a stream
evidence    whether two logs of one lineage contradict each other
standing    what is wrong with a node, and the remedy
check       `AdmissionCheck`, which joins these to a `Raft`

Terms:

bound               said of a node that has stored the ID of its lineage
rival, kin          a rival is a peer of another lineage. Kin are peers known to share the node's lineage
beside              said of a leaderless node that has met a rival with data or with a leader
superseded          said of a lineage that has met an older running cluster, and never serves again
invitation          the permission, given by `raftkv member replace`, to set a node's data aside and rejoin
latecomer           a node whose cluster was formed without its data directory. It must not form the cluster again
fork, evidence      two logs of one lineage have forked if their committed entries conflict. Nodes exchange evidence to
                    detect that
ahead               said of a node with committed entries that its cluster lacks
stranded            said of a node whose data directory is not registered, and which finds no leader to readmit it
barred, abstaining  said of a node that may not lead yet, and of one that may not vote yet
"""
