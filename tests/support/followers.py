"""What a node learns from the leader's feed, without a session in between."""

from orch_agent.assignments import AssignmentDelta, Assignments
from orch_agent.endpoint_topics import EndpointTopics
from orch_manager.dispatcher.assignments import NodeAssignments
from orch_manager.dispatcher.feed import Feed
from orch_manager.store.tables import StoreReader
from orch_proto.dispatcher_pb2 import AssignmentChange, ServiceEndpoints
from orch_proto.objects_pb2 import Service


def describe(reader: StoreReader, service: Service | None) -> ServiceEndpoints:
    """Returns a service as its followers get it from a new leader. It is empty if there are none."""
    assert service is not None
    feed, topics = Feed(reader), EndpointTopics()
    feed.publish()
    if topic := feed.topic_of(service.id):
        topics.apply(topic.since(None), ())
    return topics.service(service.id) or ServiceEndpoints()


class Follower:
    """Both ends of a node's assignments."""

    def __init__(self, node_id: str, reader: StoreReader, feed: Feed | None = None) -> None:
        self.feed = feed or Feed(reader)
        self.session = NodeAssignments(node_id, reader, self.feed)
        self.session.mark_everything()
        self.agent = Assignments()
        #: Those of the last set.
        self.changes: list[AssignmentChange] = []

    def deliver(self) -> AssignmentDelta:
        """Publishes the noted changes and applies the next set."""
        self.feed.publish()
        parts = [message.assignments for message in self.session.take()]
        self.changes = [change for part in parts for change in part.changes]
        return [None, *map(self.agent.apply, parts)][-1] or AssignmentDelta()
