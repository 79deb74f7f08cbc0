"""The base class of the handles for stored objects, which implements reading, pagination, writing and removal."""

import builtins
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final, cast

from orch._connection.connection import CALL_TIMEOUT_S, Connection
from orch._connection.notices import Notice
from orch_proto import defaults
from orch_proto.control_pb2 import (
    CreateRequest,
    Filter,
    GetRequest,
    ListRequest,
    ListResponse,
    PlanStackResponse,
    RemoveRequest,
    RemoveResponse,
    UpdateRequest,
)
from orch_proto.objects_pb2 import Cluster, Config, Network, Node, Secret, Service, Stack, Task, Volume
from orch_proto.types_pb2 import ObjectKind
from orch_rpc.errors import InvalidArgument, OutOfDate, rpc_errors

_UPDATE_ATTEMPTS: Final = 5

type ClusterObject = Cluster | Config | Network | Node | Secret | Service | Stack | Task | Volume


@dataclass(frozen=True)
class WriteResult[T: ClusterObject]:
    """The outcome of creating or updating an object."""

    #: The object as it is stored now.
    value: T
    #: The manager's warnings about the change, as sentences for the user.
    warnings: tuple[str, ...] = ()


class Objects[T: ClusterObject]:
    """The base class of the handles for one kind of stored object, such as services or nodes.

    Reads are linearizable, unless the client allows stale reads.
    """

    _type: type[T]

    def __init__(self, connection: Connection, kind: type[T] | None = None) -> None:
        self._connection = connection
        self._type = kind or self._type
        self._noun = self._type.__name__.lower()
        self._kind = ObjectKind.Value(f"OBJECT_KIND_{self._noun.upper()}")

    async def get(self, reference: str) -> T:
        """Returns an object, given its name, its ID or a unique prefix of its ID.

        Raises:
            NotFound: there is no such object, or the user may not see it.
            InvalidArgument: several objects match.
        """
        request = GetRequest(kind=self._kind, reference=reference)
        with rpc_errors(f"find the {self._noun} {reference}"):
            return self._unwrap((await self._connection.control.Get(request)).object)

    async def list(self, *filters: Filter, brief: bool = False, **where: str | Iterable[str]) -> builtins.list[T]:
        """Returns all objects that match every condition, fetching as many pages as necessary.

        Args:
            *filters: conditions as `Filter` messages.
            brief: omit the data of configs, and the environment, command and labels of tasks.
            **where: conditions as keywords, such as ``stack="shop"`` or ``label=["tier=web", "tier=db"]``. If a
                condition has several values, one of them must match. The keys are those of `Filter`, with ``_`` in
                place of ``-``.

        Raises:
            InvalidArgument: a key does not apply to this kind of object.
        """
        request = ListRequest(filters=[*filters, *as_filters(**where)], brief=brief)
        return [self._unwrap(item) async for page in self._pages(request) for item in page.objects]

    async def refresh(
        self, known: Mapping[str, T], revision: str, **where: str | Iterable[str]
    ) -> tuple[Mapping[str, T], str]:
        """Returns an up-to-date version of a cached set of objects, transferring only the objects that have changed.

        Args:
            known: the objects that the previous call returned, or an empty mapping at first. It is not modified.
            revision: the revision that the previous call returned, or an empty string at first.
            **where: conditions, as in `list`. Use the same conditions in each call, with IDs rather than names.

        Returns:
            The objects by ID, oldest first, and the revision of the cluster's state. Unchanged objects are the same
                instances as in `known`. If the revision is the same as before, no object of any kind has changed.
        """
        first = None
        items = {}
        async for page in self._pages(ListRequest(changed_since=revision, filters=as_filters(**where))):
            first = first or page
            for wrapper in page.objects:
                # Copy the object, because a reference to a part of a message keeps the whole page in memory.
                item = cast("T", self._type.FromString(self._unwrap(wrapper).SerializeToString()))
                items[item.id] = item
        assert first is not None
        is_empty_delta = first.is_delta and not items and known.keys().isdisjoint(first.removed_ids)
        if first.revision == revision or is_empty_delta:
            return known, first.revision
        items = {**known, **items}
        if first.is_delta:
            for key in first.removed_ids:
                items.pop(key, None)
            return items, first.revision
        current = {key: items[key] for key in first.ids if key in items}
        # An unchanged object has become visible to the user, so fetch everything again.
        if revision and len(current) < len(first.ids):
            return await self.refresh({}, "", **where)
        return current, first.revision

    async def _pages(self, request: ListRequest) -> AsyncIterator[ListResponse]:
        request.kind = self._kind
        request.paged = True
        while True:
            with rpc_errors(f"list the {self._noun}s"):
                page = await self._connection.control.List(request)
            if page.datastore_full and not self._connection.is_datastore_full:
                what = "etcd is full, so the states of tasks and nodes may be out of date"
                self._connection.on_notice(Notice(what, advice="an administrator can run `orch doctor etcd`"))
            self._connection.is_datastore_full = page.datastore_full
            yield page
            if not page.next_page_token:
                return
            request.page_token = page.next_page_token

    async def _create(self, request: CreateRequest, name: str, timeout_s: float = CALL_TIMEOUT_S) -> WriteResult[T]:
        with rpc_errors(f"create the {self._noun} {name}"):
            response = await self._connection.control.Create(request, timeout=timeout_s)
        return WriteResult(self._unwrap(response.object), tuple(response.warnings))

    async def _update(self, request: UpdateRequest, name: str, timeout_s: float = CALL_TIMEOUT_S) -> WriteResult[T]:
        request.kind = self._kind
        with rpc_errors(f"update the {self._noun} {name}"):
            response = await self._connection.control.Update(request, timeout=timeout_s)
        return WriteResult(self._unwrap(response.object), tuple(response.warnings))

    async def _plan(self, request: UpdateRequest, name: str, timeout_s: float = CALL_TIMEOUT_S) -> PlanStackResponse:
        request.kind = self._kind
        with rpc_errors(f"plan the update of the {self._noun} {name}"):
            return await self._connection.control.PlanUpdate(request, timeout=timeout_s)

    async def _remove(self, reference: str, **options: bool) -> RemoveResponse:
        request = RemoveRequest(kind=self._kind, reference=reference, **options)
        with rpc_errors(f"remove the {self._noun} {reference}"):
            return await self._connection.control.Remove(request)

    def _unwrap(self, wrapper: Any) -> T:
        item: T = getattr(wrapper, self._noun)
        return item


