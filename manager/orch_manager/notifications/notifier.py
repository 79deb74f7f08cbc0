"""The leader's service that looks for problems, and delivers notifications and heartbeats to the receivers."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import closing, suppress
from copy import deepcopy
from typing import Final

from orch_consensus.errors import ProposalError
from orch_manager import background
from orch_manager.clock import Clock
from orch_manager.events.reader import EventReader
from orch_manager.notifications.audiences import decide_for_all
from orch_manager.notifications.decisions import Timers
from orch_manager.notifications.delivery import SendResult, run_sender
from orch_manager.notifications.finder import ProblemFinder
from orch_manager.notifications.messages import marked_as_restored, sample_message, title_alone
from orch_manager.observability.metrics import ManagerMetrics
from orch_manager.store.errors import StoreError
from orch_manager.store.store import Store
from orch_manager.store.tables import cluster_of
from orch_manager.store.transaction import Transaction
from orch_model.backups.recovery_mode import is_in_recovery_mode
from orch_proto import defaults
from orch_proto.control_pb2 import EVENT_LEVEL_WARNING, ClusterEvent, ClusterInfoResponse, EventsRequest
from orch_proto.objects_pb2 import Cluster, Delivery, Notification, NotificationRecord, Notifications, Receiver
from orch_rpc.errors import Unavailable
from orch_support import loggers
from orch_support.cancellation import TaskGroup

_log = loggers.get("notify")
#: The ID of the only `Notifications` object.
NOTIFICATIONS_ID: Final = "notifications"
_PERIOD_S: Final = 2.0
#: How often to look for problems while the cluster's state does not change. Some problems arise only because time
#: passes.
_IDLE_PERIOD_S: Final = 10.0
_FIRST_RETRY_S: Final = 5.0


class Notifier:
    """The leader's service that detects problems, notifies the receivers of them, and sends heartbeats to monitors.

    `record`, which has the announced problems and the outbox, is kept in memory and may be ahead of the stored record.
    It is saved before and after each delivery, but a failed write delays no message: a full datastore is a problem that
    people must be told about.
    """

    def __init__(
        self,
        store: Store,
        info: Callable[[], Awaitable[ClusterInfoResponse]],
        events: EventReader,
        metrics: ManagerMetrics,
        clock: Clock,
    ) -> None:
        self._store = store
        self._info = info
        self._metrics = metrics
        self._clock = clock
        self._event_reader = events
        self._events: list[ClusterEvent] = []
        self._events_due_s = 0.0
        self.run_sender = run_sender
        self.record = NotificationRecord()
        self._timers: dict[str, Timers] = {}

    def stored(self) -> Notifications:
        """Returns the stored `Notifications` object, with the receivers and the record, or an empty object."""
        return self._store.get(Notifications, NOTIFICATIONS_ID) or Notifications()

    async def run(self) -> None:
        """Sends notifications and heartbeats until cancelled. It is idle while no receiver is configured."""
        with closing(self._store.signal(Notifications)) as signal:
            while True:
                if self.stored().receivers and await self._is_current():
                    self.record = deepcopy(self.stored().record)
                    await self._serve()
                else:
                    await signal.wait(_PERIOD_S if self.stored().receivers else None)

    async def test(self, receiver: Receiver, author: str) -> None:
        """Sends a receiver a test message now, or a heartbeat if it takes those. The result goes to `record`."""
        await self._attempt(receiver, sample_message(self._store.all(Cluster)[0], author, self._clock.unix_ms()))

    async def _serve(self) -> None:
        """Looks for problems periodically and starts the deliveries, until the last receiver has been removed."""
        self._timers = {}
        senders: dict[str, asyncio.Task[None]] = {}
        finder = ProblemFinder(self._store)
        seen_index, seen_s = -1, 0.0
        async with TaskGroup() as group:
            while receivers := self.stored().receivers:
                now_s = self._clock.monotonic_s()
                is_check_due = self._store.index != seen_index or self._timers or now_s - seen_s >= _IDLE_PERIOD_S
                if is_check_due:
                    seen_index, seen_s = self._store.index, now_s
                    try:
                        await self._look(finder)
                    except Exception as error:  # queued messages and heartbeats must still be sent
                        background.report_error("notifications", error)
                self._prune()
                await self._save()
                senders = {key: task for key, task in senders.items() if not task.done()}
                for each in receivers:
                    if each.id in senders:
                        continue
                    if each.heartbeat:
                        senders[each.id] = group.create_task(self._beat(each))
                    elif self.queued(each):
                        senders[each.id] = group.create_task(self._drain(each))
                await asyncio.sleep(_PERIOD_S)
            for task in senders.values():
                task.cancel()

    async def _look(self, finder: ProblemFinder) -> None:
        for_messages = [each for each in self.stored().receivers if not each.heartbeat]
        if not for_messages:
            self._timers = {}
            del self.record.open[:]
            return
        events = await self._recent_failures()
        info = await self._info()
        now_ms = self._clock.unix_ms()
        record = deepcopy(self.record)  # deliveries change `self.record` while the thread runs

        def decide() -> tuple[NotificationRecord, dict[str, Timers]]:
            problems = finder.find(now_ms, info, events)
            return decide_for_all(for_messages, record, self._timers, problems, cluster=info.cluster, now_ms=now_ms)

        new, self._timers = await self._store.read_in_thread("", decide)
        for message in new.outbox:
            _log.info("notify.queued", title=message.title)
        self.record = NotificationRecord(
            open=new.open,
            cleared=new.cleared,
            outbox=[*self.record.outbox, *new.outbox],
            deliveries=self.record.deliveries,
        )

    async def _recent_failures(self) -> list[ClusterEvent]:
        if self._clock.monotonic_s() >= self._events_due_s:
            self._events_due_s = self._clock.monotonic_s() + _IDLE_PERIOD_S
            since_ms = self._clock.unix_ms() - defaults.STATUS_RECENT_MS
            request = EventsRequest(since_unix_ms=since_ms, last=defaults.STATUS_EVENTS, min_level=EVENT_LEVEL_WARNING)
            with suppress(Unavailable):  # keep the earlier events; the tasks show most failures anyway
                self._events = [event async for event in self._event_reader.events(request)]
        return self._events

    def queued(self, receiver: Receiver) -> list[Notification]:
        """Returns the notifications in the outbox that have not been delivered to a receiver yet, oldest first."""
        return [message for message in self.record.outbox if receiver.id in message.receiver_ids]

    def _prune(self) -> None:
        """Removes delivered, expired and surplus messages from the outbox, and the results of removed receivers."""
        names = {each.id: each.name for each in self.stored().receivers}
        for key in self.record.deliveries.keys() - names.keys():
            del self.record.deliveries[key]
        outbox = self.record.outbox
        for index, message in reversed(list(enumerate(outbox))):
            waiting = [names[key] for key in message.receiver_ids if key in names]
            is_old = self._clock.unix_ms() - message.created_at_unix_ms > defaults.NOTIFY_RETRY_MS
            is_surplus = len(outbox) - index > defaults.NOTIFY_OUTBOX_MESSAGES
            if not waiting or is_old or is_surplus:
                for name in waiting:
                    self._note_dropped(name, message)
                del outbox[index]

    def _note_dropped(self, receiver_name: str, message: Notification) -> None:
        _log.error("notify.dropped", receiver=receiver_name, title=message.title)
        self._metrics.notifications.labels(receiver_name, "dropped").inc()

    async def _drain(self, receiver: Receiver) -> None:
        """Delivers a receiver's queued notifications in order, and retries failures with exponential backoff."""
        delay_s = _FIRST_RETRY_S
        while queued := self.queued(receiver):
            await self._save()
            if await self._is_current() and await self._deliver(receiver, queued[0]):
                # The record may have been replaced meanwhile, and other receivers may have got the message.
                for message in self.queued(receiver)[:1]:
                    if (message.created_at_unix_ms, message.title) == (queued[0].created_at_unix_ms, queued[0].title):
                        message.receiver_ids.remove(receiver.id)
                await self._save()
            else:
                await asyncio.sleep(delay_s)
                delay_s = min(2 * delay_s, defaults.NOTIFY_RETRY_DELAY_MS / 1000)

    async def _deliver(self, receiver: Receiver, message: Notification) -> bool:
        """Tries to deliver a notification, and returns whether it can leave the receiver's queue.

        If the provider refuses the message permanently, its title is sent alone. If that is refused too, the message is
        dropped, so that it does not block those behind it.
        """
        result = await self._attempt(receiver, message)
        if result.is_refused:
            result = await self._attempt(receiver, title_alone(message))
        if result.is_refused:
            self._note_dropped(receiver.name, message)
        return result.is_refused or not result.error

    async def _beat(self, receiver: Receiver) -> None:
        """Sends one heartbeat to an external monitor if the cluster works, and sleeps until the next is due.

        A failed heartbeat is retried once. A restored cluster sends none until its backups are resumed.
        """
        due_s = self._clock.monotonic_s() + defaults.NOTIFY_HEARTBEAT_MS / 1000 - _PERIOD_S
        works = await self._is_current() and self._store.datastore.status().problem is None
        if not works or self._may_be_rehearsal():  # a rehearsal's heartbeats would hide an outage of production
            await asyncio.sleep(_FIRST_RETRY_S)
            return
        if (await self._attempt(receiver, Notification())).error:
            await asyncio.sleep(_FIRST_RETRY_S)
            await self._attempt(receiver, Notification())
        await asyncio.sleep(due_s - self._clock.monotonic_s())

    async def _attempt(self, receiver: Receiver, message: Notification) -> SendResult:
        if (url := self.stored().urls.get(receiver.id)) is None:
            return SendResult("the receiver has been removed")
        if self._may_be_rehearsal():
            message = marked_as_restored(message)
        result = await self.run_sender("heartbeat" if receiver.heartbeat else "send", url, message)
        error = result.error
        self.record.deliveries[receiver.id].CopyFrom(Delivery(at_unix_ms=self._clock.unix_ms(), error=error))
        self.record = deepcopy(self.record)  # a protobuf message never frees the memory of its old values
        self._metrics.notifications.labels(receiver.name, "failed" if error else "ok").inc()
        if error:
            _log.warning("notify.failed", receiver=receiver.name, reason=error)
        elif not receiver.heartbeat:
            _log.info("notify.sent", receiver=receiver.name, title=message.title)
        return result

    def _may_be_rehearsal(self) -> bool:
        return is_in_recovery_mode(cluster_of(self._store))

    async def _is_current(self) -> bool:
        """Returns whether this leader can still reach a quorum.

        A partitioned leader must not send notifications, but leave them to its successor.
        """
        try:
            await self._store.read_barrier()
        except ProposalError:
            return False
        return True

    async def _save(self) -> None:
        def write(transaction: Transaction) -> None:
            if transaction.get(Notifications, NOTIFICATIONS_ID) is not None:
                edited = transaction.edit(Notifications, NOTIFICATIONS_ID)
                edited.record.CopyFrom(self.record)
                transaction.update(edited)

        if self.record != self.stored().record:
            try:
                await self._store.update(write, reason="notifications")
            except (StoreError, ProposalError) as error:  # `_serve` tries again
                _log.debug("notify.save_failed", reason=error)
