"""Calls etcd through one endpoint at a time, and moves on to the next when it fails.

A call without an answer is sent again, so every request must be safe to repeat, and to arrive late.
"""

import asyncio
import contextlib
import itertools
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any

import grpc
import grpc.aio

from orch_consensus.errors import ExternalDatastoreError
from orch_etcd.endpoints import EtcdEndpoint, StrayAnswer, TlsFiles
from orch_etcd.errors import NoQuorum, Obsolete, QuotaExceeded
from orch_proto import etcd_pb2 as etcd
from orch_proto.datastore_pb2 import DatastoreSpec
from orch_proto.etcd_pb2_grpc import ClusterStub, KVStub, LeaseStub, WatchStub
from orch_support.cancellation import CancellationGuard

#: Makes a member without a quorum refuse calls and end watches, instead of leaving them waiting.
REQUIRE_LEADER = (("hasleader", "true"),)
#: The time limit at one endpoint. A sick member may still accept connections.
ATTEMPT_S = 1.5
#: The time limit for a request or response of megabytes.
BULK_ATTEMPT_S = 10.0
#: How long a call is repeated. An election in etcd takes up to 2 s.
_RETRY_FOR_S = 3.0
#: How long a connection is kept although its calls fail. A new one may lead to another member behind the same URL.
_RECONNECT_S = 3.0
_PAUSE_S = 0.05
CORRUPT = "refuses writes, because it has found a member's data to be corrupt"
CORRUPT_ADVICE = "replace the member that `etcdctl alarm list` names, then run `etcdctl alarm disarm`"
_DENIED = (grpc.StatusCode.PERMISSION_DENIED, grpc.StatusCode.UNAUTHENTICATED)


