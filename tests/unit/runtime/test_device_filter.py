"""The semantics of device rules and of the BPF program compiled from them."""

import struct

from hypothesis import given
from hypothesis import strategies as st

from orch_runtime.cgroups.device_filter import assemble, reduce_rules

_NUMBERS = st.sampled_from(["*", "1", "5", "136"])
_RULES = st.lists(
    st.just("deny a *:* rwm") | st.just("allow a *:* rwm")
    | st.builds(
        lambda verb, kind, major, minor, access: f"{verb} {kind} {major}:{minor} {''.join(sorted(access))}",
        st.sampled_from(["allow", "deny"]), st.sampled_from("bc"), _NUMBERS, _NUMBERS,
        st.sets(st.sampled_from("rwm"), min_size=1),
    ),
    max_size=8,
)  # fmt: skip


def _allowed(rules: list[str], kind: str, major: int, minor: int, access: int) -> bool:
    """Evaluates the rules like the cgroup v1 device controller."""
    default, exceptions = reduce_rules(rules)
    matching = [
        held
        for (rule_kind, rule_major, rule_minor), held in exceptions.items()
        if rule_kind == kind and rule_major in (-1, major) and rule_minor in (-1, minor)
    ]
    if default:
        return not any(held & access for held in matching)
    return any(held & access == access for held in matching)


def _run(program: bytes, kind: int, major: int, minor: int, access: int) -> int:
    """Interprets the BPF instructions that device filters use."""
    context = {0: access << 16 | kind, 4: major, 8: minor}
    registers = [0] * 11
    position = 0
    while True:
        code, numbers, offset, value = struct.unpack_from("=BBhi", program, position * 8)
        target, source = numbers & 15, numbers >> 4
        position += 1
        if code == 0x95:
            return registers[0]
        jumps = {
            0x56: registers[target] != value, 0x16: registers[target] == value,
            0x5E: registers[target] != registers[source],
        }  # fmt: skip
        if code in jumps:
            position += offset if jumps[code] else 0
        else:
            registers[target] = {
                0x61: lambda offset=offset: context[offset], 0x54: lambda t=target, v=value: registers[t] & v,
                0x74: lambda t=target, v=value: registers[t] >> v, 0xB4: lambda v=value: v,
                0xBC: lambda s=source: registers[s],
            }[code]()  # fmt: skip


def test_later_rules_change_earlier_ones() -> None:
    """A rule for all devices clears earlier rules. Other rules add or remove access to a device."""
    rules = ["allow c 9:9 r", "deny a *:* rwm", "allow c 1:3 r", "allow c 1:3 w", "allow b *:* m", "deny b *:* m"]
    assert reduce_rules(rules) == (False, {("c", 1, 3): 6})


@given(
    _RULES, st.sampled_from("bc"), st.sampled_from([1, 5, 7]), st.sampled_from([1, 5, 7]), st.integers(1, 7)
)  # fmt: skip
def test_program_matches_the_rules(rules: list[str], kind: str, major: int, minor: int, access: int) -> None:
    """For any rules and device, the program gives the same result as cgroup v1."""
    answer = _run(assemble(rules), {"b": 1, "c": 2}[kind], major, minor, access)
    assert answer == int(_allowed(rules, kind, major, minor, access))
