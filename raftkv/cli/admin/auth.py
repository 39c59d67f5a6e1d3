"""The commands `auth`, `user` and `role`, with etcdctl's options and output."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

import click

from raftkv._pb import auth_pb2
from raftkv.cli.common.calls import call_cluster
from raftkv.cli.common.hints import with_connection
from raftkv.cli.common.options import Settings, SuggestingGroup, client_command
from raftkv.cli.common.passwords import hide_password, hide_password_in_name, read_new_password
from raftkv.cli.common.ranges import all_option, check_all_keys_are_meant, parse_key_range
from raftkv.cli.printing import output
from raftkv.cli.printing.answers import print_response
from raftkv.client.for_cli import (
    FROM_KEY,
    PERMISSION_TYPES,
    Access,
    InvalidRequest,
    RoutingPurpose,
    check_nonempty_text,
    methods,
    prefix_end,
    split_user,
)

# The name of both the superuser and the role that grants all permissions.
ROOT = "root"


def _validate_name(ctx: click.Context, param: click.Parameter, value: str) -> str:
    """Reject a user or role name that is empty or is not valid UTF-8. This is a click callback."""
    # click sets `resilient_parsing` during shell completion, when arguments must not be validated.
    if not ctx.resilient_parsing:
        check_nonempty_text(param.human_readable_name, value)
    return value


_user_argument = click.argument("user_name", metavar="USER", callback=_validate_name)
_role_argument = click.argument("role_name", metavar="ROLE", callback=_validate_name)
# --interactive exists for scripts written for etcdctl. If it is false, a password prompt asks for no confirmation.
_interactive_option = click.option("--interactive", type=bool, default=True, hidden=True)
_prefix_option = click.option("--prefix", is_flag=True, help="All keys that begin with KEY.")
_from_key_option = click.option("--from-key", is_flag=True, help="All keys greater than or equal to KEY.")


# ---- auth ----


@click.group(cls=SuggestingGroup)
def auth() -> None:
    """Enable or disable authentication. Run `raftkv user add root` first."""


@auth.command()
@client_command
def enable(settings: Settings) -> None:
    """Require clients to authenticate. The user root must exist; it is granted the role root."""
    request = auth_pb2.AuthEnableRequest()
    try:
        response = call_cluster(settings, methods.AUTH_ENABLE, request, RoutingPurpose.WRITE)
    except InvalidRequest as error:
        if error.code == "ROOT_USER_MISSING":
            remedy = with_connection("add it with `raftkv user add root`")
            raise click.ClickException(f"{error.message}; {remedy}") from None
        if error.code != "ROOT_ROLE_MISSING":
            raise
        # The user "root" lacks the role "root". Create the role if necessary, grant it, and retry.
        if ROOT not in call_cluster(settings, methods.ROLE_LIST, auth_pb2.AuthRoleListRequest()).roles:
            call_cluster(settings, methods.ROLE_ADD, auth_pb2.AuthRoleAddRequest(name=ROOT), RoutingPurpose.WRITE)
        call_cluster(
            settings,
            methods.USER_GRANT_ROLE,
            auth_pb2.AuthUserGrantRoleRequest(user=ROOT, role=ROOT),
            RoutingPurpose.WRITE,
        )
        response = call_cluster(settings, methods.AUTH_ENABLE, request, RoutingPurpose.WRITE)
    print_response(settings, response, ["Authentication Enabled"])


@auth.command()
@client_command
def disable(settings: Settings) -> None:
    """Give all clients full access. Users and roles are kept."""
    _write_and_confirm(settings, methods.AUTH_DISABLE, auth_pb2.AuthDisableRequest(), "Authentication Disabled")


@auth.command()
@client_command
def status(settings: Settings) -> None:
    """Show whether authentication is on."""
    response = call_cluster(settings, methods.AUTH_STATUS, auth_pb2.AuthStatusRequest())
    enabled = str(response.enabled).lower()
    revision = str(response.authRevision)
    lines = [f"Authentication Status: {enabled}", f"AuthRevision: {revision}"]
    print_response(settings, response, lines, ("Enabled", "AuthRevision"), [(response.enabled, response.authRevision)])


# ---- user ----


@click.group(cls=SuggestingGroup)
def user() -> None:
    """Manage users. Users get their permissions from their roles."""


# If the command line contains a password, the `hide_password` callbacks remove it from what `ps` shows.
@user.command("add")
@click.argument("user_name", metavar="USER", callback=hide_password_in_name)
@click.option("--no-password", is_flag=True, help="Authenticate only by a client certificate with common name USER.")
@click.option("--new-user-password", callback=hide_password, help="The password. Stdin is safer than this flag.")
@_interactive_option
@client_command
def user_add(
    settings: Settings, user_name: str, no_password: bool, new_user_password: str | None, interactive: bool
) -> None:
    """Add a user. Prompts for the password on a terminal; otherwise reads it from the first line of stdin."""
    if no_password and new_user_password is not None:
        raise click.UsageError("--no-password and --new-user-password are mutually exclusive; choose one")
    # USER may have the form NAME:PASSWORD. It is split only if no option has supplied the password.
    name, password = split_user(user_name, "" if no_password else new_user_password)
    check_nonempty_text("USER", name)
    if password is None:
        password = read_new_password(name, interactive=interactive)
    if not no_password:
        check_nonempty_text("password", password)
    options = auth_pb2.UserAddOptions(no_password=no_password)
    request = auth_pb2.AuthUserAddRequest(name=name, password=password, options=options)
    _write_and_confirm(settings, methods.USER_ADD, request, f"User {name} created")


@user.command()
@_user_argument
@_interactive_option
@client_command
def passwd(settings: Settings, user_name: str, interactive: bool) -> None:
    """Change a user's password. Prompts for it on a terminal; otherwise reads it from the first line of stdin."""
    password = read_new_password(user_name, interactive=interactive)
    request = auth_pb2.AuthUserChangePasswordRequest(name=user_name, password=password)
    _write_and_confirm(settings, methods.USER_CHANGE_PASSWORD, request, "Password updated")


