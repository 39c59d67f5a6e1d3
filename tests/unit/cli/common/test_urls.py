"""The command line takes a `raftkv://` URL for its endpoints, unless the URL has a namespace."""

import click
import pytest

from raftkv.cli.common.hints import connection_flags
from raftkv.cli.common.options import client_command, client_options
from raftkv.client import ConfigError

URL = "raftkv://web:secret@127.0.0.1:1,127.0.0.1:2/?timeout=2"


@click.group()
@client_options
def group():
    pass


@group.command()
@client_command
def show(settings):
    return settings, connection_flags()


def settings_and_flags(*words):
    """Run a client command that only returns its settings, and the flags that its hints would repeat."""
    return group.main(["show", *words], standalone_mode=False)


def test_a_url_supplies_the_endpoints_the_login_and_the_timeout(monkeypatch):
    monkeypatch.setenv("RAFTKV_ENDPOINTS", URL)
    monkeypatch.setenv("RAFTKV_USER", "other:other")
    settings, _ = settings_and_flags()
    assert settings.endpoints == ("127.0.0.1:1", "127.0.0.1:2")
    assert settings.credentials.user == "web"
    assert settings.credentials.password == "secret"
    assert settings.timeout_s == 2


def test_flags_override_the_url(monkeypatch):
    monkeypatch.setenv("RAFTKV_ENDPOINTS", URL)
    monkeypatch.setenv("RAFTKV_PASSWORD", "of root")
    settings, _ = settings_and_flags("--user=root", "--timeout=9")
    assert settings.credentials.user == "root"
    assert settings.credentials.password == "of root"
    assert settings.timeout_s == 9


def test_a_hint_does_not_repeat_the_password():
    _, flags = settings_and_flags("--endpoints", URL)
    assert flags == {"--endpoints": "raftkv://web@127.0.0.1:1,127.0.0.1:2/?timeout=2"}


@pytest.mark.parametrize(
    ("url", "problem"),
    [
        ("raftkv://web:secret@127.0.0.1:1/shop/", "commands always use whole keys"),
        ("raftkv://web:1/secret@127.0.0.1:1", "commands always use whole keys"),
        ("raftkv://web:secret@127.0.0.1:x", "port"),
        ("raftkv://web:secret@127.0.0.1:1?timeout=-1", "above 0"),
    ],
)
def test_a_refusal_says_why_and_shows_no_password(monkeypatch, url, problem):
    monkeypatch.setenv("RAFTKV_ENDPOINTS", url)
    with pytest.raises(ConfigError, match=f"^RAFTKV_ENDPOINTS: .*{problem}") as raised:
        settings_and_flags()
    assert "secret" not in str(raised.value)
