"""Interprets the errors that a proxy produces itself, which have an HTTP status but no gRPC status.

gRPC maps the status 404 to UNIMPLEMENTED. But a proxy also answers 404 while its route to the nodes is briefly gone,
and nginx does so if it has lost a node in the middle of a call and its error page is missing. So a 404 counts as an
outage, like a 503, unless the method has probably never had a route.
"""

from __future__ import annotations

from dataclasses import replace
from http import HTTPStatus
from typing import Any

from raftkv.client.calls.faults import Fault, FaultKind, fault_from_rpc_error
from raftkv.client.connections.endpoint import Endpoint
from raftkv.client.connections.timing import QUESTION_TIMEOUT_S
from raftkv.client.connections.view import ClusterView
from raftkv.rpc.grpc_library import grpc, rpc_errors


def fault_of_call(error: grpc.aio.AioRpcError, path: str, view: ClusterView[Any]) -> Fault:
    """Return the fault for a failed call of the method at `path`, which has sent a single request."""
    fault = fault_from_rpc_error(error)
    if fault.http_status == HTTPStatus.CONTENT_TOO_LARGE:
        return as_too_large(fault)
    # A proxy in front of etcd has no reason to route the methods that only raftkv has.
    is_expected = has_worked(view) and not (view.is_etcd and path.startswith("/raftkv."))
    return as_unimplemented(fault) if fault.http_status == HTTPStatus.NOT_FOUND and not is_expected else fault


def has_worked(view: ClusterView[Any]) -> bool:
    """Return whether a node has ever responded. If not, a 404 most likely means that the address is wrong."""
    return any(node.member_id for node in view.nodes)


def as_unimplemented(fault: Fault) -> Fault:
    """Return the final fault for a 404 from a proxy that has no route for the method."""
    return replace(fault, kind=FaultKind.INVALID, code="UNIMPLEMENTED", not_executed=True)


def as_too_large(fault: Fault) -> Fault:
    """Return the final fault for a 413 that refers to one request, whose end the proxy has not passed on."""
    text = f"the request exceeds the size limit of a proxy, such as nginx's client_max_body_size ({fault.text})"
    return replace(fault, kind=FaultKind.TOO_LARGE, code="REQUEST_TOO_LARGE", text=text, not_executed=True)


async def is_routed(endpoint: Endpoint, path: str) -> bool | None:
    """Send an empty request to `path`. Return whether a node has responded, or None if the result says neither."""
    try:
        with endpoint.failing_if_closed():
            await endpoint.channel.unary_unary(path, bytes, bytes)(b"", timeout=QUESTION_TIMEOUT_S)
    except rpc_errors() as error:
        fault = fault_from_rpc_error(error)
        if fault.http_status == HTTPStatus.NOT_FOUND:
            return False
        return None if fault.kind.blames_endpoint else True
    return True
