"""Compiles a seccomp filter to a BPF program with libseccomp, as runc, crun and systemd do."""

from __future__ import annotations

import ctypes
import errno
import os
from functools import lru_cache
from typing import Annotated

from msgspec import Meta, Struct

from orch_kernel.descriptors import memfd_create
from orch_runtime.config.documents import Text
from orch_runtime.errors import InvalidConfig, SupervisorRefused

_LIBRARY = "libseccomp.so.2"
# include/uapi/linux/seccomp.h
_ACTIONS = {
    "SCMP_ACT_KILL": 0x00000000,
    "SCMP_ACT_KILL_THREAD": 0x00000000,
    "SCMP_ACT_KILL_PROCESS": 0x80000000,
    "SCMP_ACT_TRAP": 0x00030000,
    "SCMP_ACT_ERRNO": 0x00050000,
    "SCMP_ACT_TRACE": 0x7FF00000,
    "SCMP_ACT_LOG": 0x7FFC0000,
    "SCMP_ACT_ALLOW": 0x7FFF0000,
}
_WITH_ERRNO = ("SCMP_ACT_ERRNO", "SCMP_ACT_TRACE")
_OPERATORS = {
    "SCMP_CMP_NE": 1,
    "SCMP_CMP_LT": 2,
    "SCMP_CMP_LE": 3,
    "SCMP_CMP_EQ": 4,
    "SCMP_CMP_GE": 5,
    "SCMP_CMP_GT": 6,
    "SCMP_CMP_MASKED_EQ": 7,
}
_FLAGS = {
    "SECCOMP_FILTER_FLAG_TSYNC": 1,
    "SECCOMP_FILTER_FLAG_LOG": 2,
    "SECCOMP_FILTER_FLAG_SPEC_ALLOW": 4,
}
_ATTRIBUTE_NO_NEW_PRIVILEGES = 3
_ATTRIBUTE_OPTIMIZE = 8
_BINARY_TREE = 2
_UNKNOWN_SYSCALL = -1
_U64 = (1 << 64) - 1
Errno = Annotated[int, Meta(ge=0, le=4095)]


class Argument(Struct, frozen=True, forbid_unknown_fields=True, rename="camel"):
    """A condition in a seccomp rule, which compares one argument of a system call with a value."""

    index: Annotated[int, Meta(ge=0, le=5)]
    op: Text
    value: int = 0
    value_two: int = 0

    def __post_init__(self) -> None:
        """Checks that both values are unsigned 64-bit numbers, because msgspec's constraints are signed 64-bit."""
        if not (0 <= self.value <= _U64 and 0 <= self.value_two <= _U64):
            raise ValueError(f"value and valueTwo must be between 0 and {_U64}")


class Rule(Struct, frozen=True, forbid_unknown_fields=True, rename="camel"):
    """A seccomp rule: the action to take for the system calls in `names` when the conditions in `args` match."""

    names: Annotated[tuple[Text, ...], Meta(min_length=1, max_length=2048)]
    action: Text
    errno_ret: Errno | None = None
    args: Annotated[tuple[Argument, ...], Meta(max_length=64)] = ()


class Filter(Struct, frozen=True):
    """A container's seccomp filter: the default action, and the rules of a profile that apply to that container."""

    default_action: str
    default_errno_ret: int | None
    flags: tuple[str, ...]
    architectures: tuple[str, ...]
    rules: tuple[Rule, ...]


class _Comparison(ctypes.Structure):
    _fields_ = [
        ("argument", ctypes.c_uint),
        ("operator", ctypes.c_int),
        ("value", ctypes.c_uint64),
        ("value_two", ctypes.c_uint64),
    ]


