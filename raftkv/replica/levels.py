"""Feature levels, which say what kinds of log entries a version of raftkv understands.

Raise the level when you add a kind of entry that the last release would apply differently. A node may propose such an
entry only once `NodeApi.feature_level` shows that all members support the new level, or once `Lineage.level` keeps out
the members that do not.
"""

FEATURE_LEVEL = 5
"""The feature level of this version. Every peer that a node admits has level 4 or more."""
CLUSTER_START_LEVEL = 5
"""The level that has added the command CLUSTER_START."""
