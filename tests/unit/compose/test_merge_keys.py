"""An override replaces the same port or mount, however either file spells it."""

import pytest

from support.compose.loading import load

TOP = "secrets: {a: {external: true}, b: {external: true}}\nconfigs: {a: {external: true}, b: {external: true}}"


@pytest.mark.parametrize(
    ("base", "later", "result"),
    [
        ("ports: ['53:53', '53:53/udp']", "ports: ['53:53/tcp']", "ports: ['53:53', '53:53/udp']"),
        ("ports: ['81:80']", "ports: [{published: 81, target: 80, mode: host}]", ""),
        ("ports: ['80-81:80-81']", "ports: ['81:81']", "ports: ['80-81:80-81']"),
        ("ports: ['0.0.0.0:81:80']", "ports: [{published: 81, target: 80, mode: host}]", ""),
        ("volumes: ['/a:/data/']", "volumes: ['/b:/data']", ""),
        ("secrets: [a]", "secrets: [{source: b, target: /run/secrets/a}]", ""),
        ("configs: [a]", "configs: [{source: b, target: /a}]", ""),
    ],
)
def test_equivalent_entries_are_replaced(base: str, later: str, result: str) -> None:
    """Merging gives `result`, which defaults to the later entry."""
    first, second, merged = (f"services: {{w: {{image: w, {text}}}}}\n{TOP}" for text in (base, later, result or later))
    assert load(first, second).spec == load(merged).spec
