"""Auth over the wire: the answers of a cluster without users and roles.

`served` is one real, empty node (revision 1) with a grpcio channel. `three` is a cluster in virtual time, of which
`lose_leader` freezes two nodes and returns the third. `failure` returns the error of a call.
"""

from __future__ import annotations

from typing import Any

import grpc
import pytest

from raftkv._pb import auth_pb2 as pb
from raftkv.server.health.service import HealthService
from tests.unit.server.served import Served, failure, lose_leader, trailers

Code = grpc.StatusCode
SERVICE = pb.DESCRIPTOR.services_by_name["Auth"]


async def ask(served: Served, name: str, request: Any, package: str = "etcdserverpb") -> Any:
    response = getattr(pb, SERVICE.methods_by_name[name].output_type.name)
    call = served.channel.unary_unary(
        f"/{package}.Auth/{name}",
        request_serializer=type(request).SerializeToString,
        response_deserializer=response.FromString,
    )
    return await call(request)


@pytest.mark.parametrize("package", ["etcdserverpb", "raftkv.v1"])
async def test_auth_is_off_and_there_are_no_users(served: Served, package: str) -> None:
    status = await ask(served, "AuthStatus", pb.AuthStatusRequest(), package)
    assert status.enabled is False
    assert status.authRevision == 1
    assert status.header.member_id == served.node.node_id
    assert status.header.revision == 1
    assert list((await ask(served, "UserList", pb.AuthUserListRequest(), package)).users) == []
    assert list((await ask(served, "RoleList", pb.AuthRoleListRequest(), package)).roles) == []
    assert (await ask(served, "AuthDisable", pb.AuthDisableRequest(), package)).header.revision == 1


REFUSED = [
    ("Authenticate", pb.AuthenticateRequest(name="u", password="p"), "authentication is not enabled"),
    ("UserGet", pb.AuthUserGetRequest(name="u"), "user name not found"),
    ("UserDelete", pb.AuthUserDeleteRequest(name="u"), "user name not found"),
    ("UserChangePassword", pb.AuthUserChangePasswordRequest(name="u", password="p"), "user name not found"),
    ("UserGrantRole", pb.AuthUserGrantRoleRequest(user="u", role="r"), "user name not found"),
    ("UserRevokeRole", pb.AuthUserRevokeRoleRequest(name="u", role="r"), "user name not found"),
    ("RoleGet", pb.AuthRoleGetRequest(role="r"), "role name not found"),
    ("RoleDelete", pb.AuthRoleDeleteRequest(role="r"), "role name not found"),
    ("RoleGrantPermission", pb.AuthRoleGrantPermissionRequest(name="r", perm={"key": b"k"}), "role name not found"),
    ("RoleRevokePermission", pb.AuthRoleRevokePermissionRequest(role="r"), "role name not found"),
]


@pytest.mark.slow
@pytest.mark.parametrize(("name", "request_", "text"), REFUSED, ids=[name for name, _, _ in REFUSED])
async def test_users_and_roles_are_not_found_as_in_etcd(served: Served, name: str, request_: Any, text: str) -> None:
    error = await failure(ask(served, name, request_))
    assert (error.code(), error.details()) == (Code.FAILED_PRECONDITION, f"etcdserver: {text}")
    assert trailers(error)["raftkv-executed"] == "no"


async def test_a_cluster_that_never_had_users_says_so_without_a_leader(three: list[Served]) -> None:
    served = await lose_leader(three, 60)
    await ask(served, "AuthStatus", pb.AuthStatusRequest())
    await ask(served, "UserList", pb.AuthUserListRequest())
    await ask(served, "RoleList", pb.AuthRoleListRequest())
    error = await failure(ask(served, "Authenticate", pb.AuthenticateRequest(name="u")))
    assert error.details() == "etcdserver: authentication is not enabled"


async def test_empty_names_are_refused(served: Served) -> None:
    error = await failure(ask(served, "UserAdd", pb.AuthUserAddRequest(password="p")))
    assert (error.code(), error.details()) == (Code.INVALID_ARGUMENT, "etcdserver: user name is empty")
    error = await failure(ask(served, "RoleAdd", pb.AuthRoleAddRequest()))
    assert (error.code(), error.details()) == (Code.INVALID_ARGUMENT, "etcdserver: role name is empty")


def test_every_method_is_served(served: Served) -> None:
    served_names = {name.rpartition("/")[2] for name in served.services.counts if name.startswith("raftkv.v1.Auth/")}
    assert served_names == set(SERVICE.methods_by_name)


def test_health_knows_every_service(served: Served) -> None:
    assert "etcdserverpb.Auth" in served.services.names
    assert all(HealthService().status(name) is not None for name in served.services.names)


async def add_root(served: Served, **fields: Any) -> None:
    await ask(served, "UserAdd", pb.AuthUserAddRequest(name="root", **fields))
    await ask(served, "UserGrantRole", pb.AuthUserGrantRoleRequest(user="root", role="root"))


async def test_authentication_is_not_enabled_while_roots_password_is_empty(served: Served) -> None:
    """No login with that password succeeds, so nobody could administer the cluster afterwards."""
    await add_root(served, password="")
    error = await failure(ask(served, "AuthEnable", pb.AuthEnableRequest()))
    assert error.code() is Code.INVALID_ARGUMENT
    assert "raftkv user passwd root" in error.details()
    assert not served.node.machine.auth.enabled

    await ask(served, "UserChangePassword", pb.AuthUserChangePasswordRequest(name="root", password="secret"))
    await ask(served, "AuthEnable", pb.AuthEnableRequest())
    assert served.node.machine.auth.enabled


async def test_authentication_is_enabled_for_a_root_that_was_added_without_a_password(served: Served) -> None:
    """That option says that root logs in with a certificate."""
    await add_root(served, options={"no_password": True})
    await ask(served, "AuthEnable", pb.AuthEnableRequest())
    assert served.node.machine.auth.enabled
