"""Defaults and limits of the web UI."""

from typing import Final

from orch_proto.defaults.table import SettingGroup

_group = SettingGroup("Web UI")
WEB_UI_CONFIRM_MS: Final = _group.add(
    "interval between checks that a page is current", 2_000, "ms", "default", "a check fails after the same time"
)
WEB_UI_EVENTS: Final = _group.add("recent events that a page keeps", 500, "count", "limit", "it asks for older ones")
WEB_UI_CALLS: Final = _group.add("concurrent requests of a page", 32, "count", "limit", "a view needs about five")
WEB_UI_CALL_INPUTS: Final = _group.add("unread messages of a request", 64, "count", "limit", "such as a shell's input")
WEB_UI_USER_BYTES: Final = _group.add("requests in progress per user", 5 << 20, "bytes", "limit", "two of the largest")
WEB_UI_USER_CPU_PERCENT: Final = _group.add(
    "percent of a core for a user's requests", 25, "count", "limit", "after a burst; further requests wait"
)
WEB_UI_LOG_LINES: Final = _group.add("log lines that a page keeps", 2000, "count", "limit", "`orch logs` shows more")
WEB_UI_LOG_LINE_BYTES: Final = _group.add("longest log line on a page", 4000, "bytes", "limit", "the rest is cut off")
WEB_UI_LOG_BYTES_PER_S: Final = _group.add(
    "log output to a page per second", 500_000, "bytes", "limit", "the web UI says how many lines were skipped"
)
WEB_UI_VOLUMES_MS: Final = _group.add(
    "interval between listings of volumes", 10_000, "ms", "default", "while a page shows them; sooner after a change"
)
WEB_UI_FILE_TIMEOUT_MS: Final = _group.add(
    "loading a stack file", 20_000, "ms", "limit", "real files take under a second"
)
WEB_UI_FILE_MEMORY_BYTES: Final = _group.add("memory for a stack file", 512 << 20, "bytes", "limit", "as address space")
WEB_UI_FILE_JOBS: Final = _group.add(
    "stack files loaded at once", 2, "count", "limit", "each in a process; one per user"
)
WEB_UI_SHELL_WINDOW: Final = _group.add("unconfirmed messages of a shell", 16, "count", "limit", "in each direction")
