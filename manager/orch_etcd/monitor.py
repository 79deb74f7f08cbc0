"""Measures the health of etcd's members."""

import asyncio
import contextlib
import time
from collections.abc import Sequence
from dataclasses import replace

import grpc.aio

from orch_consensus.datastore import EndpointStatus, ExternalDatastoreStatus
from orch_etcd.client import ATTEMPT_S, CORRUPT, CORRUPT_ADVICE, REQUIRE_LEADER, EtcdClient, refusal_of
from orch_etcd.endpoints import STRAY, STRAY_ADVICE, EtcdEndpoint
from orch_etcd.keyspace import Keyspace
from orch_proto import etcd_pb2 as etcd
from orch_proto.etcd_pb2_grpc import ClusterStub, KVStub, MaintenanceStub

#: How long a member's quota is cached. Reading the quota means downloading all of the member's metrics.
_QUOTA_S = 60.0
_VERSION_CHARACTERS = 40
_SPLIT = "accepts writes without the other members, as after `etcd --force-new-cluster`"
_SPLIT_ADVICE = "stop either that member or all the others now; the writes on the side that you stop are lost"


class Monitor:
    """Checks the health of each etcd endpoint, and keeps the latest results in `status`."""

    def __init__(self, client: EtcdClient) -> None:
        self._client = client
        self.status = ExternalDatastoreStatus("", ())
        self._measured_quota_s = float("-inf")

    @property
    def quota_bytes(self) -> int:
        """The lowest storage quota of any etcd member, or 0 if no quota is known."""
        return min((each.quota_bytes for each in self.status.endpoints if each.quota_bytes), default=0)

    async def measure(self, keys: Keyspace) -> None:
        """Checks the health of all endpoints concurrently, and stores the results in `status`."""
        client = self._client
        quotas = {each.url: each.quota_bytes for each in self.status.endpoints if not each.problem}
        # Bypass the cache of quotas while etcd is full, because an operator may be raising the quota.
        if self.status.is_full or time.monotonic() > self._measured_quota_s + _QUOTA_S:
            self._measured_quota_s = time.monotonic()
            quotas = {}
        reports = await asyncio.gather(
            *(_measure(client, each, keys, quotas.get(each.url)) for each in client.endpoints)
        )
        self.status = ExternalDatastoreStatus(
            keys.prefix,
            tuple(_check_membership(report, reports) for report in reports),
            voters=max(report.voters for report in reports) or self.status.voters,
            is_full=any(report.is_full for report in reports),
            certificate_expiry_unix_ms=client.tls_files.expiry_unix_ms if client.tls_files else 0,
        )


def _check_membership(report: ExternalDatastoreStatus, reports: Sequence[ExternalDatastoreStatus]) -> EndpointStatus:
    """Returns the status of the endpoint in `report`, marked with a problem if etcd has a split brain.

    The sign of a split brain is that this endpoint lists fewer voters than the number of members in `reports` that
    answered with a quorum. The problem is only reported, because the administrator may have intended that member to
    replace the other members.
    """
    answering = {each.endpoints[0].member_id for each in reports if each.voters}
    if 0 < report.voters < len(answering):
        return replace(report.endpoints[0], problem=_SPLIT, advice=_SPLIT_ADVICE)
    return report.endpoints[0]


def _without_subject(reason: str) -> str:
    """Strips the leading "etcd " from an error's reason, which is displayed after the endpoint's address."""
    return reason.removeprefix("etcd ")


async def _measure(
    client: EtcdClient, endpoint: EtcdEndpoint, keys: Keyspace, quota_bytes: int | None
) -> ExternalDatastoreStatus:
    """Checks the health of one etcd endpoint, and returns a status that lists only that endpoint.

    `quota_bytes` is the endpoint's cached quota. If it is None, the quota is read from the endpoint's metrics.
    """
    channel = endpoint.channel
    started_s = time.monotonic()
    try:
        request = etcd.RangeRequest(key=keys.term)
        response = await KVStub(channel).Range(request, timeout=ATTEMPT_S, metadata=REQUIRE_LEADER)
    except grpc.aio.AioRpcError as error:
        cause = refusal_of(error)
        if cause is None:
            cause = await asyncio.to_thread(endpoint.explain, error)
        failed = EndpointStatus(endpoint.url, _without_subject(cause.reason), advice=cause.advice)
        return ExternalDatastoreStatus(keys.prefix, (failed,))
    own = EndpointStatus(endpoint.url, member_id=response.header.member_id, latency_s=time.monotonic() - started_s)
    if response.header.cluster_id != client.cluster_id:
        await client.choose_cluster({endpoint: response.header.cluster_id})
        if response.header.cluster_id != client.cluster_id:
            return ExternalDatastoreStatus(keys.prefix, (EndpointStatus(endpoint.url, STRAY, advice=STRAY_ADVICE),))
    status, members = etcd.StatusResponse(), etcd.MemberListResponse()
    with contextlib.suppress(grpc.aio.AioRpcError):  # etcd may reserve these calls for its administrators
        members = await ClusterStub(channel).MemberList(etcd.Request(), timeout=ATTEMPT_S)
        status = await MaintenanceStub(channel).Status(etcd.Request(), timeout=ATTEMPT_S)
    if any("CORRUPT" in error for error in status.errors):
        own = replace(own, problem=CORRUPT, advice=CORRUPT_ADVICE)
    own = replace(
        own,
        is_leader=status.leader == own.member_id,
        version=status.version[:_VERSION_CHARACTERS],
        size_bytes=max(0, status.size_bytes),
        in_use_bytes=max(0, status.in_use_bytes),
        quota_bytes=await asyncio.to_thread(endpoint.quota_bytes) if quota_bytes is None else quota_bytes,
    )
    return ExternalDatastoreStatus(
        keys.prefix,
        (own,),
        voters=sum(not member.is_learner for member in members.members),
        is_full=any("NOSPACE" in error for error in status.errors),
    )
