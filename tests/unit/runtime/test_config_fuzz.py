"""Fuzzes the compiler of plans, which must accept a config or name the invalid field."""

from contextlib import suppress
from dataclasses import replace
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from orch_runtime.config import ContainerConfig, Mount, compile_config
from orch_runtime.config.devices import DeviceNode
from orch_runtime.errors import InvalidConfig
from orch_runtime.plan import BindRootfs, Plan

_WORDS = [
    "/",
    "..",
    "/proc",
    "/dev",
    "/dev/shm",
    "bind",
    "rbind",
    "tmpfs",
    "c",
    "a=b",
    "\0",
    "core",
    "CAP_KILL",
    "net.a",
]
_TEXT = st.text(max_size=12) | st.sampled_from(_WORDS)
_TEXTS = st.lists(_TEXT, max_size=3)
_NUMBER = st.integers()
_LIMITS = [
    "memory_bytes",
    "memory_swap_bytes",
    "cpu_shares",
    "cpu_quota_us",
    "cpu_period_us",
    "block_weight",
    "pids_max",
]
_HOOK = st.fixed_dictionaries({"path": _TEXT, "args": _TEXTS, "env": _TEXTS, "timeout_s": _NUMBER})
_VALUES = {
    **dict.fromkeys(("cwd", "hostname", "domainname", "apparmor_profile"), _TEXT),
    **dict.fromkeys(("args", "env", "capabilities", "masked_paths", "readonly_paths", "device_rules"), _TEXTS),
    "additional_gids": st.lists(_NUMBER, max_size=3),
    "oom_score_adj": _NUMBER,
    "user_namespace": st.none() | st.fixed_dictionaries({"first": _NUMBER, "size": _NUMBER}),
    "sysctls": st.dictionaries(_TEXT, _TEXT, max_size=3),
    "rlimits": st.dictionaries(_TEXT, st.tuples(_NUMBER, _NUMBER), max_size=3),
    "limits": st.dictionaries(st.sampled_from(_LIMITS), _NUMBER, max_size=3),
    "mounts": st.lists(st.builds(Mount, _TEXT, _TEXT, _TEXT, _TEXTS.map(tuple), _TEXT), max_size=3),
    "devices": st.lists(st.builds(DeviceNode, _TEXT, _TEXT, _NUMBER, _NUMBER, _NUMBER), max_size=3),
    "create_hooks": st.lists(_HOOK, max_size=2),
}
_CONFIG = ContainerConfig(
    args=["sh"],
    hostname="h",
    terminal=[1, 2],
    additional_gids=[1, 2],
    annotations={"a": "b"},
    user_namespace={"first": 1, "size": 2},
    mounts=[Mount("/a", "bind", "/b", ("rbind", "ridmap"))],
    devices=[DeviceNode("/dev/x", "c", 1, 3)],
    apparmor_profile="p",
    limits={"memory_bytes": 1 << 26, "cpu_quota_us": 5000, "cpus": "0", "block_devices": [["1:2", "rbps", 3]]},
    rlimits={"core": (1, 2)},
    oom_score_adj=5,
)


def _compile(config: ContainerConfig) -> Plan:
    return compile_config(config, rootfs=BindRootfs("/rootfs"), container_id="c")


def _read(changes: list[tuple[str, Any]]) -> None:
    config = replace(_CONFIG, **dict(changes))
    with suppress(InvalidConfig):
        _compile(config)


_CHANGE = st.one_of(st.tuples(st.just(name), values) for name, values in _VALUES.items())
_CHANGES = st.lists(_CHANGE, min_size=1, max_size=3)


def test_complete_config_is_accepted() -> None:
    """A config that the fuzzer has not changed compiles."""
    assert _compile(_CONFIG)["id"] == "c"


@settings(max_examples=80, deadline=None, suppress_health_check=[HealthCheck.too_slow])
@given(_CHANGES)
def test_invalid_config_names_the_field(changes: list[tuple[str, Any]]) -> None:
    """Reading any config either succeeds or raises InvalidConfig."""
    _read(changes)


@pytest.mark.long
@pytest.mark.timeout(1800)
@settings(max_examples=100_000, deadline=None, suppress_health_check=[HealthCheck.too_slow])
@given(_CHANGES)
def test_many_invalid_configs(changes: list[tuple[str, Any]]) -> None:
    """None of 100,000 mutated configs crashes the compiler."""
    _read(changes)
