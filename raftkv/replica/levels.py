"""Feature levels, which say what kinds of log entries a version of raftkv understands.

Raise the level when you add a kind of entry that older versions would apply differently. Nodes propose such entries
only after all members support the new level.
"""

FEATURE_LEVEL = 4
"""The feature level of this version. The levels added these features:

    1    the membership registers which data directory each voter uses
    2    leases with negative ids
    3    users, roles, and quotas for key prefixes, together called *restrictions*
    4    the alarm for lost writes, and the jump of the revision when a cluster starts from copied data directories
"""
RESTRICTIONS_LEVEL = 3
ROLLBACK_LEVEL = 4
