"""Shrinks a compiled seccomp filter without changing its verdicts.

The kernel verifies, translates and analyses a filter at every container start. libseccomp emits one leaf per system
call, and loading a typical profile takes about a millisecond. Adjacent calls usually share a verdict, so a binary
search over ranges needs only an eighth of the instructions.

The rewrite works on BPF, not on profiles. A filter checks the architecture and then compares the call number with
constants. All numbers between two adjacent constants take the same path, so it is enough to evaluate one per range.
Code that inspects arguments is copied unchanged. A program with any other kind of instruction is returned as it is.
"""

from __future__ import annotations

import struct
from dataclasses import dataclass

_INSTRUCTION = struct.Struct("=HBBI")
# include/uapi/linux/bpf_common.h
_LOAD, _RETURN, _AND = 0x20, 0x06, 0x54
_JUMP, _JEQ, _JGT, _JGE, _JSET = 0x05, 0x15, 0x25, 0x35, 0x45
_COMPARISONS = (_JEQ, _JGT, _JGE)
# struct seccomp_data
_NUMBER, _ARCHITECTURE, _ARGUMENTS = 0, 4, 16
_LONGEST_BRANCH = 255
MAX_INSTRUCTIONS = 4096  # BPF_MAXINSNS

_Instruction = tuple[int, int, int, int]


class _UnsupportedProgramError(Exception):
    """The program contains an instruction or a jump that cannot be rewritten."""


@dataclass(frozen=True)
class _Verdict:
    """The outcome for a range of calls: a return value, or the position of the code that inspects their arguments."""

    value: int = 0
    tail: int = -1


def compact(program: bytes) -> bytes:
    """Returns a shorter equivalent filter, or the original if none is found."""
    try:
        result = _rewrite([*_INSTRUCTION.iter_unpack(program)])
    except _UnsupportedProgramError:
        return program
    if len(result) > MAX_INSTRUCTIONS or len(result) * _INSTRUCTION.size >= len(program):
        return program
    return b"".join(_INSTRUCTION.pack(*instruction) for instruction in result)


def _rewrite(program: list[_Instruction]) -> list[_Instruction]:
    constants = _compared(program)
    architectures = sorted(constants[_ARCHITECTURE])
    starts = sorted(
        {0} | {number + extra for number in constants[_NUMBER] for extra in (0, 1) if number + extra >> 32 == 0}
    )
    unknown_architecture = next(value for value in range(1 << 16) if value not in constants[_ARCHITECTURE])
    result: list[_Instruction] = [(_LOAD, 0, 0, _ARCHITECTURE)]
    for architecture in architectures:
        block = [(_LOAD, 0, 0, _NUMBER), *_search(program, _ranges(program, architecture, starts))]
        result += [(_JEQ, 1, 0, architecture), (_JUMP, 0, 0, len(block)), *block]
    others = _ranges(program, unknown_architecture, starts)
    return [*result, (_LOAD, 0, 0, _NUMBER), *_search(program, others)] if len(others) > 1 else [
        *result, *_leaf(program, others[0][1])
    ]  # fmt: skip


def _compared(program: list[_Instruction]) -> dict[int, set[int]]:
    """Returns the constants with which the architecture and the call number are compared."""
    found: dict[int, set[int]] = {_NUMBER: set(), _ARCHITECTURE: set()}
    seen: set[tuple[int, int]] = set()
    pending = [(0, -1)]
    while pending:
        position, accumulator = pending.pop()
        if (position, accumulator) in seen:
            continue
        seen.add((position, accumulator))
        code, if_true, if_false, operand = _at(program, position)
        if code == _LOAD:
            if operand >= _ARGUMENTS:
                continue
            pending.append((position + 1, operand))
        elif code == _JUMP:
            pending.append((position + 1 + operand, accumulator))
        elif code in _COMPARISONS and accumulator in found:
            found[accumulator].add(operand)
            pending += [(position + 1 + if_true, accumulator), (position + 1 + if_false, accumulator)]
        elif code != _RETURN:
            raise _UnsupportedProgramError
    return found


def _at(program: list[_Instruction], position: int) -> _Instruction:
    if position >= len(program):
        raise _UnsupportedProgramError
    return program[position]


def _ranges(program: list[_Instruction], architecture: int, starts: list[int]) -> list[tuple[int, _Verdict]]:
    """Returns (first call number, verdict) for each range of an architecture, merging equal neighbours."""
    ranges: list[tuple[int, _Verdict]] = []
    for start in starts:
        verdict = _follow(program, {_NUMBER: start, _ARCHITECTURE: architecture})
        if not ranges or ranges[-1][1] != verdict:
            ranges.append((start, verdict))
    return ranges


def _follow(program: list[_Instruction], known: dict[int, int]) -> _Verdict:
    position, accumulator = 0, -1
    while True:
        code, if_true, if_false, operand = _at(program, position)
        if code == _RETURN:
            return _Verdict(value=operand)
        if code == _LOAD:
            if operand >= _ARGUMENTS:
                return _Verdict(tail=position)
            accumulator = known[operand]
        elif code == _JUMP:
            position += operand
        else:
            met = {_JEQ: accumulator == operand, _JGT: accumulator > operand, _JGE: accumulator >= operand}[code]
            position += if_true if met else if_false
        position += 1


def _search(program: list[_Instruction], ranges: list[tuple[int, _Verdict]]) -> list[_Instruction]:
    """Returns instructions that find the call's range by binary search."""
    if len(ranges) == 1:
        return _leaf(program, ranges[0][1])
    middle = len(ranges) // 2
    below, above = _search(program, ranges[:middle]), _search(program, ranges[middle:])
    first = ranges[middle][0]
    if len(below) <= _LONGEST_BRANCH:
        return [(_JGE, len(below), 0, first), *below, *above]
    return [(_JGE, 0, 1, first), (_JUMP, 0, 0, len(below)), *below, *above]


def _leaf(program: list[_Instruction], verdict: _Verdict) -> list[_Instruction]:
    """Returns a leaf of the search: a return instruction, or a copy of the argument checks."""
    if verdict.tail < 0:
        return [(_RETURN, 0, 0, verdict.value)]
    reached: set[int] = set()
    pending = [verdict.tail]
    while pending:
        position = pending.pop()
        if position not in reached:
            reached.add(position)
            pending += _next(program, position)
    places = {position: place for place, position in enumerate(sorted(reached))}
    result: list[_Instruction] = []
    for position, place in places.items():
        code, if_true, if_false, operand = program[position]
        if code == _JUMP:
            operand = places[position + 1 + operand] - place - 1
        elif code in (*_COMPARISONS, _JSET):
            if_true = places[position + 1 + if_true] - place - 1
            if_false = places[position + 1 + if_false] - place - 1
        result.append((code, if_true, if_false, operand))
    return result


def _next(program: list[_Instruction], position: int) -> list[int]:
    code, if_true, if_false, operand = _at(program, position)
    if code == _RETURN:
        return []
    if code == _JUMP:
        return [position + 1 + operand]
    if code in (*_COMPARISONS, _JSET):
        return [position + 1 + if_true, position + 1 + if_false]
    if code in (_LOAD, _AND):
        return [position + 1]
    raise _UnsupportedProgramError
