"""A greeting with every field set."""

from __future__ import annotations

from raftkv.raft.types import DirectoryIdentity, EntryMark, Promise, TermStart
from raftkv.replica.admission.greeting import Greeting
from raftkv.replica.admission.lineage import Lineage

FULL = Greeting(
    cluster_id=(1 << 64) - 1,
    address="[::1]:2380",
    level=4,
    directory=DirectoryIdentity(7, (5, 1 << 63)),
    term=3,
    last=12,
    yours=Promise(9, 2, 4),
    lineage=Lineage(77, 1_800_000_000, 5, 10**9, is_latecomer=True),
    applied=10,
    committed=EntryMark(11, 2, 99),
    newest=EntryMark(13, 3, 101),
    has_data=True,
    leader=2,
    invited=15,
    term_starts=(TermStart(1, 1, 5, 0), TermStart(9, 2, 7, 1)),
)
