"""Defaults and limits for names, objects, messages and images."""

from typing import Final

from orch_proto.defaults.table import KIB, MIB, SettingGroup

_group = SettingGroup("Names and sizes")
SERVICE_NAME_LENGTH: Final = _group.add("length of a service name", 63, "count", "limit", "a DNS label")
CONTAINER_NAME_LENGTH: Final = _group.add(
    "length of a container name", 180, "count", "limit", "must fit in a DNS name together with a network's name"
)
SECRET_NAME_LENGTH: Final = _group.add("length of a secret or config name", 64, "count", "limit", "as in Swarm")
STACK_NAME_LENGTH: Final = _group.add("length of a stack name", 63, "count", "limit", "a DNS label")
SECRET_BYTES: Final = _group.add("secret", 500 * KIB, "bytes", "limit", "as in Swarm")
CONFIG_BYTES: Final = _group.add("config", 1000 * KIB, "bytes", "limit", "as in Swarm")
SHIPPED_BYTES: Final = _group.add(
    "shipped file or directory", 256 * MIB, "bytes", "limit", "each change uploads all of it, and every node stores it"
)
TEMPLATE_INSERTED_BYTES: Final = _group.add(
    "text that templates insert", 2 * MIB, "bytes", "limit", "per service, secret or config; it is held in memory"
)
SERVICE_PLACEHOLDER_LENGTH: Final = _group.add(
    "characters in the placeholders of a service", 4 * KIB, "count", "limit", "they are rendered for each task"
)
TASK_TEMPLATE_LENGTH: Final = _group.add(
    "characters in the actions of a task's templated files", 128 * KIB, "count", "limit", "the agent renders them"
)
TASK_FILES_BYTES: Final = _group.add(
    "secrets and configs of a task", 32 * MIB, "bytes", "limit", "the node holds them in memory, outside any quota"
)
STACK_HISTORY: Final = _group.add("stack releases kept", 10, "count", "limit", "about a week of deploys")
STACK_HISTORY_BYTES: Final = _group.add(
    "earlier releases of a stack", 8 * MIB, "bytes", "limit", "the oldest are dropped; at least one is kept"
)
STACK_SOURCE_BYTES: Final = _group.add(
    "stored source of a release", 512 * KIB, "bytes", "limit", "a larger stack is deployed, but cannot be edited"
)
STACK_VARIABLES: Final = _group.add("stored variables of a stack", 1000, "count", "limit", "far more than a .env has")
STACK_VARIABLES_BYTES: Final = _group.add(
    "size of a stack's stored variables", 256 * KIB, "bytes", "limit", "every release holds a copy"
)
SPEC_BYTES: Final = _group.add("specification of one object", MIB, "bytes", "limit", "every task holds a copy")
STACK_BYTES: Final = _group.add(
    "stack with its configs and secrets", 16 * MIB, "bytes", "limit", "a deploy is one transaction"
)
MESSAGE_BYTES: Final = _group.add(
    "gRPC message of Raft or assignments", 4 * MIB, "bytes", "limit", "gRPC's default and Swarm's"
)
REQUEST_BYTES: Final = _group.add("gRPC request", 20 * MIB, "bytes", "limit", "fits the largest stack and its source")
REQUEST_VALUES: Final = _group.add(
    "values in a request", 500_000, "count", "limit", "fields and entries at any depth; bounds the time to parse it"
)
LIST_ENTRIES: Final = _group.add(
    "labels, variables or arguments in one list", 10_000, "count", "limit", "far more than real services use"
)
STACK_OBJECTS: Final = _group.add(
    "services of a stack",
    1_000,
    "count",
    "limit",
    "the same limit applies to its networks, secrets, configs and volumes",
)
POD_SERVICES: Final = _group.add("services of a pod", 16, "count", "limit", "each is checked against all the others")
SERVICE_PORTS: Final = _group.add(
    "ports of a service or stack", 8192, "count", "limit", "the size of a node's port table"
)
STACK_REDIRECTS: Final = _group.add(
    "entries in the redirects of a stack or a service", 4096, "count", "limit", "the leader checks each for loops"
)
STACK_ROUTES: Final = _group.add(
    "routes in a stack file",
    4096,
    "count",
    "limit",
    "this also limits protected hosts; each route may need a copy of its host's access rules",
)
FILTER_SEARCHES: Final = _group.add(
    "names and labels in a filter", 100, "count", "limit", "each is compared with every object and event"
)
FILTER_VALUES: Final = _group.add("values of a filter", 1000, "count", "limit", "bounds the size of a request")
STACK_TASKS: Final = _group.add("replicas of a stack", 50_000, "count", "limit", "a plan simulates each of them")
TASK_COPIES_BYTES: Final = _group.add(
    "total size of the specifications in a stack's tasks",
    256 * MIB,
    "bytes",
    "limit",
    "the size of each service times its replicas",
)
DURATION_MAX_MS: Final = _group.add(
    "longest duration", 36_525 * 86_400_000, "ms", "limit", "100 years; a date that far ahead still fits every field"
)
SIZE_MAX_BYTES: Final = _group.add(
    "largest memory or disk size in a setting", 1 << 50, "bytes", "limit", "far more than real hosts have"
)
RESPONSE_BYTES: Final = _group.add(
    "gRPC response", 128 * MIB, "bytes", "limit", "fits deploy plans and the combined responses of all nodes"
)
LIST_PAGE_BYTES: Final = _group.add("page of a list", MIB, "bytes", "limit", "takes milliseconds to encode")
ENTRY_BYTES: Final = _group.add(
    "entry in the datastore's log", 1280 * 1024, "bytes", "limit", "fits into etcd's requests of 1.5 MiB"
)
BATCH_BYTES: Final = _group.add(
    "batch of a large write that is split", MIB, "bytes", "limit", "fits into one log entry"
)
STATUS_TEXT_LENGTH: Final = _group.add(
    "characters in a task's message or error", 16_384, "count", "limit", "the middle of longer text is omitted"
)
TRANSACTION_BYTES: Final = _group.add(
    "largest transaction",
    80 * MIB,
    "bytes",
    "limit",
    "fits an update of the largest stack, including the objects that it replaces",
)
TRANSACTION_CHANGES: Final = _group.add("changes in a batch", 200, "count", "limit", "as in Swarm")
STACK_FILE_BYTES: Final = _group.add("stack file", 5 * MIB, "bytes", "limit", "far larger than real stack files")
STACK_VALUES: Final = _group.add(
    "values in a stack", 500_000, "count", "limit", "after expanding aliases, extends and include; bounds load time"
)
STACK_FILES: Final = _group.add("files in a stack", 1000, "count", "limit", "counts each use by include")
STACK_INCLUDE_DEPTH: Final = _group.add("nested includes", 64, "count", "limit", "far more than real projects use")
FETCH_CHAINS_MAX: Final = _group.add(
    "cached layers that a node reports", 4096, "count", "limit", "a 300 KiB request; unreported layers are sent again"
)
IMAGE_GC_HIGH_PERCENT: Final = _group.add(
    "disk usage that starts image garbage collection",
    85,
    "%",
    "default",
    "as in the kubelet; Swarm never removes images",
)
IMAGE_GC_LOW_PERCENT: Final = _group.add(
    "disk usage that stops image garbage collection", 80, "%", "default", "as in the kubelet"
)
WANTED_IMAGES_MAX: Final = _group.add(
    "images per garbage collection query", 1000, "count", "limit", "a message of about 300 KiB"
)
RELAY_CHUNK_BYTES: Final = _group.add(
    "data frame of a relay", 256 * KIB, "bytes", "limit", "keeps the event loop responsive"
)
