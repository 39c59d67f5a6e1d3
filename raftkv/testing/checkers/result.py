"""What the checkers have found."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from raftkv.testing.checkers.history import Operation

SHOWN_MAX = 3  # violations of one checker in a text; one bug usually causes many


@dataclass(frozen=True, slots=True)
class Violation:
    """A broken promise, and the few operations that prove it."""

    text: str
    operations: tuple[Operation, ...] = ()

    def __str__(self) -> str:
        return "\n".join([self.text, *(f"  {each}" for each in self.operations)])


@dataclass(frozen=True, slots=True)
class CheckResult:
    """The result of one checker. It has checked `checked` things, which are called `unit`."""

    name: str
    checked: int
    unit: str
    violations: tuple[Violation, ...]

    @property
    def word(self) -> str:
        """The result in one word. A checker that had nothing to check has proved nothing."""
        return "VIOLATED" if self.violations else "holds" if self.checked else "untested"

    @property
    def summary(self) -> str:
        """The counts, as text."""
        return f"{self.checked:,} {self.unit}" + (f"; violations: {len(self.violations):,}" if self.violations else "")

    def __str__(self) -> str:
        proofs = [f"    {line}" for each in self.violations[:SHOWN_MAX] for line in str(each).splitlines()]
        return "\n".join([f"{self.word:<9} {self.name:<22} {self.summary}", *proofs])


@dataclass(frozen=True, slots=True)
class Verdict:
    """The results of all checkers. It is true if none has found a violation."""

    results: tuple[CheckResult, ...]

    @property
    def violated(self) -> tuple[str, ...]:
        """The names of the checkers that have found a violation."""
        return tuple(result.name for result in self.results if result.violations)

    @property
    def ok(self) -> bool:
        """Whether no checker has found a violation."""
        return not self.violated

    @property
    def headline(self) -> str:
        """The verdict in one line."""
        return "No violation found" if self.ok else f"Violated: {', '.join(self.violated)}"

    def as_dict(self) -> dict[str, Any]:
        """Plain values, for JSON."""
        checks = {
            each.name: {
                "checked": each.checked,
                "violations": len(each.violations),
                "examples": list(map(str, each.violations[:SHOWN_MAX])),
            }
            for each in self.results
        }
        return {"ok": self.ok, "checks": checks}

    def __bool__(self) -> bool:
        return self.ok

    def __str__(self) -> str:
        return "\n".join(map(str, self.results))
