"""Collects the data for `doctor`, by querying the given endpoints and every member that those endpoints list."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import functools
import time

from raftkv._pb.activity_pb2 import ActivityReport, FollowRequest
from raftkv._pb.auth_pb2 import AuthStatusRequest
from raftkv._pb.cluster_pb2 import MemberListRequest, MemberListResponse
from raftkv._pb.usage_pb2 import LargestRequest, LargestResponse
from raftkv.cli.admin.doctor_records import Answer, Survey
from raftkv.cli.admin.doctor_space import ABOUT_THE_QUOTA
from raftkv.cli.admin.node_health import timed_read
from raftkv.cli.admin.node_tables import client_addresses
from raftkv.cli.common.calls import NodeClient, endpoint_addresses, query_endpoints
from raftkv.cli.common.options import Settings
from raftkv.client.for_cli import (
    AuthError,
    ConfigError,
    DeadlineExceeded,
    Method,
    RaftkvError,
    methods,
    other_errors,
    prepare_stream,
)
from raftkv.rpc.grpc_library import grpc
from raftkv.rpc.probes import PROBE_HEADERS

_FOLLOW = Method("/raftkv.v1.Activity/Follow", FollowRequest.SerializeToString, ActivityReport.FromString)
_LARGEST = Method("/raftkv.v1.Usage/Largest", LargestRequest.SerializeToString, LargestResponse.FromString)


def survey_cluster(settings: Settings) -> Survey:
    """Query the given endpoints, and then the members that were not among them.

    None of the calls needs a leader, except for the linearizable read with which each node is tested.
    """
    answers: dict[str, Answer] = {}
    addresses = list(endpoint_addresses(settings))
    while addresses:
        for address, answer in query_endpoints(settings, addresses, functools.partial(_ask, settings)):
            answers[address] = _failure(address, answer) if isinstance(answer, RaftkvError) else answer
        survey = Survey(tuple(answers.values()))
        # Query only the members that have not responded yet. Behind a port mapping, a member responds at an endpoint
        # that the user has given, but not at the address that it advertises.
        silent = (member for member in survey.members if survey.answer_of(member) is None)
        addresses = sorted({address for member in silent for address in client_addresses(member)} - answers.keys())
    return Survey(tuple(answers.values()))


def _failure(address: str, error: RaftkvError) -> Answer:
    return Answer(address, error=error.message, is_refused=isinstance(error, AuthError))


async def _ask(settings: Settings, node: NodeClient) -> Answer:
    node.headers = PROBE_HEADERS
    try:
        status = await node.status()
    except ConfigError:
        # A wrong setting is the user's error, and no finding about the node.
        raise
    except RaftkvError as error:
        is_login_stuck = isinstance(error, DeadlineExceeded) and node.pool.login.is_required
        return dataclasses.replace(
            _failure(node.endpoint.address, error), is_login_stuck=is_login_stuck, was_connected=True
        )
    answer = Answer(node.endpoint.address, status, has_client_certificate=bool(settings.tls and settings.tls.cert))
    # A login may need a quorum, so the member list is first requested without logging in.
    for needs_login in (False, True):
        # An error is ignored, because etcd's learners do not list the members.
        with contextlib.suppress(RaftkvError):
            call = (
                node.call(methods.MEMBER_LIST, MemberListRequest())
                if needs_login
                else _members_without_login(node, settings)
            )
            answer = dataclasses.replace(answer, members=tuple((await call).members))
            break
    if status.raftkv_version:
        answer = await _with_facts(answer, node, settings.timeout_s)
    is_about_clients = any(each.name.startswith("client_") for each in (*status.conditions, *status.notes))
    if is_about_clients and answer.facts and settings.credentials:
        # Request the status again, because the first request had no login. If a condition concerns particular clients,
        # the node shows their names only to root.
        with contextlib.suppress(RaftkvError):
            answer = dataclasses.replace(answer, status=await node.status())
    if any(condition.name in ABOUT_THE_QUOTA for condition in status.conditions):
        # The request for the largest key folders fails if the caller is not root.
        with contextlib.suppress(RaftkvError):
            if (largest := await node.call(_LARGEST, LargestRequest())).HasField("total"):
                answer = dataclasses.replace(answer, largest=largest)
    if other_errors(status.errors) or not status.leader or status.isLearner:
        # Skip the test read, which would only wait for its timeout. The status already shows why the node cannot serve
        # it.
        return answer
    try:
        _, was_key_read = await timed_read(node)
    except AuthError as error:
        return dataclasses.replace(answer, error=error.message, is_refused=True)
    except RaftkvError as error:
        return dataclasses.replace(answer, error=error.message)
    if not status.raftkv_version:
        # etcd 3.4 has no AuthStatus call. On that version, a successful anonymous read shows that authentication is
        # disabled.
        is_open = was_key_read and settings.credentials is None and not answer.has_client_certificate
        if not is_open:
            with contextlib.suppress(RaftkvError):
                is_open = not (await node.call(methods.AUTH_STATUS, AuthStatusRequest())).enabled
        answer = dataclasses.replace(answer, lacks_authentication=is_open)
    return answer


async def _members_without_login(node: NodeClient, settings: Settings) -> MemberListResponse:
    try:
        return await node.endpoint.unary(methods.MEMBER_LIST)(
            MemberListRequest(), timeout=settings.timeout_s, metadata=node.headers
        )
    except grpc.aio.AioRpcError as error:
        raise RaftkvError(error.details() or "") from error


async def _with_facts(answer: Answer, node: NodeClient, timeout_s: float) -> Answer:
    """Return `answer` with the node's `NodeFacts` and its clock offset, both taken from its first activity report.

    `NodeFacts` holds slowly changing data that the status lacks, such as certificate expiry times. While authentication
    is enabled, only root may read the report.
    """
    try:
        async with asyncio.timeout(timeout_s):
            call = await prepare_stream(node.context, node.endpoint, timeout_s)
            asked_at = time.time()
            async with contextlib.aclosing(call.responses(_FOLLOW, FollowRequest(slow=True), node.headers)) as reports:
                async for report in reports:
                    # A report without facts has the `wall_clock` 0, which is not the node's time.
                    if not (clock := report.facts.wall_clock):
                        break
                    offset_s = (clock - time.time(), clock - asked_at)
                    return dataclasses.replace(answer, facts=report.facts, clock_offset_s=offset_s)
    except AuthError:
        return dataclasses.replace(answer, are_facts_refused=True)
    except RaftkvError, TimeoutError:
        # `answer.facts` then stays unset, and `doctor` reports the node as `not_checked`.
        pass
    return answer