def require_lists(**arguments: object) -> None:
    """Checks that none of the keyword arguments is a string, and raises `InvalidArgument` otherwise.

    Callers use it for arguments that must be lists of strings, because type checkers accept a single string there.
    """
    for name, value in arguments.items():
        if isinstance(value, str):
            raise InvalidArgument(f"invalid {name}", "expected a list, not a string")


def as_filters(**where: str | Iterable[str]) -> list[Filter]:
    """Converts keyword conditions to the filters of the control API."""
    return [
        Filter(key=key.replace("_", "-"), values=[values] if isinstance(values, str) else values)
        for key, values in where.items()
    ]


def of_services(identifiers: set[str]) -> list[Filter]:
    """Returns list filters that select the given services, by name or ID.

    If there are too many services for one request, it returns no filters, which selects everything.
    """
    return as_filters(service=identifiers) if len(identifiers) <= defaults.FILTER_VALUES else []


async def repeat_if_out_of_date[R](attempt: Callable[[], Awaitable[R]]) -> R:
    """Runs a read-modify-write function, and retries it if the write fails with `OutOfDate`.

    Raises:
        OutOfDate: the object was changed concurrently during every attempt.
    """
    for _ in range(_UPDATE_ATTEMPTS - 1):
        with suppress(OutOfDate):
            return await attempt()
    return await attempt()
