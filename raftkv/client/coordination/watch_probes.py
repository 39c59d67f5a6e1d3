"""`WatchProbes` tracks the liveness probes of one watch stream. It does no I/O.

A *probe* is a progress request that only tests whether a silent stream still works; see `silence`. The node's answer to
a probe looks like its answer to a reader's `request_progress`, but must not reach the readers. So this state decides
whether an answer is shown or hidden:

    HIDDEN --a reader's request--> AWAITED --an answer--> SHOWN --a probe--> HIDDEN
    SHOWN --a reader's request--> AWAITED
"""

from __future__ import annotations

import enum
from typing import Final

from raftkv._pb.watch_pb2 import WatchResponse
from raftkv.client.coordination.silence import SILENCE_TIMEOUT
from raftkv.common.backoff import Backoff

# The watch id in a node's response to a progress request. An unrequested, periodic progress report has the watch's own
# id instead.
ANSWER_WATCH_ID: Final = -1
# The much longer silence timeout for a watch that may be catching up. A node does not respond to probes while it
# searches the history for past events, and reopening the stream would restart that search.
LAGGING_SILENCE_TIMEOUT: Final = Backoff(SILENCE_TIMEOUT.first_s, 600.0)
# The silence timeout returns to its initial value if a response arrives more than this many seconds after the stream
# was reopened for silence. An answered probe also resets the timeout, but a busy stream is never probed.
SETTLED_S: Final = 60.0


class _Answers(enum.Enum):
    HIDDEN = enum.auto()
    AWAITED = enum.auto()
    SHOWN = enum.auto()


class WatchProbes:
    """Decides which progress reports a watch's readers see, and how long its stream may stay silent after a probe.

    Attributes:
        hidden_revision: the revision of the last progress report that was hidden from the readers. All events up to it
            have arrived.
    """

    def __init__(self) -> None:
        self.hidden_revision = 0
        self._answers = _Answers.HIDDEN
        # The number of times that the stream was reopened for silence since it last worked.
        self._timeouts = 0
        self._timed_out_at = 0.0

    def timeout_s(self, *, may_lag: bool) -> float:
        """Return how long the node may take to create the watch, or to answer a probe."""
        return (LAGGING_SILENCE_TIMEOUT if may_lag else SILENCE_TIMEOUT).pause_s(self._timeouts)

    def on_request(self) -> None:
        """Record that a progress request is being sent whose response must be shown to the watch's readers."""
        self._answers = _Answers.AWAITED

    def on_probe(self) -> None:
        """Record that a probe is being sent. Its response is hidden, unless a reader is awaiting a progress report."""
        if self._answers is _Answers.SHOWN:
            self._answers = _Answers.HIDDEN

    def on_timeout(self, now: float) -> None:
        """Record that the stream is being reopened because it was silent, which lengthens the next timeout."""
        self._timeouts += 1
        self._timed_out_at = now

    def on_response(self, response: WatchResponse, now: float) -> bool:
        """Record a response. Return False if it only answers a probe, and must be hidden from the readers."""
        is_answer = response.watch_id == ANSWER_WATCH_ID and not (response.created or response.canceled)
        if is_answer or now > self._timed_out_at + SETTLED_S:
            self._timeouts = 0
        if not is_answer:
            return True
        if self._answers is _Answers.HIDDEN:
            self.hidden_revision = response.header.revision
            return False
        self._answers = _Answers.SHOWN
        return True
