"""`TimedWait` limits a recipe's wait, and finds out whether an outage may be the reason why it has timed out.

A watch is silent both if nothing happens and if the cluster is down. An error such as "the barrier was not opened"
would therefore mislead during an outage.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import AsyncIterator, Callable, Iterator
from typing import Final

from raftkv.client import AsyncClient, DeadlineExceeded, RaftkvError, Text
from raftkv.client.for_recipes import clock, known_outage
from raftkv.recipes.support.shared_leases import in_background
from raftkv.recipes.support.trouble import Trouble, classify
from raftkv.recipes.support.waiting import Deadline

# A request counts as unanswered after this long. A shorter timeout can interrupt a request to a healthy cluster.
UNANSWERED_AFTER_S: Final = 0.25
# This many seconds before it times out, a wait checks that the cluster still answers, as a lock's wait does.
CHECK_BEFORE_TIMEOUT_S: Final = 1.0


class Contact:
    """Records whether the cluster answers a recipe's requests.

    Attributes:
        answered_at: the `clock.now()` time of the latest answer.
        no_space: the latest answer, if it has said that the cluster is full.
    """

    def __init__(self) -> None:
        self.answered_at = -math.inf
        self.no_space: RaftkvError | None = None
        self._silent_from = math.inf

    @property
    def is_silent(self) -> bool:
        """Whether a request has failed or stayed unanswered since the latest answer."""
        return clock.now() >= self._silent_from

    def note_request(self) -> None:
        """Note that a request is being sent."""
        self._silent_from = min(self._silent_from, clock.now() + UNANSWERED_AFTER_S)

    def note_answer(self) -> None:
        """Note that the cluster has answered."""
        self.answered_at = clock.now()
        self.no_space = None
        self._silent_from = math.inf

    @contextlib.contextmanager
    def request(self) -> Iterator[None]:
        """Note the request that the block makes, and its outcome. A rejection is an answer too."""
        self.note_request()
        try:
            yield
        except RaftkvError as error:
            if (trouble := classify(error)) is Trouble.OUTAGE:
                self._silent_from = -math.inf
            else:
                self.note_answer()
                self.no_space = error if trouble is Trouble.NO_SPACE else None
            raise
        self.note_answer()


class TimedWait:
    """One wait of a recipe's caller, which begins now.

    Attributes:
        contact: the recipe notes here whether its requests are answered.
    """

    def __init__(
        self,
        client: AsyncClient,
        deadline: Deadline,
        *,
        subject: str,
        text: str,
        code: str,
        error_class: type[DeadlineExceeded] = DeadlineExceeded,
        plain_class: type[DeadlineExceeded] | None = None,
        contact: Contact | None = None,
    ) -> None:
        """
        Args:
            subject: what the caller waits for, such as "barrier 'gate'".
            text: the message of the error if the cluster answers.
            code: the code of the error, unless requests were sent and none was answered.
            plain_class: replaces `error_class` if the cluster answers.
            contact: the record of a recipe whose callers share their requests.
        """
        self._client = client
        self._subject = subject
        self._text = text
        self._code = code
        self._error_class = error_class
        self._plain_class = plain_class or error_class
        self._began_at = clock.now()
        self.contact: Final = contact or Contact()
        self.deadline: Final = deadline

    def error(self) -> DeadlineExceeded:
        """Return the error for a timeout now. It names an outage or a full cluster if there is a sign of one."""
        cause = known_outage(self._client)
        if not (cause or self.contact.is_silent):
            if no_space := self.contact.no_space:
                return self._error_class(f"{self._text}, because the cluster is full: {no_space}", code=no_space.code)
            return self.plain_error()
        has_no_answer = self.contact.is_silent and self.contact.answered_at < self._began_at
        text = f"the wait for {self._subject} did not succeed{within(self.deadline.timeout_s)}"
        text += f", and the cluster is not responding: {cause or ', '.join(self._client.endpoints)}"
        return self._error_class(text, code="NO_ANSWER" if has_no_answer else self._code)

    def plain_error(self) -> DeadlineExceeded:
        """Return the error for a timeout on a cluster that answers."""
        return self._plain_class(self._text, code=self._code)

    @contextlib.asynccontextmanager
    async def limit(self, *, check_key: Text | None = None) -> AsyncIterator[None]:
        """Cancel the block at the deadline, and raise `error()`. A timeout of 0 sets no limit.

        Args:
            check_key: a key to read shortly before the deadline, to learn whether the cluster still answers.
        """
        remaining_s = self.deadline.remaining() if self.deadline.may_wait else None
        with contextlib.ExitStack() as stack:
            if check_key is not None and remaining_s is not None and remaining_s > CHECK_BEFORE_TIMEOUT_S:
                stack.callback(in_background(self._check(check_key, remaining_s - CHECK_BEFORE_TIMEOUT_S)).cancel)
            async with raise_after(remaining_s, self.error):
                yield

    async def _check(self, key: Text, delay_s: float) -> None:
        await asyncio.sleep(delay_s)
        with contextlib.suppress(RaftkvError), self.contact.request():
            await self._client.get(key, serializable=False)


@contextlib.asynccontextmanager
async def raise_after(timeout_s: float | None, make_error: Callable[[], Exception]) -> AsyncIterator[None]:
    """Cancel the block after `timeout_s`, and raise `make_error()`. A timeout of an SDK call propagates unchanged."""
    try:
        async with asyncio.timeout(timeout_s):
            yield
    except TimeoutError as timeout:
        if timeout_s is None or isinstance(timeout, RaftkvError):
            raise
        raise make_error() from None


def within(timeout_s: float | None) -> str:
    """Return words such as " within 5 s" for the end of a message, or "" for a wait that has no time to pass."""
    return f" within {timeout_s:g} s" if timeout_s else ""