class EtcdClient:
    """A client for one etcd cluster. It must be used from a single event loop.

    All calls raise `ExternalDatastoreError` if etcd refuses them or no endpoint answers in time.
    """

    def __init__(self) -> None:
        self.endpoints: tuple[EtcdEndpoint, ...] = ()
        self.tls_files: TlsFiles | None = None
        #: The ID of the etcd cluster whose answers count, or 0 before the first.
        self.cluster_id = 0
        self._current = 0
        #: How long the last answer took.
        self._latency_s = 0.0
        #: The time limit of each running watch. `_use` lets them expire, which restarts the watches.
        self._watches: set[asyncio.Timeout] = set()
        self._closing: set[asyncio.Task[None]] = set()
        self._is_closed = asyncio.Event()

    def configure(self, spec: DatastoreSpec, tls_files: TlsFiles) -> None:
        """Sets the endpoints and TLS files. Calls in progress may finish on the old connections."""
        if tls_files == self.tls_files and list(spec.endpoints) == [each.url for each in self.endpoints]:
            return
        for old in self.endpoints:
            self._close_later(old.channel)
        self.endpoints = tuple(EtcdEndpoint(url, tls_files) for url in spec.endpoints)
        self.tls_files = tls_files
        self._use(0)

    def _close_later(self, channel: grpc.aio.Channel) -> None:
        """Closes a channel after a while. Closing cancels the tasks that wait for its calls, and fails their next."""

        async def close() -> None:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(2 * BULK_ATTEMPT_S):
                    await self._is_closed.wait()
            await channel.close(grace=None)

        task = asyncio.create_task(close())
        self._closing.add(task)
        task.add_done_callback(self._closing.discard)

    async def close(self) -> None:
        """Closes all connections. No call may be in progress."""
        self._is_closed.set()
        await asyncio.gather(*self._closing, *(endpoint.channel.close(None) for endpoint in self.endpoints))

    async def get(
        self, key: bytes, end: bytes = b"", *, limit: int = 0, attempt_s: float = ATTEMPT_S
    ) -> etcd.RangeResponse:
        """Reads a key, or the keys from `key` up to but excluding `end`. The read is linearizable."""
        request = etcd.RangeRequest(key=key, range_end=end, limit=limit)
        response: etcd.RangeResponse = await self._call(lambda channel: KVStub(channel).Range, request, attempt_s)
        return response

    async def transact(
        self, conditions: Sequence[etcd.Compare], operations: Sequence[etcd.RequestOp], *, attempt_s: float = ATTEMPT_S
    ) -> bool:
        """Performs the operations atomically if all conditions hold. Returns whether the last attempt did."""
        request = etcd.TxnRequest(compare=conditions, success=operations)
        return bool((await self._call(lambda channel: KVStub(channel).Txn, request, attempt_s)).succeeded)

    async def delete(self, key: bytes, end: bytes = b"") -> None:
        """Deletes a key or a range. Unlike a transaction, this works when etcd is full."""
        await self._call(lambda channel: KVStub(channel).DeleteRange, etcd.DeleteRangeRequest(key=key, range_end=end))

    async def compact(self, revision: int) -> None:
        """Discards the history of all keys before a revision."""
        with contextlib.suppress(Obsolete):
            await self._call(lambda channel: KVStub(channel).Compact, etcd.CompactionRequest(revision=revision))

    async def grant_lease(self, ttl_s: int) -> etcd.LeaseResponse:
        """Returns a new lease. etcd raises a time to live that is below its minimum."""
        request = etcd.LeaseGrantRequest(ttl_s=ttl_s)
        response: etcd.LeaseResponse = await self._call(lambda channel: LeaseStub(channel).LeaseGrant, request)
        return response

    async def renew_lease(self, lease_id: int) -> int:
        """Renews a lease, and returns its time to live in seconds, which is 0 if it has expired."""

        def method(channel: grpc.aio.Channel) -> Any:
            # Each renewal has a stream of its own, so that it has a time limit.
            async def renew(request: etcd.LeaseRequest, **options: Any) -> int:
                stub: Any = LeaseStub(channel)
                stream = stub.LeaseKeepAlive(**options)
                stream.add_done_callback(
                    lambda _: None
                )  # lets it end on its own; etcd counts cancellations as failures
                with contextlib.suppress(asyncio.InvalidStateError):  # `read` raises the cause
                    await stream.write(request)
                response = await stream.read()
                with contextlib.suppress(grpc.aio.InternalError):  # the connection has just broken
                    await stream.done_writing()  # any sooner, and etcd's gRPC proxy would not answer
                return response.ttl_s if response else 0

            return renew

        # A member that hangs must be left well before the lease ends, but a slow etcd must get the time that it needs.
        attempt_s = min(ATTEMPT_S, ATTEMPT_S / 2 + self._latency_s)
        return int(max(0, await self._call(method, etcd.LeaseRequest(id=lease_id), attempt_s)))

    async def revoke_lease(self, lease_id: int) -> None:
        """Ends a lease and deletes its keys."""
        with contextlib.suppress(Obsolete):
            await self._call(lambda channel: LeaseStub(channel).LeaseRevoke, etcd.LeaseRequest(id=lease_id))

    async def check_endpoints(self, key: bytes) -> None:
        """Checks that every endpoint can read a key, and that all belong to the same etcd cluster."""
        await self.get(key)  # outlasts an election
        request = etcd.RangeRequest(key=key)
        failures = {}
        clusters = {}
        for endpoint in self.endpoints:
            try:
                response = await KVStub(endpoint.channel).Range(request, timeout=_RETRY_FOR_S, metadata=REQUIRE_LEADER)
                clusters[response.header.cluster_id] = endpoint.url
            except grpc.aio.AioRpcError as error:
                failures[endpoint] = error
        if failures:
            cause = await _explain(failures)
            raise ExternalDatastoreError(cause.reason, f"{cause.advice}, or leave out that endpoint")
        if len(clusters) > 1:
            reason = f"{' and '.join(clusters.values())} belong to different etcd clusters"
            raise ExternalDatastoreError(
                reason, "give all members the same --initial-cluster, or list only one cluster's"
            )

    async def watch(self, key: bytes, end: bytes, notify: Callable[[list[etcd.KeyValue]], None]) -> None:
        """Reports changes of a range until cancelled.

        A watch starts at the present, so compaction cannot affect it. It reports an empty list each time it starts,
        because changes may have been missed.
        """
        request = etcd.WatchRequest(create=etcd.WatchRequest.Create(key=key, range_end=end))
        while True:
            stub: Any = WatchStub(self.endpoints[self._current].channel)
            stream = stub.Watch(metadata=REQUIRE_LEADER)
            with (
                contextlib.suppress(grpc.aio.AioRpcError, asyncio.InvalidStateError, TimeoutError),
                CancellationGuard(),
            ):
                async with asyncio.timeout(None) as limit:
                    self._watches.add(limit)
                    try:
                        await stream.write(request)
                        async for response in stream:
                            if response.canceled:
                                break
                            notify([event.kv for event in response.events])
                    finally:
                        self._watches.discard(limit)
                        stream.cancel()
            await asyncio.sleep(_PAUSE_S)

    async def _call(self, method: Callable[[Any], Any], request: object, attempt_s: float = ATTEMPT_S) -> Any:
        loop = asyncio.get_running_loop()
        until_s = loop.time() + _RETRY_FOR_S
        failures: dict[EtcdEndpoint, grpc.aio.AioRpcError] = {}
        for attempt in itertools.count(1):
            endpoint = self.endpoints[self._current]
            started_s = loop.time()
            try:
                with CancellationGuard():
                    response = await method(endpoint.channel)(request, timeout=attempt_s, metadata=REQUIRE_LEADER)
                    await self._refuse_stray(endpoint, response)
            except grpc.aio.AioRpcError as error:
                if refusal := refusal_of(error, was_repeated=attempt > 1):
                    raise refusal from None
                failures[endpoint] = error
            else:
                self._latency_s = loop.time() - started_s
                return response
            has_tried_all = attempt >= len(self.endpoints)
            if endpoint is self.endpoints[self._current]:  # a concurrent call may have moved on already
                is_connected = endpoint.channel.get_state() is grpc.ChannelConnectivity.READY  # or gRPC is still trying
                is_old = endpoint.connected_s + _RECONNECT_S < started_s
                if is_connected and has_tried_all and is_old:
                    self._close_later(endpoint.channel)
                    endpoint.connect()
                self._use((self._current + 1) % len(self.endpoints))
            if has_tried_all:
                if loop.time() >= until_s:
                    break
                await asyncio.sleep(_PAUSE_S)
        raise await _explain(failures)

    async def _refuse_stray(self, endpoint: EtcdEndpoint, response: Any) -> None:
        """Fails an attempt that a member answered from an empty or old state, because it was set up again alone."""
        cluster_id = _cluster_of(response)
        if cluster_id in (0, self.cluster_id):
            return
        await self.choose_cluster({endpoint: cluster_id})
        if cluster_id != self.cluster_id:
            raise StrayAnswer

    async def choose_cluster(self, known: dict[EtcdEndpoint, int]) -> None:
        """Sets `cluster_id` to that of most endpoints, and asks those that are not known. A tie changes nothing."""

        async def ask(endpoint: EtcdEndpoint) -> int:
            with contextlib.suppress(grpc.aio.AioRpcError):  # this call needs no quorum
                return _cluster_of(await ClusterStub(endpoint.channel).MemberList(etcd.Request(), timeout=ATTEMPT_S))
            return 0

        votes = Counter(known.values())
        pending = {asyncio.create_task(ask(endpoint)) for endpoint in self.endpoints if endpoint not in known}
        try:
            # Once a majority agrees, a member that hangs need not be waited for.
            while pending and 2 * max(votes.values()) <= len(self.endpoints):
                done, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
                votes.update(filter(None, (task.result() for task in done)))
        finally:
            for task in pending:
                task.cancel()
        self.cluster_id = max(votes, key=lambda each: (votes[each], each == self.cluster_id))

    def _use(self, position: int) -> None:
        """Changes the endpoint, also that of the watches."""
        self._current = position
        while self._watches:
            self._watches.pop().reschedule(0)


