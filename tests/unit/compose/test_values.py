"""Table-driven tests for units, short syntaxes and env files."""

from collections.abc import Callable
from contextlib import suppress

import pytest
from hypothesis import given
from hypothesis import strategies as st

from orch_compose.syntax.dotenv import EnvFileError, parse_env_file, parse_raw_env_file
from orch_compose.syntax.short_forms import parse_extra_host, parse_ports, split_command
from orch_model.volumes.short_syntax import parse_volume
from orch_support.units import parse_duration_ms, parse_nano_cpus, parse_size_bytes
from support.compose.loading import service, service_problems

MIB = 1024 * 1024


@pytest.mark.parametrize(
    ("text", "ms"),
    [
        ("10s", 10_000),
        ("1m30s", 90_000),
        ("1h", 3_600_000),
        ("500ms", 500),
        ("1.5s", 1500),
        ("2us", 1),
        (".5s", 500),
        ("1d", 86_400_000),
        ("0", 0),
        ("0s", 0),
    ],
)
def test_durations(text: str, ms: int) -> None:
    """Durations use Go's syntax, plus days and weeks as in Compose."""
    assert parse_duration_ms(text) == ms


@pytest.mark.parametrize("text", ["10", "1h30", "10S", " 10s", "-1s", "", "s", "1 s", "99999999999w"])
def test_invalid_durations(text: str) -> None:
    """Durations that lack a unit, contain spaces, or are negative or too long are rejected."""
    with pytest.raises(ValueError, match=r"."):
        parse_duration_ms(text)


@given(st.integers(0, 10**9))
def test_milliseconds_round_trip(value: int) -> None:
    """Any whole number of milliseconds parses exactly."""
    assert parse_duration_ms(f"{value}ms") == value


@pytest.mark.parametrize(
    ("text", "size"),
    [
        ("50M", 50 * MIB),
        ("50m", 50 * MIB),
        ("50MB", 50 * MIB),
        ("50MiB", 50 * MIB),
        ("1g", 1024 * MIB),
        ("1.5g", 1536 * MIB),
        ("50 M", 50 * MIB),
        ("50", 50),
        ("1k", 1024),
        ("1b", 1),
        ("1T", 1024 * 1024 * MIB),
    ],
)
def test_sizes(text: str, size: int) -> None:
    """Size units are case-insensitive powers of 1024."""
    assert parse_size_bytes(text) == size


@pytest.mark.parametrize("text", ["1Gi", "5x", "", "-1M", "M", "99999999999999P"])
def test_invalid_sizes(text: str) -> None:
    """Unknown units are rejected."""
    with pytest.raises(ValueError, match=r"."):
        parse_size_bytes(text)


@pytest.mark.parametrize(("parse", "unit"), [(parse_size_bytes, "k"), (parse_duration_ms, "s"), (parse_nano_cpus, "")])
def test_huge_numbers(parse: Callable[[str], int], unit: str) -> None:
    """A number with a million digits is an ordinary error."""
    with pytest.raises(ValueError, match=r"."):
        parse("9" * 1_000_001 + unit)


def test_long_sizes_are_not_converted() -> None:
    """Converting a long number takes quadratic time, and the leader parses sizes. So it fails the syntax check."""
    with pytest.raises(ValueError, match="a size is a number"):
        parse_size_bytes("9" * 1000)


@pytest.mark.parametrize(("text", "nano"), [("0.5", 5 * 10**8), ("1e-3", 10**6), ("1/2", 5 * 10**8), ("2", 2 * 10**9)])
def test_cpus(text: str, nano: int) -> None:
    """CPUs are decimal numbers or fractions."""
    assert parse_nano_cpus(text) == nano


@pytest.mark.parametrize("text", ["1e30", "1e999999", "1e999999/1e-999999", "1/0", "nan", "-1"])
def test_invalid_cpus(text: str) -> None:
    """A number that overflows is rejected like any other mistake."""
    with pytest.raises(ValueError, match="CPU"):
        parse_nano_cpus(text)


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("a 'b c' \"d e\"", ["a", "b c", "d e"]),
        ("a # b", ["a", "#", "b"]),
        ("a | b > c", ["a", "|", "b", ">", "c"]),
        (r"a\ b", ["a b"]),
        ("", []),
    ],
)
def test_commands(text: str, words: list[str]) -> None:
    """A command string is split using shell quoting, without any other shell processing."""
    assert split_command(text) == words


@pytest.mark.parametrize(
    ("text", "ports"),
    [
        ("80", [(80, 0, "tcp", "")]),
        ("8080:80", [(80, 8080, "tcp", "")]),
        ("8080:80/udp", [(80, 8080, "udp", "")]),
        ("53:53/TCP", [(53, 53, "tcp", "")]),
        ("127.0.0.1:8080:80", [(80, 8080, "tcp", "127.0.0.1")]),
        ("127.0.0.1::80", [(80, 0, "tcp", "127.0.0.1")]),
        ("[::1]:80:80", [(80, 80, "tcp", "::1")]),
        ("::1:80:80", [(80, 80, "tcp", "::1")]),
        ("9000-9002:80-82", [(80, 9000, "tcp", ""), (81, 9001, "tcp", ""), (82, 9002, "tcp", "")]),
        ("8000-8001:80", [(80, 8000, "tcp", ""), (80, 8001, "tcp", "")]),
        ("80-81", [(80, 0, "tcp", ""), (81, 0, "tcp", "")]),
        ("0:80", [(80, 0, "tcp", "")]),
        (":80", [(80, 0, "tcp", "")]),
    ],
)
def test_ports(text: str, ports: list[tuple[int, int, str, str]]) -> None:
    """The short port syntax means the same as in Compose, and the host address is preserved."""
    assert [tuple(port) for port in parse_ports(text)] == ports


