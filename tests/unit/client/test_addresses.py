"""Endpoints from arguments, the environment and URLs."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftkv.client import AsyncClient, Client, ConfigError
from raftkv.client.connections.addresses import parse_endpoint, parse_url, resolve_endpoints


@pytest.mark.parametrize(
    ("text", "normal"),
    [
        ("127.0.0.1:2379", "127.0.0.1:2379"),
        ("localhost", "localhost:2379"),
        (" node-1.example.com:12379 ", "node-1.example.com:12379"),
        ("http://h:1", "h:1"),
        ("http://h:1/", "h:1"),
        ("[::1]:2379", "[::1]:2379"),
        ("[fe80::1%eth0]", "[fe80::1%eth0]:2379"),
        ("my_service:80", "my_service:80"),
        ("h:65535", "h:65535"),
    ],
)
def test_endpoints_are_normalised(text, normal):
    assert parse_endpoint(text) == normal
    assert parse_endpoint(normal) == normal


@pytest.mark.parametrize(
    "text",
    [
        "", " ", "h:", "h:0", "h:65536", "h:-1", "h:http", "h:99999999999", ":2379", "::1", "a:b:c", "[::1", "[::1]x",
        "[nonsense]:1", "h h:1", "h\n:1", "https://h:1", "ftp://h:1", "http://", "h/path:1", "h:1/path", "-h:1", "h:²",
        "\udcff:1",
    ],
)  # fmt: skip
def test_a_malformed_endpoint_is_named(text):
    with pytest.raises(ConfigError) as caught:
        parse_endpoint(text, "endpoints")
    assert caught.value.field == "endpoints"
    assert repr(text) in str(caught.value)


@given(st.text())
def test_any_text_is_an_endpoint_or_a_config_error(text):
    try:
        normal = parse_endpoint(text)
    except ConfigError:
        return
    assert parse_endpoint(normal) == normal


def test_the_environment_is_asked_in_order():
    """The argument wins over RAFTKV_ENDPOINTS, which wins over ETCDCTL_ENDPOINTS. A blank variable counts as unset."""
    both = {"RAFTKV_ENDPOINTS": "a:1,b:2", "ETCDCTL_ENDPOINTS": "c:3"}
    assert resolve_endpoints(None, both) == ("a:1", "b:2")
    assert resolve_endpoints(None, {"ETCDCTL_ENDPOINTS": "http://c:3"}) == ("c:3",)
    assert resolve_endpoints(None, {"RAFTKV_ENDPOINTS": "  "}) == ("127.0.0.1:2379",)
    assert resolve_endpoints("d:4", both) == ("d:4",)
    with pytest.raises(ConfigError) as caught:
        resolve_endpoints(None, {"RAFTKV_ENDPOINTS": "a:1,b:x"})
    assert caught.value.field == "RAFTKV_ENDPOINTS"


def test_repeated_endpoints_count_once_and_none_is_an_error():
    assert resolve_endpoints(["a:1", "a:1", "http://a:1", "b:1"]) == ("a:1", "b:1")
    with pytest.raises(ConfigError):
        resolve_endpoints([])
    with pytest.raises(ConfigError):
        resolve_endpoints([5])  # type: ignore[list-item]


def test_a_url_says_endpoints_namespace_and_options():
    parsed = parse_url("raftkv://h1:1,h2/team%2Fa/?timeout=2&routing=leader")
    assert parsed.endpoints == ("h1:1", "h2:2379")
    assert parsed.namespace == "team/a/"
    assert parsed.options == {"timeout": "2", "routing": "leader"}


@pytest.mark.parametrize("make", [AsyncClient, AsyncClient.from_url])
def test_arguments_override_a_url(make):
    """A URL supplies the settings that no keyword argument gives. `_settings` returns those in effect."""
    url = "raftkv://web:pass@h1:1/ns/?timeout=2&consistency=serializable"
    from_url = {"endpoints": ("h1:1",), "namespace": b"ns/", "consistency": "serializable", "password": "pass"}
    assert make(url)._settings().items() >= from_url.items()
    assert make(url)._settings()["timeout"].total == 2
    given = {"namespace": b"", "consistency": "linearizable", "password": "other"}
    assert make(url, **given)._settings().items() >= given.items()
    assert make(url, timeout=5)._settings()["timeout"].total == 5


@pytest.mark.parametrize("make", [AsyncClient, AsyncClient.from_url, Client, Client.from_url])
def test_a_path_that_ends_in_a_letter_or_a_digit_is_refused_with_both_remedies(make):
    """The prefix `shop` would cover the keys of `shop2`."""
    for path in ("shop", "shop2", "a/b", "caf%C3%A9"):
        with pytest.raises(ConfigError, match=r"separator, as in '.+/'.* pass namespace='"):
            make(f"raftkv://h1:1/{path}?timeout=2", namespace=None)
    assert make("raftkv://h1:1/shop/").namespace == b"shop/"
    assert make("raftkv://h1:1/shop:").namespace == b"shop:"
    assert make("raftkv://h1:1/shop", namespace="shop").namespace == b"shop"


@pytest.mark.parametrize("variable", ["RAFTKV_ENDPOINTS", "ETCDCTL_ENDPOINTS"])
def test_the_variable_takes_the_same_urls_as_the_constructor(monkeypatch, variable):
    monkeypatch.delenv("RAFTKV_ENDPOINTS", raising=False)
    monkeypatch.setenv("RAFTKV_USER", "other")
    monkeypatch.setenv("RAFTKV_PASSWORD", "from the variable")
    url = "raftkv://web:pass@h1:1,h2:2/ns/?timeout=2&consistency=serializable&routing=any"
    monkeypatch.setenv(variable, url)
    assert AsyncClient().__getstate__() == AsyncClient(url).__getstate__()
    assert AsyncClient(namespace="mine/").namespace == b"mine/"
    assert AsyncClient("h3:3").namespace == b""
    # The other variables supply what the URL leaves out.
    monkeypatch.setenv(variable, "raftkv://h1:1/")
    assert AsyncClient().__getstate__()["user"] == "other"
    monkeypatch.setenv(variable, "raftkv://web@h1:1/")
    assert AsyncClient().__getstate__().items() >= {"user": "web", "password": "from the variable"}.items()
    monkeypatch.setenv(variable, "raftkv://web:secret@h1:1/shop")
    with pytest.raises(ConfigError, match=f"^{variable}: the path 'shop' ends in a letter"):
        AsyncClient()


@pytest.mark.parametrize(
    ("url", "problem"),
    [
        ("http://h:1/", "scheme"),
        ("raftkv://user:secret@h:x/", "port"),
        ("raftkv://user:secret@[::1", "url"),
        ("raftkv://user:secret/x@h:1/", "%2F"),
        ("raftkv://user:1/secret@h:1", "ends in a letter or a digit"),
        ("raftkv://user:secret@h:1/shop", "ends in a letter or a digit"),
        ("raftkv://user:1?timeout=secret@h:1/", "%3F"),
        ("raftkv://user:x#secret@h:1/", "%23"),
        ("raftkv://user:1?secret@h:1/", "%3F"),
        ("raftkv://user:secret%ff@h:1/", "password: is not UTF-8"),
        ("raftkv://:secret@h:1/", "user: must not be empty"),
        ("raftkv://secret@h:1/", "password: missing"),
        ("user:secret@h:1", "expected raftkv://"),
        ("raftkv://h:1/?timeuot=2", "did you mean 'timeout'"),
        ("raftkv://h:1/?timeout=2&timeout=3", "twice"),
        ("raftkv://h:1/?timeout=soon", "not a number"),
        ("raftkv://h:1/?timeout=-1", "above 0"),
        ("raftkv://h:1/?routing=moon", "routing"),
        ("raftkv://h:1/#x", "fragment"),
        ("raftkv://h:x/", "port"),
        ("raftkv://[::1", "url"),
    ],
)
def test_what_is_wrong_in_a_url_is_named_and_no_password_is_shown(url, problem):
    with pytest.raises(ConfigError) as caught:
        AsyncClient.from_url(url)
    assert problem in str(caught.value)
    assert "secret" not in str(caught.value)


@pytest.mark.parametrize(
    ("settings", "field"),
    [
        ({"timeout": 0}, "timeout"),
        ({"timeout": float("nan")}, "timeout"),
        ({"timeout": "1"}, "timeout"),
        ({"routing": "best"}, "routing"),
        ({"consistency": "eventual"}, "consistency"),
        ({"lost_after_s": -1}, "lost_after_s"),
        ({"event_hooks": {"leader_changed": print}}, "event_hooks"),
        ({"event_hooks": {"leader": 5}}, "event_hooks"),
    ],
)
def test_every_wrong_setting_is_named(settings, field):
    with pytest.raises(ConfigError) as caught:
        AsyncClient("h:1", **settings)
    assert caught.value.field == field
