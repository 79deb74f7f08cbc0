"""Generates the support matrix in ``docs/reference/compose.md``, and the keys in ``docs/reference/x-orch.md``.

``python tools/support_matrix.py`` replaces the text between the two marker lines of each page. Keys, types,
descriptions, defaults, labels and flags come from the loader's tables. This file adds the examples and the links.
"""

import re
import textwrap
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from orch_compose.attributes.from_settings import VOLUME_X_ORCH, X_ORCH
from orch_compose.attributes.service import SERVICE
from orch_compose.attributes.top import TOP
from orch_compose.schema import Attribute, Shape, Support, Table
from orch_model.ingress.options import ROUTE_OPTIONS, ListOf, PairsOf
from orch_model.volumes.policies import POLICIES
from orch_model.x_orch_settings import SETTINGS
from orch_model.x_orch_syntax import Group, Syntax

REFERENCE: Final = Path(__file__).resolve().parents[1] / "docs/reference"
BEGIN: Final = "<!-- generated from the loader's table: begin -->"
END: Final = "<!-- generated from the loader's table: end -->"

_MARKS: Final = {
    Support.SUPPORTED: "yes",
    Support.ACCEPTED: "accepted, no effect",
    Support.WARNED: "warning, no effect",
    Support.REFUSED: "**no**: error",
}
_SHAPES: Final = {
    Shape.SCALAR: "string",
    Shape.LIST: "list of strings",
    Shape.ENTRIES: "list of mappings",
    Shape.PAIRS: "mapping",
    Shape.TABLE: "mapping",
}
#: The names of the types whose placeholder does not name them well.
_TYPES: Final = {"CRON": "cron expression", "PERCENT": "percentage", "ZONE": "time zone", "HOST/PATH": "host and path"}
#: The syntax of the nested keys of settings that have their own parser.
_OWN_PARTS: Final = {
    "routes": ROUTE_OPTIONS,
    "healthcheck": dict.fromkeys(("tcp", "http.port"), ROUTE_OPTIONS["port"]),
}

_JOB: Final = "deploy: {mode: replicated-job}\n"
_SOCKET: Final = 'volumes: ["/var/run/docker.sock:/var/run/docker.sock"]\n'
#: For each key of a service: the page that explains it, and an example. Lines after ``---`` are at the top level.
SERVICE_EXAMPLES: Final = {
    "autoscale": ("../guides/scaling.md", "x-orch:\n  autoscale: {min: 2, max: 10, cpu: 70%}"),
    "canary": (
        "../guides/releases.md",
        "deploy: {replicas: 4}\nx-orch:\n  routes: [shop.example.com]\n  canary: {traffic: 10%, promote_after: 10m}",
    ),
    "disconnect_grace": ("scheduling.md", "x-orch: {disconnect_grace: 5m}"),
    "docker_api": ("docker-api.md", _SOCKET + "x-orch: {docker_api: admin}"),
    "docker_api_team": ("docker-api.md", _SOCKET + "x-orch: {docker_api: deploy, docker_api_team: shop}"),
    "healthcheck": ("../guides/health-checks.md", "x-orch:\n  healthcheck: {http: 8080/healthz}"),
    "idle_after": ("routes.md", "x-orch:\n  routes: [preview.example.com]\n  idle_after: 15m"),
    "listen_timeout": ("services.md", 'ports: ["8080:8080"]\nx-orch: {listen_timeout: 3m}'),
    "max_concurrent": (
        "../guides/jobs.md",
        "deploy: {mode: replicated-job, replicas: 10}\nx-orch: {max_concurrent: 2}",
    ),
    "proxy_protocol": ("../guides/publishing.md", 'ports: ["2525:25"]\nx-orch: {proxy_protocol: v2}'),
    "routes": (
        "../guides/https.md",
        (
            "x-orch:\n  routes:\n    - shop.example.com\n    - {host: www.example.com, redirect: shop.example.com}\n"
            "    - {host: admin.example.com, port: 9000, allow_ips: [203.0.113.0/24]}"
        ),
    ),
    "schedule": ("../guides/jobs.md", _JOB + 'x-orch:\n  schedule: {cron: "30 3 * * *", time_zone: Europe/Berlin}'),
    "secret_environment": (
        "../guides/secrets.md",
        "x-orch:\n  secret_environment: {API_TOKEN: token}\n---\nsecrets:\n  token: {external: true}",
    ),
    "stop_delay": ("../guides/publishing.md", "x-orch: {stop_delay: 20s}"),
    "userns": ("containers.md", "x-orch: {userns: true}"),
    "volume": ("../guides/volumes.md", 'volumes: ["cache:/cache"]\nx-orch: {volume: any}\n---\nvolumes:\n  cache:'),
}
#: For each key of a volume: the page that explains it, and an example of the volume's ``x-orch``.
VOLUME_EXAMPLES: Final = {
    "backup": ("../guides/backups.md", 'backup:\n  cron: "@daily"\n  keep: {daily: 14, monthly: 12}'),
    "failover": ("../guides/standbys.md", "standby: 1m\nfailover: {max_loss: 5m}"),
    "snapshots": ("../guides/backups.md", 'backup: "@hourly"\nsnapshots: btrfs'),
    "standby": ("../guides/standbys.md", "standby: 1m"),
}