@user.command("delete")
@_user_argument
@client_command
def user_delete(settings: Settings, user_name: str) -> None:
    """Delete a user."""
    _write_and_confirm(
        settings, methods.USER_DELETE, auth_pb2.AuthUserDeleteRequest(name=user_name), f"User {user_name} deleted"
    )


@user.command("get")
@_user_argument
@click.option("--detail", is_flag=True, help="Show the permissions of each role too.")
@client_command
def user_get(settings: Settings, user_name: str, detail: bool) -> None:
    """Show the roles of a user."""
    response = call_cluster(settings, methods.USER_GET, auth_pb2.AuthUserGetRequest(name=user_name))
    lines = [f"User: {user_name}", *([] if detail else [" ".join(("Roles:", *response.roles))])]
    print_response(settings, response, lines, ("Role",), [(name,) for name in response.roles])
    for name in response.roles if detail else ():
        if settings.output != "json":
            click.echo()
        _show_role(settings, name)


@user.command("list")
@client_command
def user_list(settings: Settings) -> None:
    """List all users."""
    response = call_cluster(settings, methods.USER_LIST, auth_pb2.AuthUserListRequest())
    print_response(settings, response, response.users, ("User",), [(name,) for name in response.users])


@user.command("grant-role")
@_user_argument
@_role_argument
@client_command
def grant_role(settings: Settings, user_name: str, role_name: str) -> None:
    """Grant a role to a user."""
    request = auth_pb2.AuthUserGrantRoleRequest(user=user_name, role=role_name)
    _write_and_confirm(settings, methods.USER_GRANT_ROLE, request, f"Role {role_name} is granted to user {user_name}")


@user.command("revoke-role")
@_user_argument
@_role_argument
@client_command
def revoke_role(settings: Settings, user_name: str, role_name: str) -> None:
    """Revoke a role from a user."""
    request = auth_pb2.AuthUserRevokeRoleRequest(name=user_name, role=role_name)
    _write_and_confirm(
        settings, methods.USER_REVOKE_ROLE, request, f"Role {role_name} is revoked from user {user_name}"
    )


# ---- role ----


@click.group(cls=SuggestingGroup)
def role() -> None:
    """Manage roles. A role grants read or write access to key ranges. The role root grants all permissions."""


@role.command("add")
@_role_argument
@client_command
def role_add(settings: Settings, role_name: str) -> None:
    """Add a role without permissions."""
    _write_and_confirm(
        settings, methods.ROLE_ADD, auth_pb2.AuthRoleAddRequest(name=role_name), f"Role {role_name} created"
    )


@role.command("delete")
@_role_argument
@client_command
def role_delete(settings: Settings, role_name: str) -> None:
    """Delete a role and revoke it from all users."""
    _write_and_confirm(
        settings, methods.ROLE_DELETE, auth_pb2.AuthRoleDeleteRequest(role=role_name), f"Role {role_name} deleted"
    )


@role.command("get")
@_role_argument
@client_command
def role_get(settings: Settings, role_name: str) -> None:
    """Show the permissions of a role."""
    _show_role(settings, role_name)


