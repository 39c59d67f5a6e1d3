"""Decides what the API reference shows, and thereby promises. mkdocs.yml loads it as an extension of griffe."""

from typing import Any

import griffe

import raftkv
from raftkv import recipes
from raftkv.recipes import blocking

HANDLES = {
    "raftkv": """BlockingAuth BlockingCluster BlockingElection BlockingLeadership BlockingLease BlockingLock
        BlockingMaintenance BlockingQuotas BlockingWatch Comparison Election Leadership Lease Lock Watch""",
    "raftkv.recipes": """Attempt Claim DeadlineBlock Permit ReadLock Registration RetryAttempt Retrying
        StepAttempt WriteLock""",
    "raftkv.recipes.blocking": "BlockingClaim BlockingHolding Registration",
}
"""The exported classes that only raftkv creates, by package."""
PARTS_OF_A_CLIENT = (
    "raftkv.client.txn.TxnBuilder",
    "raftkv.client.cluster.Cluster",
    "raftkv.client.maintenance.Maintenance",
    "raftkv.client.auth.Auth",
    "raftkv.client.quotas.Quotas",
    "raftkv.client.client.Connectivity",
)
"""The classes that users reach only through a client, and that no package exports."""

WITHOUT_CONSTRUCTOR = (
    *(f"{package}.{name}" for package, names in HANDLES.items() for name in names.split()),
    *PARTS_OF_A_CLIENT,
)
BLOCKING_RECIPES = [name for name in blocking.__all__ if getattr(blocking, name) is not getattr(recipes, name, None)]
"""The names of `raftkv.recipes.blocking` that the reference does not already show under `raftkv.recipes`."""


class PublicInterface(griffe.Extension):
    """Selects the names to show, and hides the constructors of the classes that only raftkv creates."""

    def on_package(self, *, pkg: griffe.Module, **_: Any) -> None:
        if pkg.name != "raftkv":
            return
        # `raftkv.__all__` is computed on first use, so griffe cannot read it from the source.
        pkg.exports = list(raftkv.__all__)
        pkg["recipes.blocking"].exports = list(BLOCKING_RECIPES)
        for path in WITHOUT_CONSTRUCTOR:
            found = pkg.modules_collection[path]
            cls = found.final_target if found.is_alias else found
            # The reference would otherwise show the constructor of an internal base class.
            for each in (cls, *cls.mro()):
                each.members.pop("__init__", None)
