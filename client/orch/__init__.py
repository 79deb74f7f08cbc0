"""The Python client for orch clusters.

Start with `connect`. The names in ``__all__`` are the public interface, and every module is private.
"""

import orch_rpc as _rpc  # noqa: F401 -- first, because it configures gRPC
from orch._backups import Backups
from orch._builds.source import BuildListing, BuildSource
from orch._client import Client, choose_manager, connect, connect_control
from orch._cluster import ClusterHandle
from orch._connection.contexts import DEFAULT_CONTEXT, Context, ContextStore
from orch._connection.notices import Notice, NoticeHandler
from orch._connection.principal import Principal
from orch._connection.targets import default_host, find_target
from orch._containers.container import Container, ContainerNotStartedError
from orch._containers.handle import Containers, container_spec
from orch._convergence.progress import ServiceConvergence, ServiceProgress
from orch._convergence.pulls import TaskTransfer
from orch._convergence.removal import RemovalTimeoutError
from orch._convergence.wait import NotConvergedError, Outcome, Progress
from orch._daemon import Daemon, connect_daemon
from orch._datastore import ExternalDatastore
from orch._deployments import Deployment, ServiceRevision, StackRemoval, StackStateChange
from orch._dial_stdio import dial_stdio
from orch._images.delivery import DeliveryResult
from orch._images.handle import Images
from orch._images.stack_builds import BuildStatus
from orch._images.transfer import TransferProgress
from orch._jobs import Job, Jobs
from orch._local_build import build_locally
from orch._local_sockets import LocalSockets
from orch._networks import Networks
from orch._node_calls import NodeResult
from orch._nodes import Nodes
from orch._notifications import Notifications
from orch._objects import Objects, WriteResult, repeat_if_out_of_date
from orch._operations import Operations
from orch._registries import Registries
from orch._relative_mounts.filling import DirectoryUpload
from orch._routes import RouteReport, Routes
from orch._secrets_configs import Configs, DataObjects, Secrets
from orch._services import Services
from orch._stack_files import StackFileError, check_editable, check_stack, edit_stack, load_stack, stack_name
from orch._stacks import Stacks
from orch._tasks.handle import Tasks
from orch._tasks.process import ExecResult, Process
from orch._tasks.stats import StatsSample
from orch._teams import Teams
from orch._usage import RequestCounts, Usage, UsageCurve
from orch._volumes import Volumes
from orch._watched_copy import WatchedChange, WatchedCopy
from orch._web_ui import WebUi
from orch_compose.loaded_stack import LoadedStack, StackName
from orch_compose.stack_name import NameSource
from orch_compose.syntax.report import Problem
from orch_model.builds.events import BuildEvent, BuildEventKind
from orch_model.builds.spec import Build, BuildResult
from orch_model.ingress.listing import ServiceRoute
from orch_model.status.examination import Examination
from orch_model.status.explanation import Explanation, Step
from orch_model.status.problem import ClusterProblem, Impact, Repair, RepairKind, Severity
from orch_model.status.snapshot import Snapshot
from orch_rpc.callers import UserRole
from orch_rpc.errors import (
    AlreadyExists,
    Cancelled,
    Denial,
    FailedPrecondition,
    Internal,
    InvalidArgument,
    NotFound,
    OrchError,
    OutcomeUnknown,
    OutOfDate,
    PermissionDenied,
    ResourceExhausted,
    SourceUnreadable,
    Unauthenticated,
    Unavailable,
    Unimplemented,
)

__all__ = [
    "DEFAULT_CONTEXT",
    "AlreadyExists",
    "Backups",
    "Build",
    "BuildEvent",
    "BuildEventKind",
    "BuildListing",
    "BuildResult",
    "BuildSource",
    "BuildStatus",
    "Cancelled",
    "Client",
    "ClusterHandle",
    "ClusterProblem",
    "Configs",
    "Container",
    "ContainerNotStartedError",
    "Containers",
    "Context",
    "ContextStore",
    "Daemon",
    "DataObjects",
    "DeliveryResult",
    "Denial",
    "Deployment",
    "DirectoryUpload",
    "Examination",
    "ExecResult",
    "Explanation",
    "ExternalDatastore",
    "FailedPrecondition",
    "Images",
    "Impact",
    "Internal",
    "InvalidArgument",
    "Job",
    "Jobs",
    "LoadedStack",
    "LocalSockets",
    "NameSource",
    "Networks",
    "NodeResult",
    "Nodes",
    "NotConvergedError",
    "NotFound",
    "Notice",
    "NoticeHandler",
    "Notifications",
    "Objects",
    "Operations",
    "OrchError",
    "OutOfDate",
    "Outcome",
    "OutcomeUnknown",
    "PermissionDenied",
    "Principal",
    "Problem",
    "Process",
    "Progress",
    "Registries",
    "RemovalTimeoutError",
    "Repair",
    "RepairKind",
    "RequestCounts",
    "ResourceExhausted",
    "RouteReport",
    "Routes",
    "Secrets",
    "ServiceConvergence",
    "ServiceProgress",
    "ServiceRevision",
    "ServiceRoute",
    "Services",
    "Severity",
    "Snapshot",
    "SourceUnreadable",
    "StackFileError",
    "StackName",
    "StackRemoval",
    "StackStateChange",
    "Stacks",
    "StatsSample",
    "Step",
    "TaskTransfer",
    "Tasks",
    "Teams",
    "TransferProgress",
    "Unauthenticated",
    "Unavailable",
    "Unimplemented",
    "Usage",
    "UsageCurve",
    "UserRole",
    "Volumes",
    "WatchedChange",
    "WatchedCopy",
    "WebUi",
    "WriteResult",
    "build_locally",
    "check_editable",
    "check_stack",
    "choose_manager",
    "connect",
    "connect_control",
    "connect_daemon",
    "container_spec",
    "default_host",
    "dial_stdio",
    "edit_stack",
    "find_target",
    "load_stack",
    "repeat_if_out_of_date",
    "stack_name",
]