@role.command("list")
@client_command
def role_list(settings: Settings) -> None:
    """List all roles."""
    response = call_cluster(settings, methods.ROLE_LIST, auth_pb2.AuthRoleListRequest())
    print_response(settings, response, response.roles, ("Role",), [(name,) for name in response.roles])


@role.command("grant-permission")
@_role_argument
@click.argument("access", type=click.Choice(tuple(PERMISSION_TYPES), case_sensitive=False))
@click.argument("key")
@click.argument("range_end", required=False)
@_prefix_option
@_from_key_option
@all_option
@client_command
def grant_permission(
    settings: Settings,
    role_name: str,
    access: Access,
    key: str,
    range_end: str | None,
    prefix: bool,
    from_key: bool,
    allow_all: bool,
) -> None:
    """Let a role read or write a key, a range or a prefix. For all keys, write `'' --prefix --all`."""
    check_all_keys_are_meant(key, is_open_ended=prefix or from_key or bool(range_end), allow_all=allow_all)
    start, end = _permission_range(key, range_end, prefix, from_key)
    permission = auth_pb2.Permission(permType=PERMISSION_TYPES[access], key=start, range_end=end)
    request = auth_pb2.AuthRoleGrantPermissionRequest(name=role_name, perm=permission)
    _write_and_confirm(settings, methods.ROLE_GRANT_PERMISSION, request, f"Role {role_name} updated")


@role.command("revoke-permission")
@_role_argument
@click.argument("key")
@click.argument("range_end", required=False)
@_prefix_option
@_from_key_option
@client_command
def revoke_permission(
    settings: Settings, role_name: str, key: str, range_end: str | None, prefix: bool, from_key: bool
) -> None:
    """Revoke a permission from a role. Specify the same key or range as when the permission was granted."""
    start, end = _permission_range(key, range_end, prefix, from_key)
    request = auth_pb2.AuthRoleRevokePermissionRequest(role=role_name, key=start, range_end=end)
    keys = f"{'range' if end else 'key'} {_range_text(settings, start, end)}"
    _write_and_confirm(
        settings, methods.ROLE_REVOKE_PERMISSION, request, f"Permission of {keys} is revoked from role {role_name}"
    )


def _permission_range(key: str, range_end: str | None, prefix: bool, from_key: bool) -> tuple[bytes, bytes]:
    """Return the `key` and `range_end` fields of a permission."""
    start, end = parse_key_range(key, range_end, prefix=prefix, from_key=from_key)
    if not start and not end:
        raise click.BadParameter("must not be empty", param_hint="KEY")
    return start or FROM_KEY, end


# ---- output ----


def _write_and_confirm(settings: Settings, method: methods.Method[Any, Any], request: Any, confirmation: str) -> None:
    print_response(settings, call_cluster(settings, method, request, RoutingPurpose.WRITE), [confirmation])


def _show_role(settings: Settings, name: str) -> None:
    try:
        response = call_cluster(settings, methods.ROLE_GET, auth_pb2.AuthRoleGetRequest(role=name))
    except InvalidRequest as error:
        if name != ROOT or error.code != "ROLE_NOT_FOUND":
            raise
        # The root role can be granted even if it was never created with `role add`.
        full_access = auth_pb2.Permission(permType=auth_pb2.Permission.READWRITE, range_end=FROM_KEY)
        response = auth_pb2.AuthRoleGetResponse(perm=[full_access])
    rows = [
        (auth_pb2.Permission.Type.Name(permission.permType), permission.key, permission.range_end)
        for permission in response.perm
    ]
    print_response(
        settings, response, _role_lines(settings, name, response.perm), ("PermType", "Key", "RangeEnd"), rows
    )


def _role_lines(settings: Settings, name: str, permissions: Sequence[auth_pb2.Permission]) -> Iterator[str]:
    yield f"Role {name}"
    for title, kind in (("KV Read:", auth_pb2.Permission.READ), ("KV Write:", auth_pb2.Permission.WRITE)):
        yield title
        for permission in permissions:
            if permission.permType in (kind, auth_pb2.Permission.READWRITE):
                is_prefix = permission.key and permission.range_end == prefix_end(permission.key)
                note = f" (prefix {output.printable_text(permission.key, hex_=settings.hex)})" if is_prefix else ""
                yield f"\t{_range_text(settings, permission.key, permission.range_end)}{note}"


def _range_text(settings: Settings, start: bytes, end: bytes) -> str:
    start_text, end_text = (output.printable_text(key, hex_=settings.hex) for key in (start, end))
    if not end:
        return start_text
    return f"[{start_text}, <open ended>" if end == FROM_KEY else f"[{start_text}, {end_text})"
