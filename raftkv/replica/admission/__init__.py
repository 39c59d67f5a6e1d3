"""Decides which peers a node talks to, and whether its own data may be used. The node and the simulator share it.

history     the identity of a bootstrap, a restore or a recovery
greeting    what a node says of itself when it opens a stream
evidence    whether two logs of one history contradict each other
standing    what is wrong with a node, and the way out
gate        `Gate`, which joins these to a `Raft`
"""
