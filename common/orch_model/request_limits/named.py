"""The named request limits that protobuf fields refer to in their options. See orch_proto/options.proto."""

from operator import attrgetter
from typing import Final

from orch_model.request_limits.kinds import Data, Many, Name, Number, Text, as_cpus, as_duration, as_size
from orch_model.volumes.drivers import VOLUME_NAME
from orch_proto import defaults
from orch_proto.defaults import KIB, MIB
from orch_support.units import MAX_INT64, MAX_UINT32, format_share

WORD: Final = Text(128)  # IDs, keywords and addresses
NAME: Final = Text(255)
REFERENCE: Final = Text(1024)  # a reference to an object or an image
PATH: Final = Text(4096)  # PATH_MAX
PRIVILEGE: Final = Text(4096 + 16)  # a kind and a path
SEARCHED: Final = Text(1024)
TEXT: Final = Text(64 * KIB)
DATA: Final = Data(MIB)
PEM: Final = Data(defaults.SMALL_REQUEST_BYTES)
LABELS: Final = Many(defaults.LIST_ENTRIES, Data(defaults.SPEC_BYTES), PATH)
OPTIONS: Final = Many(256, Text(16 * KIB), NAME)
LOGINS: Final = Many(32)
VALUES: Final = Many(defaults.LIST_ENTRIES, Text(defaults.SPEC_BYTES))  # arguments and environment variables
VALUES_BY_NAME: Final = Many(defaults.LIST_ENTRIES, Text(defaults.SPEC_BYTES), PATH)
VARIABLES: Final = Many(defaults.STACK_VARIABLES, Text(defaults.STACK_VARIABLES_BYTES), NAME)

COUNT: Final = Number(0, 10**12)
COUNT_OR_ALL: Final = Number(-MAX_INT64 - 1, COUNT.most)  # negative for all
#: A serial number. The limit leaves room to keep incrementing it in an unsigned field.
SERIAL: Final = Number(0, MAX_INT64)
INT32: Final = Number(-(2**31), 2**31 - 1)
UINT32: Final = Number(0, MAX_UINT32)
UINT64: Final = Number(0, 2**64 - 1)
DURATION: Final = Number(0, defaults.DURATION_MAX_MS, as_duration)
TIME: Final = Number(-(10**14), 10**14)  # Unix milliseconds, within 3,000 years
SIZE: Final = Number(0, defaults.SIZE_MAX_BYTES, as_size)
PORT: Final = Number(0, 65_535)
CELLS: Final = Number(0, 65_535)  # the rows or columns of a terminal
SIGNAL: Final = Number(0, 64)
FILE_MODE: Final = Number(0, 0o7777, lambda mode: f"0{int(mode):o}")
RATIO: Final = Number(0, 1)
REPLICAS: Final = Number(0, defaults.MAX_REPLICAS)
REMAINDER: Final = Number(0, 999_999)
HEALTH_PERIOD: Final = Number(defaults.HEALTH_MIN_MS, defaults.DURATION_MAX_MS, as_duration, special=(0,))

# The ranges that the kernel and the runtime accept.
CPUS: Final = Number(defaults.MIN_NANO_CPUS, 10**15, as_cpus, special=(0,))
MEMORY: Final = Number(defaults.MIN_MEMORY_BYTES, defaults.SIZE_MAX_BYTES, as_size, special=(0,))
PIDS: Final = Number(0, 1 << 22)  # PID_MAX_LIMIT
IO_WEIGHT: Final = Number(10, 1000, special=(0,))
ULIMIT: Final = Number(-1, MAX_INT64)
SWAP: Final = SIZE._replace(special=(-1,))
CPU_SHARES: Final = Number(2, 262144, special=(0,))
CPU_TIME: Final = Number(1000, 10**9, special=(0,))
OOM_SCORE: Final = Number(-1000, 1000)
STORAGE: Final = SIZE._replace(least=defaults.STORAGE_MIN_BYTES, special=(0,))
MTU: Final = Number(defaults.NETWORK_MTU_MIN, defaults.NETWORK_MTU_MAX, special=(0,))

# Settings of services and of the cluster.
CPU_TARGET: Final = Number(0.01, 1, format_share, special=(0,))
REQUEST_RATE: Final = Number(0.001, 10**9, special=(0,))
TOLERANCE: Final = Number(0, 0.5, format_share)
SCALE_DOWN_DELAY: Final = DURATION._replace(least=1000)
DEADLINE: Final = DURATION._replace(least=1)
HEARTBEAT_PERIOD: Final = Number(
    defaults.HEARTBEAT_PERIOD_MIN_MS, defaults.HEARTBEAT_PERIOD_MAX_MS, as_duration, special=(0,)
)
FAILOVER_LEASE: Final = Number(defaults.LEASE_MS, defaults.LEASE_MAX_MS, as_duration, special=(0,))
CERTIFICATE_LIFETIME: Final = Number(
    defaults.NODE_CERTIFICATE_MIN_LIFETIME_MS, defaults.ROOT_CERTIFICATE_LIFETIME_MS, as_duration, special=(0,)
)

# Sizes that are computed from a default.
SECRET: Final = Data(defaults.SECRET_BYTES - 1)
CONFIG: Final = Data(defaults.CONFIG_BYTES - 1)
USAGE_SAMPLES: Final = Data(4 * defaults.USAGE_STEPS)
SESSION_TOKENS: Final = Many(2 * defaults.WEB_UI_SESSIONS, WORD)

# The leader looks up each volume that a node reports, so it accepts only names that a volume on disk can have.
VOLUME: Final = Name(VOLUME_NAME)
VOLUME_NAMES: Final = Many(defaults.REQUEST_VALUES, VOLUME, name_of=str)
VOLUMES: Final = Many(defaults.REQUEST_VALUES, name_of=attrgetter("name"))

# Limits for values that a node passes on from images, containers and registries. Refusing such a value would let a user
# end the node's session, so only the limits of a whole message apply.
QUOTED: Final = Data(defaults.REQUEST_BYTES)
MEASURED: Final = Number(-MAX_INT64 - 1, MAX_INT64)
FOUND: Final = Many(defaults.REQUEST_VALUES)
QUOTED_LIST: Final = Many(defaults.REQUEST_VALUES, QUOTED)
QUOTED_MAP: Final = Many(defaults.REQUEST_VALUES, QUOTED, QUOTED)
STATUS_TEXT: Final = Data(defaults.BATCH_BYTES)
