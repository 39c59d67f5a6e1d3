"""Result types of the consistency checkers."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from raftkv.testing.checkers.history import Operation

# The maximum number of violations to display per checker. A single bug usually causes many.
SHOWN_MAX = 3


@dataclass(frozen=True, slots=True)
class Violation:
    """A violated guarantee, with the recorded client operations that show the violation."""

    text: str
    operations: tuple[Operation, ...] = ()

    def __str__(self) -> str:
        return "\n".join([self.text, *(f"  {operation}" for operation in self.operations)])


@dataclass(frozen=True, slots=True)
class CheckResult:
    """The result of one checker."""

    name: str
    """The checker's name."""
    checked: int
    """The number of items that were checked."""
    unit: str
    """The plural noun for the checked items, such as "puts"."""
    violations: tuple[Violation, ...]

    @property
    def word(self) -> str:
        """A one-word status: "VIOLATED", "holds", or "untested" if there was nothing to check."""
        return "VIOLATED" if self.violations else "holds" if self.checked else "untested"

    @property
    def summary(self) -> str:
        """The item count and the violation count, as text."""
        return f"{self.checked:,} {self.unit}" + (f"; violations: {len(self.violations):,}" if self.violations else "")

    def __str__(self) -> str:
        example_lines = [
            f"    {line}" for violation in self.violations[:SHOWN_MAX] for line in str(violation).splitlines()
        ]
        return "\n".join([f"{self.word:<9} {self.name:<22} {self.summary}", *example_lines])


@dataclass(frozen=True, slots=True)
class Verdict:
    """The results of all checkers. A verdict is truthy if there are no violations."""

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
        """Return a JSON-serializable summary."""
        checks = {
            result.name: {
                "checked": result.checked,
                "violations": len(result.violations),
                "examples": list(map(str, result.violations[:SHOWN_MAX])),
            }
            for result in self.results
        }
        return {"ok": self.ok, "checks": checks}

    def __bool__(self) -> bool:
        return self.ok

    def __str__(self) -> str:
        return "\n".join(map(str, self.results))
