"""Decides which peers a node talks to, and whether its own data may be used. The node and the simulator share it.

history     the identity of a bootstrap, a restore or a recovery
greeting    what a node says of itself when it opens a stream
evidence    whether two logs of one history contradict each other
standing    what is wrong with a node, and the way out
check       `AdmissionCheck`, which joins these to a `Raft`

Terms:

bound               said of a node that has stored the ID of its history
rival, kin          a rival is a peer of another history. Kin are peers known to share the node's
beside              said of a leaderless node that has met a rival with data or with a leader
superseded          said of a history that has given way to another, and never serves again
invitation          the permission, given by `raftkv member replace`, to set a node's data aside and rejoin
latecomer           a node without whose store the cluster was formed. It must not form the cluster again
fork, evidence      two logs of one history have forked if their committed entries conflict. Nodes exchange evidence to
                    detect that
ahead               said of a node with committed entries that its cluster lacks
stranded            said of a node whose store is not on record, and which finds no leader to readmit it
barred, abstaining  said of a node that may not lead yet, and of one that may not vote yet
"""