def _library() -> ctypes.CDLL:
    try:
        library = ctypes.CDLL(_LIBRARY)
    except OSError as error:
        raise SupervisorRefused(
            f"seccomp needs {_LIBRARY}, which cannot be loaded ({error}): install libseccomp2"
        ) from error
    context, number = ctypes.c_void_p, ctypes.c_uint32
    library.seccomp_init.argtypes = [number]
    library.seccomp_init.restype = context
    library.seccomp_release.argtypes = [context]
    library.seccomp_release.restype = None
    library.seccomp_arch_resolve_name.argtypes = [ctypes.c_char_p]
    library.seccomp_arch_resolve_name.restype = number
    library.seccomp_arch_add.argtypes = [context, number]
    library.seccomp_attr_set.argtypes = [context, ctypes.c_int, number]
    library.seccomp_syscall_resolve_name.argtypes = [ctypes.c_char_p]
    library.seccomp_rule_add_array.argtypes = [context, number, ctypes.c_int, ctypes.c_uint, ctypes.c_void_p]
    library.seccomp_export_bpf.argtypes = [context, ctypes.c_int]
    return library


def _number_of(name: str, known: dict[str, int]) -> int:
    if name not in known:
        raise InvalidConfig("seccomp", f"{name!r} is not supported; use one of {', '.join(known)}")
    return known[name]


def _action(name: str, error_number: int | None) -> int:
    action = _number_of(name, _ACTIONS)
    if name in _WITH_ERRNO:
        return action | (errno.EPERM if error_number is None else error_number)
    if error_number is not None:
        raise InvalidConfig("seccomp", f"errnoRet and defaultErrnoRet do not apply to {name}")
    return action


def _comparisons(rule: Rule) -> list[list[_Comparison]]:
    """Converts a rule's argument conditions into lists of libseccomp comparisons, one list per libseccomp rule.

    Normally there is one list, whose comparisons must all match. As in runc, if several conditions test the same
    argument, each condition becomes a rule of its own, so they are ORed.
    """
    found = [_Comparison(each.index, _number_of(each.op, _OPERATORS), each.value, each.value_two) for each in rule.args]
    if len({entry.argument for entry in found}) < len(found):
        return [[entry] for entry in found]
    return [found]


def _add_rules(library: ctypes.CDLL, context: int, seccomp: Filter, default: int) -> None:
    for rule in seccomp.rules:
        action = _action(rule.action, rule.errno_ret)
        if action == default:
            continue  # libseccomp rejects a rule that repeats the default action
        conditions = _comparisons(rule)
        for name in rule.names:
            number = int(library.seccomp_syscall_resolve_name(name.encode()))
            if number == _UNKNOWN_SYSCALL:
                continue  # as in runc, a call that libseccomp does not know gets the default action
            for comparisons in conditions:
                array = (_Comparison * len(comparisons))(*comparisons)
                result = int(library.seccomp_rule_add_array(context, action, number, len(comparisons), array))
                if result < 0 and result != -errno.EEXIST:
                    raise InvalidConfig("seccomp", f"{name}: libseccomp rejected the rule: {os.strerror(-result)}")


@lru_cache(maxsize=64)  # compiling takes about 20 ms
def compile_filter(seccomp: Filter) -> tuple[bytes, int]:
    """Compiles a seccomp filter with libseccomp, and returns its BPF program and the flags for seccomp(2).

    Raises:
        InvalidConfig: The filter is invalid.
        SupervisorRefused: libseccomp is not installed.
    """
    default = _action(seccomp.default_action, seccomp.default_errno_ret)
    flags = 0
    for name in seccomp.flags:
        flags |= _number_of(name, _FLAGS)
    library = _library()
    context = library.seccomp_init(default)
    if not context:
        raise InvalidConfig("seccomp", "libseccomp rejected the default action")
    try:
        library.seccomp_attr_set(context, _ATTRIBUTE_NO_NEW_PRIVILEGES, 0)
        library.seccomp_attr_set(context, _ATTRIBUTE_OPTIMIZE, _BINARY_TREE)
        for name in seccomp.architectures:
            token = library.seccomp_arch_resolve_name(name.removeprefix("SCMP_ARCH_").lower().encode())
            if not token:
                raise InvalidConfig("seccomp", f"the architecture {name!r} is not known to libseccomp")
            library.seccomp_arch_add(context, token)
        _add_rules(library, context, seccomp, default)
        fd = memfd_create("seccomp")
        try:
            if library.seccomp_export_bpf(context, fd) < 0:
                raise InvalidConfig("seccomp", "libseccomp cannot compile the filter")
            return os.pread(fd, os.fstat(fd).st_size, 0), flags
        finally:
            os.close(fd)
    finally:
        library.seccomp_release(context)
