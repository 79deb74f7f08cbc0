"""The strings that represent a reconcile error in events, filters and problem keys.

An object has a reconcile error while the leader fails to process it. These strings are stored, or sent to nodes of
other versions, so they keep the older word "fault".
"""

from typing import Final

from orch_proto.control_pb2 import Filter

#: The actions of the events for the beginning and the end of a reconcile error.
RECONCILE_ERROR_ACTION: Final = "faulted"
RECONCILE_ERROR_CLEARED_ACTION: Final = "fault cleared"
#: The attribute of a Docker event that has the error's message.
RECONCILE_ERROR_ATTRIBUTE: Final = "fault"
#: The list filter that selects objects with a reconcile error. It takes "true" or "false".
RECONCILE_ERROR_FILTER: Final = "faulted"
#: The last part of the key of the problem that `orch status` shows.
RECONCILE_ERROR_TOPIC: Final = "fault"


def reconcile_error_filter() -> Filter:
    """Returns the filter that lists only the objects with a reconcile error."""
    return Filter(key=RECONCILE_ERROR_FILTER, values=["true"])
