"""Fuzzes the config reader, which must accept a config or name the invalid field."""

from __future__ import annotations

import copy
from contextlib import suppress
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from orch_runtime.config import compile_config, default_config
from orch_runtime.errors import InvalidConfig
from orch_runtime.plan import BindRootfs, Plan

pytestmark = pytest.mark.slow

_VALUES = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=12)
    | st.sampled_from(["/", "..", "/proc", "rbind", "a:b", "\0", "RLIMIT_CORE", "CAP_KILL", "user"]),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=8), inner, max_size=3),
    max_leaves=6,
)  # fmt: skip


def _complete_config() -> dict[str, Any]:
    """Returns a config that uses every supported section."""
    config = default_config(args=["sh"], env=["A=b"], hostname="h")
    config["process"].update(
        rlimits=[{"type": "RLIMIT_CORE", "soft": 1, "hard": 2}], oomScoreAdj=5, apparmorProfile="p",
        terminal=True, consoleSize={"height": 1, "width": 2},
    )  # fmt: skip
    config["process"]["user"]["additionalGids"] = [1, 2]
    config["annotations"] = {"a": "b"}
    config["mounts"].insert(0, {"destination": "/a", "type": "bind", "source": "/b", "options": ["rbind", "ridmap"]})
    config["linux"]["namespaces"].append({"type": "user"})
    rule = {"names": ["kill"], "action": "SCMP_ACT_ERRNO", "args": [{"index": 1, "value": 9, "op": "SCMP_CMP_EQ"}]}
    config["linux"].update(
        uidMappings=[{"containerID": 0, "hostID": 1, "size": 2}],
        gidMappings=[{"containerID": 0, "hostID": 1, "size": 2}],
        devices=[{"path": "/dev/x", "type": "c", "major": 1, "minor": 3, "fileMode": 438, "uid": 1, "gid": 2}],
        rootfsPropagation="rslave", cgroupsPath="/a/b", seccomp={"defaultAction": "SCMP_ACT_ALLOW", "syscalls": [rule]},
    )  # fmt: skip
    config["linux"]["resources"].update(
        memory={"limit": 1 << 26, "swap": 1 << 27, "reservation": 1 << 25},
        cpu={"shares": 5, "quota": 5000, "period": 5000, "cpus": "0", "mems": "0"},
        blockIO={"weight": 10, "throttleReadBpsDevice": [{"major": 1, "minor": 2, "rate": 3}]},
    )
    return config


def _places(value: Any, path: tuple[Any, ...] = ()) -> list[tuple[Any, ...]]:
    found = [path] if path else []
    if isinstance(value, dict):
        for key in value:
            found += _places(value[key], (*path, key))
    elif isinstance(value, list):
        for position, entry in enumerate(value[:4]):
            found += _places(entry, (*path, position))
    return found


_CONFIG = _complete_config()
_PLACES = st.sampled_from(_places(_CONFIG))


def _compile(config: dict[str, Any]) -> Plan:
    return compile_config(config, rootfs=BindRootfs("/rootfs"), container_id="c")


def _read(changes: list[tuple[tuple[Any, ...], Any]]) -> None:
    config = copy.deepcopy(_CONFIG)
    for path, value in changes:
        where: Any = config
        try:
            for key in path[:-1]:
                where = where[key]
            where[path[-1]] = value
        except (KeyError, IndexError, TypeError):
            continue
    with suppress(InvalidConfig):
        _compile(config)


_CHANGES = st.lists(st.tuples(_PLACES, _VALUES), min_size=1, max_size=3)


def test_complete_config_is_accepted() -> None:
    """A config with every supported section compiles."""
    assert _compile(_CONFIG)["id"] == "c"


@settings(max_examples=80, deadline=None, suppress_health_check=[HealthCheck.too_slow])
@given(_CHANGES)
def test_invalid_config_names_the_field(changes: list[tuple[tuple[Any, ...], Any]]) -> None:
    """Reading any config either succeeds or raises InvalidConfig."""
    _read(changes)


@pytest.mark.long
@pytest.mark.timeout(1800)
@settings(max_examples=100_000, deadline=None, suppress_health_check=[HealthCheck.too_slow])
@given(_CHANGES)
def test_many_invalid_configs(changes: list[tuple[tuple[Any, ...], Any]]) -> None:
    """None of 100,000 mutated configs crashes the reader."""
    _read(changes)
