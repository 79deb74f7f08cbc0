"""The Python client for orch clusters.

Start with `connect`. The names in ``__all__`` are the public interface, and every module is private.
Each name is imported on first use, so that a script loads only what it needs.
"""

import orch_rpc as _rpc  # noqa: F401 -- first, because it configures gRPC
lazy from orch._backups import Backups
lazy from orch._builds.source import BuildListing, BuildSource
lazy from orch._client import Client, choose_manager, connect, connect_control
lazy from orch._cluster import ClusterHandle
lazy from orch._connection.contexts import DEFAULT_CONTEXT, Context, ContextStore
lazy from orch._connection.notices import Notice, NoticeHandler
lazy from orch._connection.principal import Principal
lazy from orch._connection.targets import default_host, find_target
lazy from orch._containers.container import Container, ContainerNotStartedError
lazy from orch._containers.handle import Containers, container_spec
lazy from orch._convergence.progress import ServiceConvergence, ServiceProgress
lazy from orch._convergence.pulls import TaskTransfer
lazy from orch._convergence.removal import RemovalTimeoutError
lazy from orch._convergence.wait import NotConvergedError, Outcome, Progress
lazy from orch._daemon import Daemon, connect_daemon
lazy from orch._datastore import ExternalDatastore
lazy from orch._deployments import Deployment, ServiceRevision, StackRemoval, StackStateChange
lazy from orch._dial_stdio import dial_stdio
lazy from orch._images.delivery import DeliveryResult
lazy from orch._images.handle import Images
lazy from orch._images.stack_builds import BuildStatus
lazy from orch._images.transfer import TransferProgress
lazy from orch._jobs import Job, Jobs
lazy from orch._local_build import build_locally
lazy from orch._local_sockets import LocalSockets
lazy from orch._networks import Networks
lazy from orch._node_calls import NodeResult
lazy from orch._nodes import Nodes
lazy from orch._notifications import Notifications
lazy from orch._objects import Objects, WriteResult, repeat_if_out_of_date
lazy from orch._operations import Operations
lazy from orch._registries import Registries
lazy from orch._relative_mounts.filling import DirectoryUpload
lazy from orch._routes import RouteReport, Routes
lazy from orch._secrets_configs import Configs, DataObjects, Secrets
lazy from orch._services import Services
lazy from orch._stack_files import StackFileError, check_editable, check_stack, edit_stack, load_stack, stack_name
lazy from orch._stacks import Stacks
lazy from orch._tasks.handle import Tasks
lazy from orch._tasks.process import ExecResult, Process
lazy from orch._tasks.stats import StatsSample
lazy from orch._teams import Teams
lazy from orch._usage import RequestCounts, Usage, UsageCurve
lazy from orch._volumes import Volumes
lazy from orch._watched_copy import WatchedChange, WatchedCopy
lazy from orch._web_ui import WebUi
lazy from orch_compose.loaded_stack import LoadedStack, StackName
lazy from orch_compose.stack_name import NameSource
lazy from orch_compose.syntax.report import Problem
lazy from orch_model.builds.events import BuildEvent, BuildEventKind
lazy from orch_model.builds.spec import Build, BuildResult
lazy from orch_model.ingress.listing import ServiceRoute
lazy from orch_model.status.examination import Examination
lazy from orch_model.status.explanation import Explanation, Step
lazy from orch_model.status.problem import ClusterProblem, Impact, Repair, RepairKind, Severity
lazy from orch_model.status.snapshot import Snapshot
lazy from orch_rpc.callers import UserRole
lazy from orch_rpc.errors import (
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
