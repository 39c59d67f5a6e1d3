"""The internal names of the SDK that `raftkv.recipes` may import. This module is not public."""

from __future__ import annotations

from raftkv.client import clock
from raftkv.client.blocking.blocks import Block
from raftkv.client.blocking.coordination import BlockingBaseLock, as_coroutine
from raftkv.client.blocking.dropped import keep_open_during
from raftkv.client.blocking.loop_thread import LoopThread
from raftkv.client.blocking.lost_event import LostEvent
from raftkv.client.blocking.stand_in import keep_while_blocked
from raftkv.client.blocking.twins import Wrapper
from raftkv.client.callbacks import call_logged
from raftkv.client.calls.caller import without_quota_wait
from raftkv.client.calls.faults import Fault, FaultKind
from raftkv.client.calls.retry import quota_pause_s, retry_delay_s
from raftkv.client.client import (
    blocks_guarding,
    has_close_begun,
    is_closing,
    known_outage,
    notice_shutdown,
    one_call,
    retry_policy_of,
    shared_by,
    wait_for_releases,
)
from raftkv.client.codecs import Decoder, to_plain
from raftkv.client.connections.breaker import Breaker
from raftkv.client.connections.grace import Role, requests_as
from raftkv.client.connections.host_checks import has_green_threads
from raftkv.client.coordination import expiry
from raftkv.client.coordination.acquisition import Acquisition
from raftkv.client.coordination.base_lock import BaseLock, body_of, guard_work_by, is_known_lost
from raftkv.client.coordination.expiry import SharedLease
from raftkv.client.coordination.guarded_writes import with_all_guards
from raftkv.client.coordination.lease import check_ttl, grant_shared_for
from raftkv.client.coordination.lease_scope import LeaseScope
from raftkv.client.coordination.lock import lock_queue
from raftkv.client.coordination.loss import KEY_GONE, KEY_GONE_REASON, Loss, LossCause
from raftkv.client.coordination.open_blocks import GuardingBlocks, Place, inside_blocks, outside_blocks
from raftkv.client.coordination.server_wait import WaitEnd, wait_on_server
from raftkv.client.coordination.waiting_lines import WaitingLines
from raftkv.client.deadline_scope import (
    DeadlineScope,
    TimeIsUp,
    cancel_on_caller_deadline,
    current_scope,
    deadline_error,
    enforce_deadline,
    no_deadline,
)
from raftkv.client.keys import to_bytes
from raftkv.client.options import Default, check_seconds, repeatable_timeout
from raftkv.client.slips import must_use
from raftkv.client.txn import Bundle, GuardArg, guard_of, guards_of
from raftkv.common.lock_keys import PERMITS_MAX

__all__ = [  # noqa: RUF022 - by subject
    # Helpers that check and convert arguments and values.
    "Bundle",
    "Decoder",
    "Default",
    "GuardArg",
    "check_seconds",
    "check_ttl",
    "guard_of",
    "guards_of",
    "must_use",
    "to_bytes",
    "to_plain",
    # Helpers for recipes that hold locks and leases.
    "KEY_GONE",
    "KEY_GONE_REASON",
    "PERMITS_MAX",
    "Acquisition",
    "BaseLock",
    "LeaseScope",
    "Loss",
    "LossCause",
    "Place",
    "SharedLease",
    "WaitEnd",
    "WaitingLines",
    "body_of",
    "clock",
    "expiry",
    "grant_shared_for",
    "guard_work_by",
    "has_close_begun",
    "is_closing",
    "is_known_lost",
    "notice_shutdown",
    "keep_while_blocked",
    "lock_queue",
    "outside_blocks",
    "wait_for_releases",
    "wait_on_server",
    # Helpers for a write that several callers share.
    "GuardingBlocks",
    "blocks_guarding",
    "inside_blocks",
    "with_all_guards",
    # Helpers that enforce the caller's `deadline` block.
    "DeadlineScope",
    "TimeIsUp",
    "cancel_on_caller_deadline",
    "current_scope",
    "deadline_error",
    "enforce_deadline",
    "no_deadline",
    # Helpers that let work finish during the grace period of `close`.
    "Role",
    "one_call",
    "requests_as",
    # Helpers for retries, circuit breakers and their listeners.
    "Breaker",
    "Fault",
    "FaultKind",
    "call_logged",
    "known_outage",
    "quota_pause_s",
    "repeatable_timeout",
    "retry_delay_s",
    "retry_policy_of",
    "shared_by",
    "without_quota_wait",
    # Helpers for the blocking versions of the recipes.
    "Block",
    "BlockingBaseLock",
    "LoopThread",
    "LostEvent",
    "Wrapper",
    "as_coroutine",
    "has_green_threads",
    "keep_open_during",
]