def _cluster_of(response: Any) -> int:
    """Returns the ID of the answering cluster, or 0. Each response has a header, if only as an unknown field."""
    if isinstance(response, int):  # `renew_lease` passes on only the time to live
        return 0
    if not isinstance(response, etcd.RangeResponse):
        response = etcd.Response.FromString(response.SerializeToString())
    return int(response.header.cluster_id)


def refusal_of(error: grpc.aio.AioRpcError, *, was_repeated: bool = False) -> ExternalDatastoreError | None:
    """Returns the error for a call that every member would refuse, or None if another attempt may succeed."""
    # These texts come from etcd and gRPC, whose status codes do not tell the causes apart.
    details = error.details() or ""
    if "space exceeded" in details:
        return QuotaExceeded(was_repeated=was_repeated)
    if "corrupt cluster" in details:
        return ExternalDatastoreError(f"etcd {CORRUPT}", CORRUPT_ADVICE)
    if error.code() in (grpc.StatusCode.NOT_FOUND, grpc.StatusCode.OUT_OF_RANGE):
        return Obsolete(f"etcd reports {details!r}", "try again")
    if error.code() in _DENIED or "user name is empty" in details:
        advice = "grant the user that the client certificate names (its CN) read and write access to the prefix"
        return ExternalDatastoreError("etcd denies access", advice)
    if "request is too large" in details or "larger than max" in details:
        return ExternalDatastoreError(
            "etcd refuses a request as too large", "set its --max-request-bytes to 1572864 or more"
        )
    return None


async def _explain(failures: dict[EtcdEndpoint, grpc.aio.AioRpcError]) -> ExternalDatastoreError:
    """Returns one error that names the cause at each endpoint."""
    causes = await asyncio.gather(*(asyncio.to_thread(each.explain, failure) for each, failure in failures.items()))
    urls: dict[str, list[str]] = {}
    for endpoint, cause in sorted(zip(failures, causes, strict=True), key=lambda pair: pair[0].url):
        urls.setdefault(cause.reason, []).append(endpoint.url)
    reason = ", and ".join(f"etcd at {', '.join(group)} {reason}" for reason, group in urls.items())
    # A member that has answered knows more than one that has not.
    answered = [cause for cause in causes if isinstance(cause, NoQuorum)]
    best = answered[0] if answered else causes[0]
    return ExternalDatastoreError(reason, best.advice)