@pytest.mark.parametrize(
    "text", ["8080:", "65536:80", "80:90:100", "/foo", "80-82:80-81", "0", "82-80", "80/icmp", "", "a:b", "1-60000"]
)
def test_invalid_ports(text: str) -> None:
    """Out-of-range ports, mismatched ranges and malformed text are rejected."""
    with pytest.raises(ValueError, match=r"."):
        parse_ports(text)


@given(st.text(alphabet="0123456789:-/.[]tcpud", max_size=20))
def test_any_port_text_is_parsed_or_refused(text: str) -> None:
    """Parsing a port gives ports in range, or a reason."""
    with suppress(ValueError):
        ports = parse_ports(text)
        assert all(1 <= port.target <= 65535 and 0 <= port.published <= 65535 for port in ports)


def test_volumes() -> None:
    """The short syntax covers anonymous volumes, named volumes (even one letter long), binds and options."""
    assert parse_volume("/x").source == ""
    assert parse_volume("v:/d").source == "v"
    form = parse_volume("./h:/x:ro,nocopy,rslave,z,what")
    assert (form.source, form.target, form.read_only, form.no_copy, form.propagation) == (
        "./h",
        "/x",
        True,
        True,
        "rslave",
    )
    assert form.unknown == ("what",)
    for text in (":/d", "vol:", "/h:/d:", "a:b:c:d"):
        with pytest.raises(ValueError, match=r"."):
            parse_volume(text)


def test_extra_hosts() -> None:
    """Host entries take colon or equals sign, IPv6 with or without brackets, and host-gateway."""
    assert parse_extra_host("a:1.2.3.4") == ("a", "1.2.3.4")
    assert parse_extra_host("a=[::1]") == ("a", "::1")
    assert parse_extra_host("a:::1") == ("a", "::1")
    assert parse_extra_host("h:host-gateway") == ("h", "host-gateway")
    for text in ("a", "a:", "a:b"):
        with pytest.raises(ValueError, match=r"."):
            parse_extra_host(text)


@pytest.mark.parametrize(
    ("line", "value"),
    [
        ('A="1"', "1"),
        ("A='1'", "1"),
        ("A=a # c", "a"),
        ("A=a#c", "a#c"),
        ("A= 1", "1"),
        ("A=1 ", "1"),
        ("A = 1", "1"),
        ("export A=1", "1"),
        ("A: 1", "1"),
        ("A=$HOME", "/h"),
        ("A=${X:-d}", "d"),
        ("A='$HOME'", "$HOME"),
        ('A="a\\nb"', "a\nb"),
        ('A="a\nb"', "a\nb"),
        ("A", None),
        ("A=", ""),
        ("A=1\r", "1"),
        ('A="\\$x"', "$x"),
    ],
)
def test_compose_env_file_dialect(line: str, value: str | None) -> None:
    """Quotes and comments are stripped, variables are interpolated, and bare names are allowed."""
    assert parse_env_file(f"\ufeff# c\n\n{line}\n", {"HOME": "/h"}) == {"A": value}


@pytest.mark.parametrize(
    ("line", "value"),
    [('A="1"', '"1"'), ("A=a # c", "a # c"), ("A= 1", " 1"), ("A=$HOME", "$HOME"), ("A", None), ("A=", "client")],
)
def test_docker_env_file_dialect(line: str, value: str | None) -> None:
    """With ``format: raw``, everything after ``=`` is the value. Empty values come from the client."""
    assert parse_raw_env_file(f"# c\n  {line}\n", {"HOME": "/h", "A": "client"}) == {"A": value}


def test_env_file_errors_name_the_line() -> None:
    """An invalid assignment is reported with its line number."""
    with pytest.raises(EnvFileError) as info:
        parse_env_file("A=1\n\n=x\n", {})
    assert info.value.line == 3


def test_constraints() -> None:
    """Constraints are validated on load. Key prefixes are case-insensitive, but label names are not."""
    form = "deploy: {{placement: {{constraints: [{}]}}}}".format
    placement = service(form("node.Role == manager, node.Labels.Zone!=a b")).task.placement
    assert placement.constraints == ["node.role==manager", "node.labels.Zone!=a b"]
    for text in ("node.role=manager", "node.rule==x", "node.role==", "node.labels.==x", "node.role==master"):
        (problem,) = service_problems(form(text))
        assert problem.startswith(f"a.yml:4: services.web.deploy.placement.constraints[0]: '{text}'")
