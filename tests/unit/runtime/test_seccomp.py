"""Seccomp profiles and the default filter."""

import errno
import struct
from typing import Any

import pytest

from orch_runtime.capabilities import NUMBERS
from orch_runtime.config import DEFAULT_CAPABILITIES, seccomp
from orch_runtime.config.default_seccomp import default_profile
from orch_runtime.config.seccomp_profile import Host, read_profile, resolve_profile
from orch_runtime.errors import InvalidConfig

X86_64, I386, OTHER = 0xC000003E, 0x40000003, 0x12345678
HOST = Host("x86_64", (6, 1))
ALLOW, ERRNO = 0x7FFF0000, 0x00050000
# Numbers of x86_64 (arch/x86/entry/syscalls/syscall_64.tbl).
READ, SOCKET, CLONE, CHROOT, MOUNT, UNSHARE, KEYCTL, CLONE3 = 0, 41, 56, 161, 165, 272, 250, 435


def action_for(program: bytes, number: int, *arguments: int, architecture: int = X86_64) -> int:
    """Interprets the BPF instructions that libseccomp emits (Documentation/networking/filter.rst)."""
    code = [*struct.iter_unpack("=HBBI", program)]
    data = struct.pack("=IIQ6Q", number, architecture, 0, *arguments, *[0] * (6 - len(arguments)))
    position = accumulator = 0
    while True:
        operation, if_true, if_false, operand = code[position]
        position += 1
        if operation == 0x06:
            return int(operand)
        if operation == 0x20:
            accumulator = struct.unpack_from("=I", data, operand)[0]
        elif operation == 0x54:
            accumulator &= operand
        elif operation == 0x05:
            position += operand
        else:
            comparison = {0x15: accumulator == operand, 0x25: accumulator > operand, 0x35: accumulator >= operand,
                          0x45: bool(accumulator & operand)}  # fmt: skip
            position += if_true if comparison[operation] else if_false


def default_filter(*capabilities: str) -> bytes:
    return seccomp.compile_filter(resolve_profile(default_profile(), capabilities, HOST))[0]


def test_default_filter_actions() -> None:
    """Ordinary calls pass, dangerous ones are denied without the capability, and unknown ones return ENOSYS."""
    program = default_filter(*DEFAULT_CAPABILITIES)
    refused, unknown = ERRNO | errno.EPERM, ERRNO | errno.ENOSYS
    assert action_for(program, READ) == action_for(program, CHROOT) == ALLOW
    assert action_for(program, MOUNT) == action_for(program, KEYCTL) == refused
    assert action_for(program, CLONE3) == action_for(program, 5000) == unknown
    assert action_for(program, CLONE, 17) == action_for(program, UNSHARE, 0x200) == ALLOW
    for namespace in (0x00020000, 0x02000000, 0x04000000, 0x08000000, 0x10000000, 0x20000000, 0x40000000):
        assert action_for(program, CLONE, namespace | 17) == action_for(program, UNSHARE, namespace) == refused
    assert action_for(program, SOCKET, 2) == ALLOW
    assert action_for(program, SOCKET, 40) == ERRNO | errno.EAFNOSUPPORT
    assert action_for(program, 3, architecture=I386) == ALLOW
    assert action_for(program, READ, architecture=OTHER) not in (ALLOW, refused, unknown)
    assert action_for(default_filter(), CHROOT) == refused
    admin = default_filter("CAP_SYS_ADMIN")
    assert action_for(admin, MOUNT) == action_for(admin, CLONE3) == action_for(admin, UNSHARE, 0x20000) == ALLOW


@pytest.mark.parametrize("ignored", [0, 1 << 32, 1 << 63])
def test_upper_half_of_an_argument_opens_nothing(ignored: int) -> None:
    """The kernel ignores the upper half of an int, so a refusal must not depend on it."""
    program = default_filter(*DEFAULT_CAPABILITIES)
    for family in range(64):
        expected = ERRNO | errno.EAFNOSUPPORT if family == 40 else ALLOW
        assert action_for(program, SOCKET, family | ignored) == expected
        assert action_for(program, 359, family | ignored, architecture=I386) == expected
    for call in (CLONE, UNSHARE):
        assert action_for(program, call, 0x10000000 | ignored) == ERRNO | errno.EPERM
    assert action_for(program, 135, 0x40000 | ignored) != ALLOW  # personality(ADDR_NO_RANDOMIZE)


