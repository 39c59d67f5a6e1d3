"""An operator who knows only what `raftkv doctor` prints."""

from __future__ import annotations

import json
import re
import shlex

from tests.support.commands import ask_raftkv
from tests.support.waiting import until


class Operator:
    """Runs the real `raftkv doctor`, and carries out the remedies exactly as it prints them.

    `wait` polls a condition. For a cluster in virtual time, pass a replacement for `until`.
    """

    def __init__(self, endpoints, wait=until):
        self.endpoints, self._wait = list(endpoints), wait
        self.findings = {}
        """The findings of doctor's last run, by name."""

    def ask(self, *words):
        return ask_raftkv(",".join(self.endpoints), *words)

    def examine(self):
        """Run doctor, and return its findings by name."""
        self.findings = {each["name"]: each for each in json.loads(self.ask("doctor", "-o", "json")[1])["findings"]}
        return self.findings

    def find(self, name):
        """Wait until doctor reports `name`. Later calls of `run` follow its remedy."""
        self.wait_until(lambda: name in self.examine(), name)
        self.finding = self.findings[name]
        return self.finding

    def is_told(self, text):
        """Assert that the remedy asks for what the test is about to do by hand."""
        assert text.lower() in self.finding["remedy"].lower()

    def run(self, start, *, codes=(0,), **placeholders):
        """Run the remedy's command that begins with `raftkv START` as it is printed, and return its output."""
        commands = re.findall(r"`raftkv ([^`]*)`", self.finding["remedy"])
        (command,) = [each for each in commands if each.startswith(start)]
        code, out, error = self.ask(*(placeholders.get(word, word) for word in shlex.split(command)))
        assert code in codes, f"raftkv {command}: {code}\n{out}{error}"
        return out + error

    def compact(self):
        """Follow a remedy that says to look up the latest revision and to compact the history up to it."""
        statuses = json.loads(self.run("endpoint status"))
        self.run("compact", REVISION=max(each["Status"]["header"]["revision"] for each in statuses))

    def sees_it_clear(self, *remaining):
        """Wait until doctor finds no problem but the `remaining` ones."""

        def is_clear():
            return {name for name, each in self.examine().items() if each["severity"] != "note"} <= set(remaining)

        self.wait_until(is_clear, "a healthy cluster")
        assert self.finding["name"] not in self.findings

    def wait_until(self, condition, what):
        """Wait until `condition` holds. If it never does, fail with doctor's latest findings."""
        try:
            self._wait(condition)
        except AssertionError as error:
            raise AssertionError(f"expected {what}, but doctor finds {self.findings}") from error
