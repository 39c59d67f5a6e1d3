"""Warnings about environment variables that were probably meant as settings."""

from __future__ import annotations

import os

import pytest

from raftkv.cli.common.environment import find_suspects, misspelling_warnings, unquote_values
from raftkv.cli.node.command import _SETTINGS
from raftkv.cli.node.etcd_settings import flag_of_variable

MEMBERS = "n1=a:1,n2=b:1"


def found(given: tuple[str, ...] = ("name", "data_dir"), **environment: str) -> list[tuple[str, bool]]:
    """Return the warnings of the node n1 about `environment`, if the user has set the settings in `given`.

    Each warning is a text, and whether it keeps a new node from starting. It does so if the variable was probably meant
    to supply a setting that is missing.
    """
    suspects = find_suspects(_SETTINGS, given, "n1", environment, flag_of_variable)
    return [(each.text, each.blocks_first_start) for each in suspects]


@pytest.mark.parametrize(
    ("name", "value", "near"),
    [
        ("RAFTKV_INITIALCLUSTER", MEMBERS, "RAFTKV_INITIAL_CLUSTER"),
        ("RAFTKV_INITAL_CLUSTER", "n1", "RAFTKV_INITIAL_CLUSTER"),
        # Here the value tells which setting was meant.
        ("RAFTKV_CLUSTER", MEMBERS, "RAFTKV_INITIAL_CLUSTER"),
        ("RAFTKV_INITIAL_CLUSTER_TOKN", "x", "RAFTKV_INITIAL_CLUSTER_TOKEN"),
        ("raftkv_initial_cluster", MEMBERS, "RAFTKV_INITIAL_CLUSTER"),
        ("\ufeffRAFTKV_INITIAL_CLUSTER", MEMBERS, "RAFTKV_INITIAL_CLUSTER"),
        ("RAFTKV_ELECTON_MS", "900", "RAFTKV_ELECTION_MS"),
    ],
)
def test_a_misspelt_setting_is_named_with_the_right_one(name: str, value: str, near: str) -> None:
    ((text, blocks_start),) = found(**{name: value})
    assert repr(name) in text
    assert f"did you mean {near}?" in text
    assert blocks_start


def test_a_misspelt_variable_is_harmless_if_the_setting_is_given() -> None:
    ((_, blocks_start),) = found(("name", "data_dir", "initial_cluster"), RAFTKV_INITIALCLUSTER=MEMBERS)
    assert not blocks_start


def test_a_variable_of_another_tool_gives_only_a_warning() -> None:
    ((text, blocks_start),) = found(RAFTKV_VERSION="1.2")
    assert "'RAFTKV_VERSION' is not a raftkv variable" in text
    assert not blocks_start


def test_known_variables_and_those_of_kubernetes_give_no_warning() -> None:
    assert not found(
        RAFTKV_TICK_MS="10",
        RAFTKV_ENDPOINTS="a:1",
        RAFTKV_SERVICE_HOST="10.0.0.1",
        RAFTKV_SERVICE_PORT="2379",
        RAFTKV_SERVICE_PORT_CLIENT="2379",
        RAFTKV_PORT="tcp://10.0.0.1:2379",
        RAFTKV_PORT_2379_TCP="tcp://10.0.0.1:2379",
        RAFTKV_PORT_2379_TCP_PROTO="tcp",
        RAFTKV_CLIENT_SERVICE_HOST="10.0.0.1",
        RAFTKV_CLIENT_PORT="tcp://10.0.0.1:2379",
        RAFTKV_0_PORT_2379_TCP_ADDR="10.0.0.1",
        HOME="/root",
    )
    # Kubernetes sets a variable of this name to a URL, so a bare number comes from the user.
    assert found(RAFTKV_PORT="2379") != []


def test_a_variable_that_etcd_lacks_stops_a_node_only_if_it_lists_its_members() -> None:
    ((text, blocks_start),) = found(ETCD_INITAL_CLUSTER=MEMBERS)
    assert "did you mean ETCD_INITIAL_CLUSTER?" in text
    assert blocks_start
    assert found(ETCD_VERSION="3.5.9") == [("'ETCD_VERSION' is not a setting of etcd, and is ignored", False)]
    assert not found(ETCD_NAME="n1", ETCD_PORT="tcp://10.0.0.1:2379", ETCD_SERVICE_HOST="10.0.0.1")


def test_a_command_says_which_variable_was_meant() -> None:
    """A client command warns of a near miss, unless the setting was given by a flag or by the right variable."""
    (text,) = misspelling_warnings((), {"RAFTKV_ENDPOINT": "a:1", "RAFTKV_VERSION": "1", "RAFTKV_DATA_DIR": "d"})
    assert text == "RAFTKV_ENDPOINT is not a raftkv variable; did you mean RAFTKV_ENDPOINTS?"
    assert not misspelling_warnings(("endpoints",), {"RAFTKV_ENDPOINT": "a:1"})
    assert not misspelling_warnings((), {"RAFTKV_ENDPOINT": "a:1", "RAFTKV_ENDPOINTS": "b:1"})


def test_an_empty_variable_gives_a_warning_if_the_node_forms_its_own_cluster() -> None:
    ((text, blocks_start),) = found(RAFTKV_INITIAL_CLUSTER="")
    assert "RAFTKV_INITIAL_CLUSTER is empty" in text
    assert not blocks_start
    assert not found(("initial_cluster",), RAFTKV_JOIN="")


def test_values_lose_their_quotes_but_for_the_keys_of_locks(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("RAFTKV_DATA_DIR", "ETCDCTL_ENDPOINTS", "RAFTKV_LOCK_KEY", "OTHER"):
        monkeypatch.setenv(name, '"a b"')
    unquote_values()
    assert [os.environ[name] for name in ("RAFTKV_DATA_DIR", "ETCDCTL_ENDPOINTS")] == ["a b", "a b"]
    assert [os.environ[name] for name in ("RAFTKV_LOCK_KEY", "OTHER")] == ['"a b"', '"a b"']
