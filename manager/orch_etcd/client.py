"""A gRPC client for etcd that uses one endpoint at a time and fails over to the next.

An unanswered call is retried, so every request must be idempotent, and harmless if it reaches etcd late.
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

#: gRPC metadata that makes an etcd member without a quorum refuse calls and end watches, instead of leaving them
#: waiting.
REQUIRE_LEADER = (("hasleader", "true"),)
#: The timeout of one attempt at one endpoint. An unhealthy member may accept connections but never answer.
ATTEMPT_S = 1.5
#: The timeout of an attempt whose request or response may be megabytes in size.
BULK_ATTEMPT_S = 10.0
#: How long a failing call is retried. This outlasts an election in etcd, which takes up to 2 s.
_RETRY_FOR_S = 3.0
#: The minimum age of a failing connection before it is replaced. A new connection may reach another member behind the
#: same URL.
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
        #: The ID of the etcd cluster whose answers are accepted, or 0 before the first answer.
        self.cluster_id = 0
        self._current = 0
        #: How long the last answer took.
        self._latency_s = 0.0
        #: The timeout of each running watch. `_use` makes them expire, which restarts the watches on the new endpoint.
        self._watches: set[asyncio.Timeout] = set()
        self._closing: set[asyncio.Task[None]] = set()
        self._is_closed = asyncio.Event()

    def configure(self, spec: DatastoreSpec, tls_files: TlsFiles) -> None:
        """Switches the client to these endpoints and TLS files, unless they are unchanged.

        Calls in progress may finish on the old connections.
        """
        if tls_files == self.tls_files and list(spec.endpoints) == [each.url for each in self.endpoints]:
            return
        for old in self.endpoints:
            self._close_later(old.channel)
        self.endpoints = tuple(EtcdEndpoint(url, tls_files) for url in spec.endpoints)
        self.tls_files = tls_files
        self._use(0)

    def _close_later(self, channel: grpc.aio.Channel) -> None:
        """Closes a channel in the background, after a delay that lets its calls finish.

        Closing the channel at once would cancel the asyncio tasks that wait for its calls, and fail their next call.
        """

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
        """Runs an etcd transaction, which performs the operations atomically if all conditions hold.

        Returns whether the conditions held in the last attempt. False does not prove that nothing was written, because
        an earlier, unanswered attempt may have succeeded.
        """
        request = etcd.TxnRequest(compare=conditions, success=operations)
        return bool((await self._call(lambda channel: KVStub(channel).Txn, request, attempt_s)).succeeded)

    async def delete(self, key: bytes, end: bytes = b"") -> None:
        """Deletes a key or a range. Unlike a transaction, this works when etcd is full."""
        await self._call(lambda channel: KVStub(channel).DeleteRange, etcd.DeleteRangeRequest(key=key, range_end=end))

    async def compact(self, revision: int) -> None:
        """Compacts etcd's history, discarding the old values of all keys before a revision."""
        with contextlib.suppress(Obsolete):
            await self._call(lambda channel: KVStub(channel).Compact, etcd.CompactionRequest(revision=revision))

    async def grant_lease(self, ttl_s: int) -> etcd.LeaseResponse:
        """Creates a lease and returns its ID and time to live, which etcd may have increased to its minimum."""
        request = etcd.LeaseGrantRequest(ttl_s=ttl_s)
        response: etcd.LeaseResponse = await self._call(lambda channel: LeaseStub(channel).LeaseGrant, request)
        return response

    async def renew_lease(self, lease_id: int) -> int:
        """Renews a lease, and returns its time to live in seconds, which is 0 if it has expired."""

        def method(channel: grpc.aio.Channel) -> Any:
            # Each renewal uses a separate stream, so that each has its own timeout.
            async def renew(request: etcd.LeaseRequest, **options: Any) -> int:
                stub: Any = LeaseStub(channel)
                stream = stub.LeaseKeepAlive(**options)
                # The callback lets the stream end normally, because etcd counts a cancellation as a failure.
                stream.add_done_callback(lambda _: None)
                with contextlib.suppress(asyncio.InvalidStateError):  # If the write fails, `read` raises the cause.
                    await stream.write(request)
                response = await stream.read()
                with contextlib.suppress(grpc.aio.InternalError):  # Raised if the connection has just broken.
                    # Only after the response, because otherwise etcd's gRPC proxy would not answer.
                    await stream.done_writing()
                return response.ttl_s if response else 0

            return renew

        # The timeout must be short enough to fail over from a hung member well before the lease expires. It grows with
        # the measured latency, so that a slow etcd still has time to answer.
        attempt_s = min(ATTEMPT_S, ATTEMPT_S / 2 + self._latency_s)
        return int(max(0, await self._call(method, etcd.LeaseRequest(id=lease_id), attempt_s)))

    async def revoke_lease(self, lease_id: int) -> None:
        """Revokes a lease, which deletes the keys attached to it. A lease that has already expired is ignored."""
        with contextlib.suppress(Obsolete):
            await self._call(lambda channel: LeaseStub(channel).LeaseRevoke, etcd.LeaseRequest(id=lease_id))

    async def check_endpoints(self, key: bytes) -> None:
        """Checks that every endpoint can read a key, and that all belong to the same etcd cluster.

        Raises:
            ExternalDatastoreError: One of the checks failed.
        """
        await self.get(key)  # This call retries, so it waits out an election in etcd.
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
        """Watches a range of keys, and calls `notify` with each batch of changed keys until cancelled.

        The watch is restarted whenever it fails. It always starts at the current revision, so compaction cannot affect
        it, but changes may have been missed. To signal that, `notify` is called with an empty list each time the watch
        starts.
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
            if endpoint is self.endpoints[self._current]:  # A concurrent call may have switched the endpoint already.
                # A channel that is not ready needs no replacement, because gRPC is still trying to connect it.
                is_connected = endpoint.channel.get_state() is grpc.ChannelConnectivity.READY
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
        """Raises `StrayAnswer` if a response comes from a different etcd cluster than most endpoints serve.

        This happens when a member was set up again on its own, and answers from an empty or old state.
        """
        cluster_id = _cluster_of(response)
        if cluster_id in (0, self.cluster_id):
            return
        await self.choose_cluster({endpoint: cluster_id})
        if cluster_id != self.cluster_id:
            raise StrayAnswer

    async def choose_cluster(self, known: dict[EtcdEndpoint, int]) -> None:
        """Sets `cluster_id` to the etcd cluster ID that most endpoints report.

        `known` maps endpoints to the cluster IDs that they have already reported, and the other endpoints are asked. In
        a tie, the current ID is kept.
        """

        async def ask(endpoint: EtcdEndpoint) -> int:
            with contextlib.suppress(grpc.aio.AioRpcError):  # etcd answers this call even without a quorum.
                return _cluster_of(await ClusterStub(endpoint.channel).MemberList(etcd.Request(), timeout=ATTEMPT_S))
            return 0

        votes = Counter(known.values())
        pending = {asyncio.create_task(ask(endpoint)) for endpoint in self.endpoints if endpoint not in known}
        try:
            # Stop as soon as a majority agrees, so that a hung member causes no delay.
            while pending and 2 * max(votes.values()) <= len(self.endpoints):
                done, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
                votes.update(filter(None, (task.result() for task in done)))
        finally:
            for task in pending:
                task.cancel()
        self.cluster_id = max(votes, key=lambda each: (votes[each], each == self.cluster_id))

    def _use(self, position: int) -> None:
        """Switches to the endpoint at this position in `endpoints`, and restarts the running watches there."""
        self._current = position
        while self._watches:
            self._watches.pop().reschedule(0)


def _cluster_of(response: Any) -> int:
    """Returns the ID of the etcd cluster that sent a response, or 0 if the response does not say.

    Every response from etcd has a header with this ID. Most of our message types omit the header, so it is recovered
    from the message's unknown fields.
    """
    if isinstance(response, int):  # The result of `renew_lease` is only the time to live.
        return 0
    if not isinstance(response, etcd.RangeResponse):
        response = etcd.Response.FromString(response.SerializeToString())
    return int(response.header.cluster_id)


def refusal_of(error: grpc.aio.AioRpcError, *, was_repeated: bool = False) -> ExternalDatastoreError | None:
    """Converts a gRPC error into orch's error if every etcd member would refuse the call in the same way.

    Returns None if a retry, possibly at another member, may succeed. `was_repeated` says that the failed attempt was
    itself a retry.
    """
    # Match on the messages of etcd and gRPC, because their status codes do not distinguish these causes.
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
    """Diagnoses the failed call at each endpoint, and returns one error that names all the causes."""
    causes = await asyncio.gather(*(asyncio.to_thread(each.explain, failure) for each, failure in failures.items()))
    urls: dict[str, list[str]] = {}
    for endpoint, cause in sorted(zip(failures, causes, strict=True), key=lambda pair: pair[0].url):
        urls.setdefault(cause.reason, []).append(endpoint.url)
    reason = ", and ".join(f"etcd at {', '.join(group)} {reason}" for reason, group in urls.items())
    # Prefer the advice for a member that answered, because it says more about the cause than an unreachable member.
    answered = [cause for cause in causes if isinstance(cause, NoQuorum)]
    best = answered[0] if answered else causes[0]
    return ExternalDatastoreError(reason, best.advice)
