"""`raftkv cron` rejects bad arguments before it connects."""

from __future__ import annotations

import pytest

from raftkv.cli.common import environment
from tests.support.commands import call_raftkv
from tests.support.ports import own_port


@pytest.mark.parametrize(
    ("words", "code", "text"),
    [
        (["job", "@daily"], 2, "Missing argument"),
        (["--", "job", "@daily", "true"], 2, "exactly NAME and SCHEDULE go before --"),
        (["job", "@daily", "true"], 2, "COMMAND goes after --"),
        (["job", "@daily", "ls", "-l"], 2, "COMMAND goes after --"),
        (["job", "30", "2", "a", "b", "c", "--", "true"], 2, "quote the schedule"),
        (["@daily", "--", "echo", "unset name"], 2, "exactly NAME and SCHEDULE go before --"),
        (["", "@daily", "--", "true"], 2, "NAME: b'' must not be empty"),
        (["a/.b", "@daily", "--", "true"], 2, "NAME: b'a/.b' has a segment starting with '.'"),
        (["job", "", "--", "true"], 2, "SCHEDULE: '' is not like"),
        (["job", "61 * * * *", "--", "true"], 2, "SCHEDULE: '61 * * * *' is not like"),
        (["job", "@reboot", "--", "true"], 2, "SCHEDULE: '@reboot' is none of"),
        (["job", "@every", "--", "true"], 2, "SCHEDULE: '@every' is not like '@every 90s'"),
        (["job", "@every 5 m", "--", "true"], 2, "SCHEDULE: '@every 5 m' is not like"),
        (["job", "@every 1ms", "--", "true"], 2, "SCHEDULE: 0.001 is less than 0.01 s"),
        (["job", "@every 99999999h", "--", "true"], 2, "is more than 10000000000 s"),
        (["job", "@every 5s", "--timezone", "UTC", "--", "true"], 2, "--timezone: does not apply"),
        (["job", "@daily", "--timezone", "Berlin", "--", "true"], 2, "--timezone: 'Berlin' is not a time zone"),
        (["job", "@daily", "--max-lateness", "soon", "--", "true"], 2, "'--max-lateness': 'soon' is not a duration"),
        (["job", "@daily", "--", "no such program"], 127, "no such program: command not found"),
    ],
)
def test_bad_arguments(words: list[str], code: int, text: str) -> None:
    """Each row has the words after `raftkv cron`, the exit code, and a part of the error. No node is running."""
    ended, _, error = call_raftkv("--endpoints", f"127.0.0.1:{own_port()}", "cron", *words)
    assert ended == code, error
    assert text in error.decode(), error


def test_a_node_that_a_job_starts_does_not_suspect_the_variables_of_the_job() -> None:
    """`raftkv cron` sets these variables for its command. A node must not warn of them as misspelt settings."""
    variables = {"RAFTKV_JOB": "backup", "RAFTKV_JOB_TIME": "2026-03-02T01:30:00+00:00"}
    suspects = environment.find_suspects(
        settings=["join"], given=[], node="n1", environment=variables, flag_of_variable=lambda _: None
    )
    assert suspects == []