def render_matrix() -> str:
    """Returns the support matrix as Markdown."""
    lines = []
    counts: dict[Support, int] = {}
    sections = (
        ("Top level", "", {key: value for key, value in TOP.items() if key != "services"}),
        ("Services", "services.*.", SERVICE),
    )
    for title, prefix, table in sections:
        lines += [f"### {title}", "", "| Attribute | Support | Notes |", "|---|---|---|"]
        for path, attribute in _rows(table, prefix):
            counts[attribute.support] = counts.get(attribute.support, 0) + 1
            note = attribute.note.replace("|", "\\|").replace("<", "&lt;")
            lines.append(f"| `{path}` | {_MARKS[attribute.support]} | {note} |".replace("|  |", "| |"))
        lines.append("")
    summary = "; ".join(f"{counts[support]} {support.value}" for support in Support if support in counts)
    return "\n".join([*lines, f"Total: {summary}."])


def _rows(table: Table, prefix: str) -> Iterator[tuple[str, Attribute]]:
    for key in sorted(table, key=lambda name: (name.startswith("x-"), name)):
        attribute = table[key]
        path = f"{prefix}{key}{'*' if key == 'x-' else ''}"
        yield path, attribute
        if attribute.children is not None and key != "x-orch":
            yield from _rows(attribute.children, f"{path}.")


def render_x_orch() -> str:
    """Returns a section for each key of ``x-orch`` as Markdown."""
    blocks = ["## Keys of a service"]
    for name, setting in sorted(SETTINGS.items()):
        page, example = SERVICE_EXAMPLES[name]
        service, _, rest = example.partition("\n---")
        flags = " or ".join(f"`{flag}`" for flag in setting.flags)
        forms = [f"Label: `{setting.label}={setting.syntax.metavar}`", f"Flag: {flags}", _link(page)]
        text = f"services:\n  app:\n    image: shop\n{textwrap.indent(service, ' ' * 4)}{rest}"
        blocks += _section(name, X_ORCH[name], setting.syntax, text, forms)
    blocks.append("## Keys of a volume")
    for policy in sorted(POLICIES, key=lambda policy: policy.name):
        page, example = VOLUME_EXAMPLES[policy.name]
        text = f"volumes:\n  data:\n    x-orch:\n{textwrap.indent(example, ' ' * 6)}"
        forms = [f"Label: `{policy.label}={policy.syntax.metavar}`", _link(page)]
        blocks += _section(policy.name, VOLUME_X_ORCH[policy.name], policy.syntax, text, forms)
    return "\n\n".join(blocks)


def _link(page: str) -> str:
    title = re.findall(r"(?m)^# (.+)", (REFERENCE / page).read_text(encoding="utf-8"))[0]
    return f"See also: [{title}]({page})"


def _section(name: str, key: Attribute, syntax: object, example: str, forms: list[str]) -> Iterator[str]:
    sentence, default = _described(key)
    yield f"### {name}"
    yield sentence
    yield f"```yaml\n{example}\n```"
    yield "\n".join(f"- {fact}" for fact in (f"Type: {_type(key, syntax)}", f"Default: {default}", *forms))
    if key.children:
        parts = syntax.parts if isinstance(syntax, Group) else _OWN_PARTS[name]
        lines = []
        for path, child in _rows(key.children, ""):
            sentence, default = _described(child)
            kind = _type(child, parts[path].syntax if path in parts else None)
            lines.append(f"- `{path}` ({kind}): {sentence}{_default_sentence(default)}")
        yield "It has these keys:"
        yield "\n".join(lines)


def _default_sentence(default: str) -> str:
    return {"none": "", "required": " Required."}.get(default, f" Default: {default}.")


def _described(key: Attribute) -> tuple[str, str]:
    """Returns a key's sentence and default. Its help text may end with ``; default: VALUE`` or ``; required``."""
    text, _, default = key.note.replace("; required", "; default: required").partition("; default: ")
    return f"{text[0].upper()}{text[1:]}.", default or "none"


def _type(key: Attribute, syntax: object) -> str:
    if not isinstance(syntax, Syntax) or isinstance(syntax, Group | ListOf | PairsOf):
        names = [name for shape, name in _SHAPES.items() if shape in key.shape]
    else:
        words = syntax.metavar.split("|")
        names = [_TYPES.get(word, word.lower()) if word.isupper() else f"`{word}`" for word in words]
    return " or ".join(filter(None, [", ".join(names[:-1]), names[-1]]))


#: The function that generates each page's text.
PAGES: Final = {REFERENCE / "compose.md": render_matrix, REFERENCE / "x-orch.md": render_x_orch}


def regenerated(path: Path) -> str:
    """Returns the text that a page of `PAGES` should have.

    Raises:
        ValueError: The marker lines are missing.
    """
    before, begin, rest = path.read_text(encoding="utf-8").partition(BEGIN)
    _, end, after = rest.partition(END)
    if not begin or not end:
        raise ValueError(f"{path.name} needs the lines {BEGIN} and {END}")
    return f"{before}{BEGIN}\n\n{PAGES[path]()}\n\n{END}{after}"


def main() -> None:
    """Rewrites both pages."""
    for path in PAGES:
        path.write_text(regenerated(path), encoding="utf-8")


if __name__ == "__main__":
    main()
