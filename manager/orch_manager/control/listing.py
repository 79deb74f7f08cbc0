"""Serves `Control.List`: lists the objects of a kind, oldest first, with optional pagination."""

from __future__ import annotations

import re
import secrets
from typing import Any, Final

from orch_manager.authorization.ownership import visible_matches
from orch_manager.state.queries import kind_of, redacted
from orch_manager.store.schema import StoreObject
from orch_manager.store.store import Store
from orch_proto import defaults
from orch_proto.control_pb2 import ListRequest, ListResponse
from orch_proto.objects_pb2 import Object
from orch_rpc.batching import by_size
from orch_rpc.errors import InvalidArgument, ResourceExhausted

_TOKEN: Final = re.compile(r"([0-9]{1,19}):(.+)")
#: Distinguishes this process's revisions, because Raft indexes repeat after a restore and in another cluster.
_EPOCH: Final = secrets.token_hex(8)
_REVISION: Final = re.compile(_EPOCH + r":([0-9]{1,19})")


def list_objects(store: Store, request: ListRequest) -> ListResponse:
    """Answers a request. A page token is a position in the order, so any manager can serve the next page.

    Raises:
        InvalidArgument: a filter or the page token is not valid.
        ResourceExhausted: the list needs several messages, and the caller did not ask for pages.
    """
    response = ListResponse(index=store.index)
    if request.HasField("changed_since"):
        response.revision = f"{_EPOCH}:{store.index}"
        if response.revision == request.changed_since:
            return response
    matches = visible_matches(store, request.filters)
    after = _parse_token(request.page_token)
    items: list[Any] = [item for item in store.all(kind_of(request.kind)) if matches(item) and _position(item) > after]
    items.sort(key=_position)
    if response.revision and not request.page_token:
        response.ids.extend(item.id for item in items)
    if since := _REVISION.fullmatch(request.changed_since):
        items = [item for item in items if item.meta.version_index > int(since[1])]
    limit_bytes = defaults.LIST_PAGE_BYTES if request.paged else defaults.RESPONSE_BYTES
    view = (view_of(item, brief=request.brief) for item in items)
    page: list[Object] = next(by_size(view, Object.ByteSize, limit_bytes), [])
    response.objects.extend(page)
    if len(page) < len(items):
        if not request.paged:
            reason = f"they exceed the limit of {limit_bytes} bytes for one response"
            raise ResourceExhausted("cannot list the objects", reason, "set `paged` in the request, or add a filter")
        response.next_page_token = "{}:{}".format(*_position(items[len(page) - 1]))
    return response


def view_of(item: StoreObject, *, brief: bool) -> Object:
    """Returns the public view of an object; see `ListRequest.brief` for what a brief one omits."""
    view = redacted(item)
    if not brief or not (view.HasField("task") or view.HasField("config")):
        return view
    if view.HasField("config"):
        view.config.spec.ClearField("data")
    else:
        for name in ("env", "entrypoint", "args", "labels", "oci_annotations"):
            view.task.spec.container.ClearField(name)
    # A protobuf message does not release the memory of cleared fields until it is freed.
    return Object.FromString(view.SerializeToString())


def _position(item: StoreObject) -> tuple[int, str]:
    return item.meta.created_at_unix_ms, item.id


def _parse_token(token: str) -> tuple[int, str]:
    if not token:
        return -1, ""
    match = _TOKEN.fullmatch(token)
    if match is None:
        raise InvalidArgument("cannot list the objects", "the page token is not valid", "start again without one")
    return int(match[1]), match[2]
