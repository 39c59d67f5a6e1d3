"""`WatchProbes` remembers what one watch stream needs to know about its probes. It does no I/O.

A *probe* is a progress request that only tests whether a silent stream still works; see `silence`. Its answer looks
like the answer to a reader's request, but must not reach the readers. So answers are shown or hidden by this state:

    HIDDEN --a reader's request--> AWAITED --an answer--> SHOWN --a probe--> HIDDEN
    SHOWN --a reader's request--> AWAITED
"""

from __future__ import annotations

import enum
from typing import Final

from raftkv._pb.watch_pb2 import WatchResponse
from raftkv.client.coordination.silence import SILENCE_TIMEOUT
from raftkv.common.backoff import Backoff

# This id tells an answer from a periodic report, which has the watch's own id.
ANSWER_WATCH_ID: Final = -1
# A node answers no probe while it searches a watch's history, and each new stream begins that search again.
LAGGING_SILENCE_TIMEOUT: Final = Backoff(SILENCE_TIMEOUT.first_s, 600.0)
# A busy stream is never probed, so its backoff ends when it still gets events this long after it was reopened.
SETTLED_S: Final = 60.0


class _Answers(enum.Enum):
    HIDDEN = enum.auto()
    AWAITED = enum.auto()
    SHOWN = enum.auto()


class WatchProbes:
    """Decides which progress reports the readers see, and how long the stream may leave a probe unanswered.

    Attributes:
        hidden_revision: the revision of the last hidden answer. All events up to it have arrived.
    """

    def __init__(self) -> None:
        self.hidden_revision = 0
        self._answers = _Answers.HIDDEN
        self._timeouts = 0  # since the stream last worked
        self._timed_out_at = 0.0

    def timeout_s(self, *, may_lag: bool) -> float:
        """Return how long the node may take to create the watch, or to answer a probe."""
        return (LAGGING_SILENCE_TIMEOUT if may_lag else SILENCE_TIMEOUT).pause_s(self._timeouts)

    def on_request(self) -> None:
        """Note a progress request whose answer the readers are to see."""
        self._answers = _Answers.AWAITED

    def on_probe(self) -> None:
        """Note a probe."""
        if self._answers is _Answers.SHOWN:
            self._answers = _Answers.HIDDEN

    def on_timeout(self, now: float) -> None:
        """Note that the stream is reopened because it was silent."""
        self._timeouts += 1
        self._timed_out_at = now

    def on_response(self, response: WatchResponse, now: float) -> bool:
        """Note any response. Return False if it is to be hidden from the readers."""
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
