"""Feature levels, which say what kinds of log entries a version of raftkv understands.

Raise the level when you add a kind of entry that the last release would apply differently. A node may propose such an
entry only once `NodeApi.feature_level` shows that all members support the new level.
"""

FEATURE_LEVEL = 4
"""The feature level of this version. Every peer that a node admits has level 4 or more."""
