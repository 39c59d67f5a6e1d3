"""Members that were released under public names, but that only raftkv itself should use.

They keep working. The reference leaves them out (mkdocs.yml loads `HideInternals`), and scripts/blocking asks for no
blocking version. Give a new internal an underscore instead of adding it here.
"""

import pkgutil
from typing import Any

import griffe

INTERNALS: dict[str, tuple[str, ...]] = {
    "raftkv.client.connections.tls.TLS": ("channel_options", "credentials", "secured"),
    "raftkv.client.coordination.lease.Lease": (
        "chosen",
        "confirmed",
        "end",
        "give_back",
        "renewed",
        "undecided",
        "why_key_is_gone",
    ),
    "raftkv.client.deadline_scope.DeadlineScope": ("cancelling_loop", "end", "interrupts", "outer"),
    "raftkv.client.txn.Branches": ("to_pb", "writes"),
    "raftkv.client.txn.Comparison": ("to_pb",),
    "raftkv.client.txn.Delete": ("to_pb",),
    "raftkv.client.txn.Get": ("to_pb",),
    "raftkv.client.txn.Guard": ("compare", "to_pb"),
    "raftkv.client.txn.Put": ("to_pb",),
    "raftkv.local.status.NodeRow": ("from_dict",),
    "raftkv.local.supervisor.AsyncLocalCluster": (
        "announce",
        "cancel_upgrade",
        "end_upgrade",
        "kill_at_exit",
        "kill_now",
        "new_process",
        "overview",
        "owner_pid",
        "probe",
        "replace_process",
        "resolve",
        "stop_all",
        "upgrading",
    ),
    "raftkv.recipes.coordination.queue.Queue": ("claim_of", "item", "obtain"),
    "raftkv.recipes.coordination.registry.Instance": ("to_json",),
    "raftkv.recipes.coordination.semaphore.Semaphore": ("agree", "places"),
    "raftkv.recipes.resilience.deadlines.DeadlineBlock": ("interrupts",),
    "raftkv.recipes.resilience.retrying.RetryAttempt": ("advance",),
    "raftkv.recipes.resilience.retrying.Retrying": ("fault_of",),
}


def internals_of(cls: type) -> set[str]:
    """Return the internals of a class, with those that it inherits."""
    return {name for path, names in INTERNALS.items() if pkgutil.resolve_name(path) in cls.__mro__ for name in names}


class HideInternals(griffe.Extension):
    """Removes the internals from what the reference is built from."""

    def on_class_members(self, *, cls: griffe.Class, **_: Any) -> None:
        for name in INTERNALS.get(cls.path, ()):
            cls.del_member(name)
