"""The Python client for orch clusters.

Start with `connect`. The names in ``__all__`` are the public interface, and every module is private.
"""

import orch_rpc as _rpc  # noqa: F401 -- first, because it configures gRPC
from orch._builds.transports import build_locally
from orch._client import Client, connect
from orch._cluster import ClusterHandle
from orch._connection.contexts import DEFAULT_CONTEXT, Context, ContextStore
from orch._connection.notices import Notice, NoticeHandler
from orch._connection.targets import default_host
from orch._containers.handle import Containers
from orch._daemon import Daemon, connect_daemon
from orch._examination import Examination
from orch._images.delivery import DeliveryResult
from orch._images.handle import BuildStatus, Images
from orch._images.transfer import TransferProgress
from orch._local_sockets import LocalSockets, Principal
from orch._networks import Networks
from orch._node_calls import NodeResult
from orch._node_stream import NodeStream
from orch._nodes import Nodes
from orch._objects import Objects, WriteResult
from orch._registries import Registries
from orch._secrets_configs import Configs, DataObjects, Secrets
from orch._services import Services
from orch._stacks import Stacks
from orch._tasks.handle import Tasks
from orch._tasks.process import ExecResult, Process
from orch._tasks.stats import StatsSample
from orch._volumes import Volumes
from orch_model.builds.events import BuildEvent, BuildEventKind
from orch_model.builds.spec import Build
from orch_rpc.callers import UserRole
from orch_rpc.errors import (
    AlreadyExists,
    Cancelled,
    FailedPrecondition,
    Internal,
    InvalidArgument,
    NotFound,
    OrchError,
    OutcomeUnknown,
    OutOfDate,
    PermissionDenied,
    ResourceExhausted,
    Unauthenticated,
    Unavailable,
    Unimplemented,
)

__all__ = [
    "DEFAULT_CONTEXT",
    "AlreadyExists",
    "Build",
    "BuildEvent",
    "BuildEventKind",
    "BuildStatus",
    "Cancelled",
    "Client",
    "ClusterHandle",
    "Configs",
    "Containers",
    "Context",
    "ContextStore",
    "Daemon",
    "DataObjects",
    "DeliveryResult",
    "Examination",
    "ExecResult",
    "FailedPrecondition",
    "Images",
    "Internal",
    "InvalidArgument",
    "LocalSockets",
    "Networks",
    "NodeResult",
    "NodeStream",
    "Nodes",
    "NotFound",
    "Notice",
    "NoticeHandler",
    "Objects",
    "OrchError",
    "OutOfDate",
    "OutcomeUnknown",
    "PermissionDenied",
    "Principal",
    "Process",
    "Registries",
    "ResourceExhausted",
    "Secrets",
    "Services",
    "Stacks",
    "StatsSample",
    "Tasks",
    "TransferProgress",
    "Unauthenticated",
    "Unavailable",
    "Unimplemented",
    "UserRole",
    "Volumes",
    "WriteResult",
    "build_locally",
    "connect",
    "connect_daemon",
    "default_host",
]
