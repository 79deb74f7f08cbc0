"""Handles the API calls that add, list, remove and test the receivers of notifications.

No error quotes a receiver's URL, because the URL may contain a secret.
"""

import asyncio
import itertools
import re
from typing import Final
from urllib.parse import urlsplit

from orch_manager.clock import IdSource
from orch_manager.errors import translate_errors
from orch_manager.notifications.notifier import NOTIFICATIONS_ID, Notifier
from orch_manager.stacks.membership import current_author
from orch_manager.store.store import Store
from orch_manager.store.transaction import Transaction
from orch_model.limits import STACK_NAME
from orch_proto.control_pb2 import AddReceiverRequest
from orch_proto.defaults import NOTIFY_RECEIVERS
from orch_proto.objects_pb2 import Notification, Notifications, Receiver
from orch_rpc.errors import AlreadyExists, InvalidArgument, NotFound, ResourceExhausted

_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]*")
_URL: Final = re.compile(r"([A-Za-z][A-Za-z0-9]{0,31})://[^\0-\x1f]*")
_WEB: Final = ("http", "https")
#: The URL schemes whose host may be shown. Other schemes may have a token or a secret topic in the place of the host.
_SCHEMES_WITH_HOST: Final = (*_WEB, "json", "jsons", "form", "forms", "xml", "xmls", "mailto", "mailtos")
_ADD: Final = "cannot add the receiver"
_URL_ADVICE: Final = (
    "use a webhook's https://HOST/PATH, mailtos://USER:PASSWORD@HOST?to=ADDRESS, ntfys://HOST/TOPIC or another URL of "
    "Apprise (https://appriseit.com/services/), in single quotes"
)


class ReceiverApi:
    """Handles requests about the receivers of notifications, such as webhooks. It runs on the leader."""

    def __init__(self, store: Store, notifier: Notifier, ids: IdSource) -> None:
        self._store = store
        self._notifier = notifier
        self._ids = ids

    async def add(self, request: AddReceiverRequest) -> Receiver:
        """Adds a notification receiver, after validating its URL without contacting it.

        The call is idempotent: repeating a request returns the existing receiver.

        Raises:
            InvalidArgument: the URL, the name or a filter is not valid.
            AlreadyExists: the name is taken, or the URL was already added with another name or other options.
            ResourceExhausted: there are too many receivers.
        """
        _check_options(request)
        url = request.url.strip()
        scheme, masked = _scheme_and_mask(url)
        if request.heartbeat and scheme not in _WEB:
            raise InvalidArgument(_ADD, "a heartbeat needs an http or https URL", "use the URL that your monitor shows")
        if scheme in _WEB:
            kind = "heartbeat" if request.heartbeat else "webhook"
        else:
            kind = scheme
            if reason := (await self._notifier.run_sender("check", url, Notification())).error:
                raise InvalidArgument(_ADD, f"the URL cannot be used: {reason}", _URL_ADVICE)
        new = Receiver(
            id=self._ids.new(),
            masked_url=masked,
            heartbeat=request.heartbeat,
            added_by=current_author(),
            stacks=sorted(set(request.stacks)),
            only_critical=request.only_critical,
        )

        def write(transaction: Transaction) -> Receiver:
            exists = transaction.get(Notifications, NOTIFICATIONS_ID) is not None
            edited = transaction.edit(Notifications, NOTIFICATIONS_ID) if exists else Notifications(id=NOTIFICATIONS_ID)
            for each in edited.receivers:
                is_same_url = edited.urls[each.id] == url
                is_repeat = is_same_url and request.name in ("", each.name) and _receives(new) == _receives(each)
                if is_repeat:
                    return each
                if is_same_url or each.name == request.name:
                    reason = f"{each.name} has the same {'URL' if is_same_url else 'name'}"
                    raise AlreadyExists(_ADD, reason, f"remove it first: orch notify rm {each.name}")
            if len(edited.receivers) >= NOTIFY_RECEIVERS:
                raise ResourceExhausted(_ADD, f"the limit is {NOTIFY_RECEIVERS}", "remove one with orch notify rm")
            taken = {each.name for each in edited.receivers}
            names = itertools.chain([request.name or kind], (f"{kind}-{number}" for number in itertools.count(2)))
            new.name = next(name for name in names if name not in taken)
            edited.receivers.append(new)
            edited.urls[new.id] = url
            if exists:
                transaction.update(edited)
            else:
                transaction.create(edited)
            return new

        with translate_errors(_ADD):
            return await self._store.update(write, reason="add receiver")

    async def remove(self, name: str) -> Receiver:
        """Removes the notification receiver with the given name or URL, and returns it.

        Raises:
            NotFound: there is no such receiver.
        """
        what = "cannot remove the receiver"

        def write(transaction: Transaction) -> Receiver:
            stored = transaction.get(Notifications, NOTIFICATIONS_ID) or Notifications()
            found = _find(stored, name, what)
            if len(stored.receivers) == 1:
                transaction.delete(Notifications, NOTIFICATIONS_ID)
            else:
                edited = transaction.edit(Notifications, NOTIFICATIONS_ID)
                edited.receivers.remove(found)
                del edited.urls[found.id]
                transaction.update(edited)
            return found

        with translate_errors(what):
            return await self._store.update(write, reason="remove receiver")

    async def test(self, name: str) -> list[Receiver]:
        """Sends a test notification to one receiver, or to all receivers if `name` is empty.

        Returns the tested receivers with the results of their last deliveries. Raises NotFound if there is no such
        receiver.
        """
        what = "cannot send a test message"
        stored = self._notifier.stored()
        if not stored.receivers:
            raise NotFound(what, "there is no receiver", "add one with orch notify create URL")
        receivers = [_find(stored, name, what)] if name else list(stored.receivers)
        chosen = {each.id: each for each in receivers}
        await asyncio.gather(*(self._notifier.test(each, current_author()) for each in chosen.values()))
        return [each for each in self.described() if each.id in chosen]

    def described(self) -> list[Receiver]:
        """Returns the notification receivers, each with its last delivery and the length of its queue."""
        described = []
        for each in self._notifier.stored().receivers:
            last = self._notifier.record.deliveries.get(each.id)
            described.append(Receiver(last_delivery=last, queued=len(self._notifier.queued(each))))
            described[-1].MergeFrom(each)
        return described


