"""Compiles device rules to a BPF program for cgroup v2 (cgroup-v2.rst, "Device controller").

Rules are applied in order with cgroup v1 semantics, so a container has the same access on every host. A rule for all
devices sets the default and clears earlier rules. Any other rule adds or removes an exception.
"""

from __future__ import annotations

import struct

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Sequence

# include/uapi/linux/bpf.h, struct bpf_cgroup_dev_ctx: access << 16 | type, major, minor.
_ACCESS = {"m": 1, "r": 2, "w": 4}
_KINDS = {"b": 1, "c": 2}
_ALL = 7
_ANY = -1
# Opcodes. The last three are conditional jumps.
_LOAD_WORD = 0x61
_AND = 0x54
_SHIFT_RIGHT = 0x74
_MOVE = 0xB4
_COPY = 0xBC
_EXIT = 0x95
_NOT_EQUAL = 0x56
_NOT_EQUAL_REGISTER = 0x5E
_EQUAL = 0x16
# Registers: 0 result, 1 context, 2 device type, 3 requested access, 4 major, 5 minor, 6 scratch.
_RESULT, _CONTEXT, _KIND, _REQUESTED, _MAJOR, _MINOR, _SCRATCH = range(7)


def _instruction(code: int, target: int, source: int = 0, offset: int = 0, value: int = 0) -> bytes:
    return struct.pack("=BBhi", code, source << 4 | target, offset, value)


def reduce_rules(rules: Sequence[str]) -> tuple[bool, dict[tuple[str, int, int], int]]:
    """Reduces a list of device rules, such as "allow c 1:3 rwm", to a default policy and its exceptions.

    Returns:
        Whether access is allowed by default, and the exceptions as access masks by (type, major, minor). A major or
        minor number of -1 is a wildcard.
    """
    allowed = True
    exceptions: dict[tuple[str, int, int], int] = {}
    for rule in rules:
        verb, kind, numbers, letters = rule.split(" ")
        if kind == "a":
            allowed = verb == "allow"
            exceptions = {}
            continue
        major, minor = (_ANY if number == "*" else int(number) for number in numbers.split(":"))
        access = sum(_ACCESS[letter] for letter in set(letters))
        key = (kind, major, minor)
        if (verb == "allow") != allowed:
            exceptions[key] = exceptions.get(key, 0) | access
        elif key in exceptions:
            exceptions[key] &= ~access
            if not exceptions[key]:
                del exceptions[key]
    return allowed, exceptions


def _exception(key: tuple[str, int, int], access: int, *, allowed: bool) -> bytes:
    """Returns the BPF instructions for one exception to the default device policy, which is `allowed`.

    If an access matches the exception, they exit with the opposite of the default. Otherwise they fall through.
    """
    kind, major, minor = key
    # Each step is (opcode, target register, source register, constant). A jump means that the access does not match.
    steps: list[tuple[int, int, int, int]] = [(_NOT_EQUAL, _KIND, 0, _KINDS[kind])]
    if access != _ALL:
        steps += [(_COPY, _SCRATCH, _REQUESTED, 0), (_AND, _SCRATCH, 0, access)]
        # An allow rule must cover all requested access bits. A deny rule applies if it covers any.
        steps.append((_EQUAL, _SCRATCH, 0, 0) if allowed else (_NOT_EQUAL_REGISTER, _SCRATCH, _REQUESTED, 0))
    for register, number in ((_MAJOR, major), (_MINOR, minor)):
        if number != _ANY:
            steps.append((_NOT_EQUAL, register, 0, number))
    length = len(steps) + 2  # Two more instructions set the result and exit.
    program = b""
    for position, (code, target, source, value) in enumerate(steps):
        is_jump = code in (_NOT_EQUAL, _EQUAL, _NOT_EQUAL_REGISTER)
        to_next_exception = length - position - 1
        program += _instruction(code, target, source, to_next_exception if is_jump else 0, value)
    return program + _instruction(_MOVE, _RESULT, value=int(not allowed)) + _instruction(_EXIT, 0)


def assemble(rules: Sequence[str]) -> bytes:
    """Compiles device rules to a BPF program that returns 1 if they allow an access, and 0 otherwise."""
    allowed, exceptions = reduce_rules(rules)
    program = [
        _instruction(_LOAD_WORD, _KIND, _CONTEXT, 0),
        _instruction(_AND, _KIND, value=0xFFFF),
        _instruction(_LOAD_WORD, _REQUESTED, _CONTEXT, 0),
        _instruction(_SHIFT_RIGHT, _REQUESTED, value=16),
        _instruction(_LOAD_WORD, _MAJOR, _CONTEXT, 4),
        _instruction(_LOAD_WORD, _MINOR, _CONTEXT, 8),
    ]
    program += [_exception(key, access, allowed=allowed) for key, access in exceptions.items()]
    program += [_instruction(_MOVE, _RESULT, value=int(allowed)), _instruction(_EXIT, 0)]
    return b"".join(program)
