"""The constants of the supervisor's protocol, such as its operation names, container statuses and size limits.

They are separate from `protocol` so that the supervisor does not have to import that module's dependencies.
"""

from __future__ import annotations

SOCKET_NAME = "runtime.sock"
DEFAULT_POOL_SIZE = 4
MAX_MESSAGE_BYTES = 4 << 20
MAX_EXEC_OUTPUT_BYTES = 1 << 20
DEFAULT_PIDS_LIMIT = 4096
#: The prefix of the name of each quota's cgroup.
GROUP_PREFIX = "q-"

OP_CREATE = "create"
OP_START = "start"
OP_RUN = "run"
OP_KILL = "kill"
OP_DELETE = "delete"
OP_STATE = "state"
OP_LIST = "list"
OP_ATTACH = "attach"
OP_CLOSE_INPUT = "close-input"
OP_EXEC = "exec"
OP_EXEC_SIGNAL = "exec-signal"
OP_EXEC_DETACH = "exec-detach"
OP_PROCESSES = "processes"
OP_STATS = "stats"
OP_UPDATE = "update"
OP_SET_GROUPS = "set-groups"
OP_HELPER_CGROUPS = "helper-cgroups"
OP_PAUSE = "pause"
OP_RESUME = "resume"
OP_FREEZE = "freeze"
OP_THAW = "thaw"
OP_SUBSCRIBE = "subscribe"
OP_VERSION = "version"
OP_SHUTDOWN = "shutdown"

STATUS_CREATING = "creating"
STATUS_CREATED = "created"
STATUS_RUNNING = "running"
STATUS_PAUSED = "paused"
STATUS_EXITED = "exited"

EVENT_EXIT = "exit"
EVENT_OOM = "oom"
EVENT_EXEC_STARTED = "exec-started"


# Prefixes of a container's entries in the descriptor store. Entries outlive upgrades, so these must not change.
CONTROL_PREFIX = "control:"
INPUT_PREFIX = "input:"
LOG_PREFIX = "log:"
PIDFD_PREFIX = "pidfd:"

#: The environment variable that holds the name of the runtime's systemd scope. The bundled unit file sets it. If it is
#: unset, orchd manages cgroups without systemd.
SCOPE_VARIABLE = "ORCHD_SCOPE"