def _check_options(request: AddReceiverRequest) -> None:
    if request.name and not _NAME.fullmatch(request.name):
        raise InvalidArgument(_ADD, "the name is not valid", "use letters, digits, '_', '.' and '-'")
    if request.heartbeat and (request.stacks or request.only_critical):
        raise InvalidArgument(_ADD, "a heartbeat is for the whole cluster", "leave out --stack and --severity")
    if not all(map(STACK_NAME.fullmatch, request.stacks)):
        raise InvalidArgument(_ADD, "the name of a stack is not valid", "repeat --stack for each; see orch stack ls")


def _receives(receiver: Receiver) -> tuple[bool, bool, list[str]]:
    return receiver.heartbeat, receiver.only_critical, list(receiver.stacks)


def _find(stored: Notifications, name: str, what: str) -> Receiver:
    for each in stored.receivers:
        if name in (each.name, stored.urls[each.id]):
            return each
    reason = f"none is named {name}" if _NAME.fullmatch(name) else "none has this name or URL"
    raise NotFound(what, reason, "list them with orch notify ls")


def _scheme_and_mask(url: str) -> tuple[str, str]:
    """Returns the scheme of a receiver's URL, and a masked form of the URL that is safe to show.

    The masked form shows at most the scheme and the domain, because even a subdomain can be a token. Raises
    InvalidArgument if the URL is not valid.
    """
    match = _URL.fullmatch(url)
    if match is None:
        raise InvalidArgument(_ADD, "this is not a valid URL", _URL_ADVICE)
    scheme = match[1].lower()
    host = ""
    try:
        parts = urlsplit(url)
        # An unescaped / in a password makes the user name look like the host.
        may_be_user = scheme not in _WEB and "@" in parts.path + parts.fragment
        if scheme in _SCHEMES_WITH_HOST and not may_be_user:
            _ = parts.port  # Reading the port raises ValueError if it is not valid.
            host = parts.hostname or ""
    except ValueError:
        host = ""
    if scheme in _WEB and (not host or " " in url):
        raise InvalidArgument(_ADD, "the URL has a space, or its host or port is not valid", _URL_ADVICE)
    labels = host.split(".")
    if len(labels) > 2 and not labels[-1].isdigit():
        host = ".".join(["***", *labels[-2:]])
    return scheme, f"{scheme}://{host}/***" if host else f"{scheme}://***"
