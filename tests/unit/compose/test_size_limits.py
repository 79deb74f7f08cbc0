"""Large and malicious files load or fail in bounded time."""

import pytest

from orch_manager.admission import validation
from orch_proto import defaults
from support.compose.loading import load, problems


def chain(length: int, body: str) -> str:
    """Returns services that each refer to the next one, which ``body`` calls NEXT."""
    lines = [f"  s{index}: {{{body.replace('NEXT', f's{index + 1}')}}}" for index in range(length)]
    return "\n".join(["services:", *lines, f"  s{length}: {{image: a}}"])


@pytest.mark.slow
def test_long_chains_load() -> None:
    """Chains of extends and depends_on may be longer than Python's recursion limit."""
    spec = load(chain(1200, "extends: NEXT, depends_on: !override [NEXT]")).spec
    assert [service.task.container.image for service in spec.services] == ["a"] * 1201
    assert list(validation.stack(spec)) == []


@pytest.mark.parametrize("body", ["extends: NEXT, environment: {NEXT: a}", "image: a, ports: [1-1000]"])
def test_expansion_is_limited(body: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Inherited values and port ranges count towards the size of the stack."""
    monkeypatch.setattr(defaults, "STACK_VALUES", 5000)
    (found,) = problems(chain(200, body))
    assert "too large once it is expanded" in found


def test_bombs_are_refused() -> None:
    """Aliases, nesting and includes cannot multiply without limit."""
    aliases = "x-0: &a0 a\n" + "".join(f"x-{n + 1}: &a{n + 1} [*a{n}, *a{n}]\n" for n in range(50))
    long_text = f"x-a: &a {'$a' * 50_000}\nx-b: [{'*a, ' * 1000}]"
    for text in (aliases, long_text):
        (found,) = problems(text)
        assert "use fewer aliases" in found
    assert "nested too deeply" in problems("a: " + "[" * 200_000)[0]
    files = {f"f{n}": f"include: [f{n + 1}, f{n + 1}]" for n in range(99)} | {"f99": "services: {}"}
    assert "more than 1000 files" in problems("include: [f60]", files=files)[0]
    assert "nested too deeply" in problems("include: [f0]", files=files)[0]