@pytest.mark.parametrize(("architecture", "fcntl"), [(X86_64, 72), (I386, 55), (I386, 221)])
def test_only_leases_are_refused_by_fcntl(architecture: int, fcntl: int) -> None:
    """F_SETLEASE and F_SETDELEG fail, whatever the bits that the kernel ignores. Locks and the rest work."""
    program = default_filter(*DEFAULT_CAPABILITIES)
    for command in (*range(64), *range(1024, 1056)):
        expected = ERRNO | errno.EINVAL if command in (1024, 1040) else ALLOW
        for ignored in (0, 1 << 32):
            assert action_for(program, fcntl, 3, command | ignored, architecture=architecture) == expected


@pytest.mark.parametrize("capabilities", [(), DEFAULT_CAPABILITIES, tuple(NUMBERS)], ids=["none", "default", "all"])
def test_default_filter_fits_the_kernel(capabilities: tuple[str, ...]) -> None:
    """The kernel loads at most 4,096 instructions of eight bytes."""
    assert len(default_filter(*capabilities)) <= 4096 * 8


def resolved(**profile: Any) -> seccomp.Filter:
    return resolve_profile({"defaultAction": "SCMP_ACT_ERRNO", **profile}, ["CAP_KILL"], HOST)


@pytest.mark.parametrize(
    ("conditions", "kept"),
    [
        ({}, True),
        ({"includes": {"caps": ["CAP_KILL"]}}, True),
        ({"includes": {"caps": ["CAP_KILL", "CAP_BPF"]}}, False),
        ({"excludes": {"caps": ["CAP_KILL"]}}, False),
        ({"includes": {"arches": ["arm64"]}}, False),
        ({"includes": {"arches": ["amd64", "x32"]}}, True),
        ({"excludes": {"arches": ["amd64"]}}, False),
        ({"includes": {"minKernel": "4.8"}}, True),
        ({"includes": {"minKernel": "6.2"}}, False),
        ({"excludes": {"minKernel": "6.1"}}, False),
    ],
)
def test_rule_conditions(conditions: dict[str, Any], *, kept: bool) -> None:
    """As in Docker, a rule applies if all of its includes and none of its excludes match."""
    rules = resolved(syscalls=[{"names": ["read"], "action": "SCMP_ACT_ALLOW", **conditions}]).rules
    assert bool(rules) is kept


def test_architectures() -> None:
    """Architectures default to the machine's, come from its archMap entry, or are listed explicitly."""
    assert resolved().architectures == ("SCMP_ARCH_X86_64", "SCMP_ARCH_X86")
    mapped = [
        {"architecture": "SCMP_ARCH_AARCH64"},
        {"architecture": "SCMP_ARCH_X86_64", "subArchitectures": ["SCMP_ARCH_X32"]},
    ]
    assert resolved(archMap=mapped).architectures == ("SCMP_ARCH_X86_64", "SCMP_ARCH_X32")
    assert resolved(architectures=["SCMP_ARCH_X86_64"]).architectures == ("SCMP_ARCH_X86_64",)


@pytest.mark.parametrize(
    ("profile", "where"),
    [
        ({"rules": [1]}, "seccomp: .*`rules`"),
        ({"syscalls": [{"action": "SCMP_ACT_ALLOW"}]}, r"syscalls\[0\].*`names`"),
        ({"syscalls": [{"names": ["read"]}]}, r"syscalls\[0\].*`action`"),
        ({"syscalls": [{"names": ["read"], "action": "a", "if": 1}]}, r"syscalls\[0\].*`if`"),
        ({"syscalls": [{"names": ["read"], "action": "a", "includes": {"minKernel": "new"}}]}, "minKernel"),
        ({"syscalls": [{"names": ["read"], "action": "a", "includes": {"users": ["x"]}}]}, "`users`.*includes"),
        ({"archMap": [], "architectures": ["SCMP_ARCH_X86"]}, "archMap"),
    ],
)
def test_invalid_profiles(profile: dict[str, Any], where: str) -> None:
    """Errors name the invalid field, and unknown keys are rejected."""
    with pytest.raises(InvalidConfig, match=where):
        resolved(**profile)


def test_profile_must_be_a_small_json_object() -> None:
    """A profile that is too large, truncated or not an object is rejected."""
    for text, reason in ((" " * (1 << 20), "limit"), ("{", "JSON"), ("[]", "object"), ("[" * 50_000, "JSON")):
        with pytest.raises(InvalidConfig, match=reason):
            read_profile(text)


def test_unset_fields_are_read_as_go_writes_them() -> None:
    """Null and empty unknown keys are ignored, but a zero is a value."""
    rule = {"name": "read", "action": "SCMP_ACT_ERRNO", "errnoRet": 0, "args": None, "includes": {"caps": None}}
    families = [{"architecture": "SCMP_ARCH_X86_64", "subArchitectures": None}]
    found = resolved(syscalls=[rule], archMap=families, listenerPath="")
    assert found.rules == (seccomp.Rule(("read",), "SCMP_ACT_ERRNO", 0),)
