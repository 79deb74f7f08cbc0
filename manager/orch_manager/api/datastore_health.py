"""Describes the health of etcd for `orch cluster info` and `orch doctor`. No I/O."""

import math
from collections.abc import Iterator
from typing import Final

from orch_consensus.datastore import ExternalDatastoreStatus
from orch_consensus.errors import DatastoreFull, ExternalDatastoreError
from orch_proto import defaults
from orch_proto.control_pb2 import DatastoreFinding, DatastoreInfo
from orch_support.text import counted

_DAY_MS: Final = 86_400_000
_FREE_SPACE: Final = (
    "give etcdctl the endpoints and certificates. Discard etcd's history, unless that is done already: "
    "`etcdctl compact --physical $(etcdctl get / -w fields | awk '/\"Revision\"/ {print $3}')`. "
    "Then run `etcdctl defrag --cluster` and `etcdctl alarm disarm`. "
    "If that frees too little, restart the members with a higher --quota-backend-bytes and disarm the alarm again"
)


def describe(status: ExternalDatastoreStatus, problem: ExternalDatastoreError | None, now_ms: int) -> DatastoreInfo:
    """Converts one manager's status of etcd to a `DatastoreInfo`, with findings about what is wrong.

    The findings cover access, members, latency, space and TLS. `problem` is the error that currently keeps the manager
    from using etcd, or None.
    """
    info = DatastoreInfo(
        prefix=status.prefix,
        members=status.voters,
        tolerates=status.failure_tolerance,
        full=status.is_full or isinstance(problem, DatastoreFull),
        certificate_expiry_unix_ms=status.certificate_expiry_unix_ms,
    )
    for each in status.endpoints:
        info.endpoints.add(
            url=each.url,
            problem=each.problem,
            member_id=f"{each.member_id:x}" if each.member_id else "",
            leader=each.is_leader,
            version=each.version,
            latency_us=round(each.latency_s * 1e6),
            size_bytes=each.size_bytes,
            in_use_bytes=each.in_use_bytes,
            quota_bytes=each.quota_bytes,
        )
    if problem is not None and not isinstance(problem, DatastoreFull):
        info.findings.add(subject="access", what=problem.reason, advice=problem.advice)
    elif (broken := status.file_problem) is not None:
        what = f"the manager would not work after a restart: {broken.reason}"
        info.findings.add(subject="access", what=what, advice=broken.advice)
    # If no endpoint is healthy, the finding about access has already named them all.
    if not info.findings or not all(each.problem for each in info.endpoints):
        info.findings.extend(_members(info, status))
    info.findings.extend([*_space(info), *_security(info, now_ms)])
    return info


def _space(info: DatastoreInfo) -> Iterator[DatastoreFinding]:
    if info.full:
        what = "etcd is full: tasks keep running, but nothing can be changed"
        yield DatastoreFinding(subject="space", what=what, advice=_FREE_SPACE)
        return
    shares = [each.size_bytes / each.quota_bytes for each in info.endpoints if each.quota_bytes and each.size_bytes]
    percent = 100 * max(shares, default=0)
    if percent > defaults.DATASTORE_SPACE_WARNING_PERCENT:
        what = f"etcd has used {percent:.0f} % of its space, and refuses all changes when it is full"
        yield DatastoreFinding(subject="space", what=what, advice=_FREE_SPACE)
    elif not shares and not all(each.problem for each in info.endpoints):
        what = "etcd does not report its size or quota, so orch cannot warn before it is full"
        advice = "let the managers read the status and /metrics at etcd's client URLs, or monitor its space yourself"
        yield DatastoreFinding(subject="space", what=what, advice=advice, note=True)


def _members(info: DatastoreInfo, status: ExternalDatastoreStatus) -> Iterator[DatastoreFinding]:
    failed = [each for each in status.endpoints if each.problem]
    for lost in failed:
        yield DatastoreFinding(subject="member", what=f"etcd at {lost.url} {lost.problem}", advice=lost.advice)
    is_working = info.members and len(failed) < len(info.endpoints)
    if is_working and not info.tolerates:
        if failed:
            advice = "bring the failed members back, or replace them with `etcdctl member remove` and `member add`"
        elif len(info.endpoints) < info.members:
            advice = f"list all {info.members} members with `orch cluster migrate --datastore URL,URL,...`"
        else:
            advice = "run three members, and list them with `orch cluster migrate --datastore URL,URL,URL`"
        what = f"the cluster cannot tolerate the failure of {'another' if failed else 'an'} etcd member"
        yield DatastoreFinding(subject="tolerance", what=what, advice=advice)
    for each in info.endpoints:
        if each.latency_us > defaults.DATASTORE_SLOW_MS * 1000:
            what = f"etcd at {each.url} took more than {defaults.DATASTORE_SLOW_MS} ms to answer"
            advice = "if this lasts, check the load, the disk and the network of etcd's hosts"
            yield DatastoreFinding(subject="latency", what=what, advice=advice, note=True)


def _security(info: DatastoreInfo, now_ms: int) -> Iterator[DatastoreFinding]:
    if any(each.url.startswith("http://") for each in info.endpoints):
        what = "etcd is used over plain http: the state is encrypted, but anyone who reaches etcd can delete it"
        advice = (
            "give etcd https URLs that require client certificates, switch to them with `orch cluster migrate "
            "--datastore URL,...` and its options for the files, then close the http URLs"
        )
        yield DatastoreFinding(subject="tls", what=what, advice=advice)
    left_ms = info.certificate_expiry_unix_ms - now_ms
    if info.certificate_expiry_unix_ms and left_ms < defaults.DATASTORE_CERTIFICATE_WARNING_MS:
        days = math.ceil(left_ms / _DAY_MS)
        when = "has expired" if left_ms <= 0 else f"expires within {counted(days, 'day')}"
        advice = (
            "replace the certificate and key files on the manager's host; the manager reads them again automatically"
        )
        yield DatastoreFinding(subject="certificate", what=f"the client certificate for etcd {when}", advice=advice)
