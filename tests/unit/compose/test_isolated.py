"""A stored stack can be edited as a file, and such a file gets nothing from the machine that loads it."""

from __future__ import annotations

from pathlib import Path

import pytest

from orch_compose.export import export_stack
from orch_compose.isolated import editable_text, load_isolated
from orch_compose.syntax.report import ComposeError
from orch_proto.specs_pb2 import StackSpec
from support.compose.loading import load

NEW = StackSpec(name="shop")
WEB = "services:\n  web:\n    image: web\n"
EVERYTHING = """
services:
  web:
    build: .
    command: [sh, -c, "echo $$HOME ${GREETING}", "1e3", "0o7", "no", "1:30", ""]
    entrypoint: []
    env_file: web.env
    environment: [FROM_SHELL, "LINES=a\\nb", "EMPTY="]
    labels: {$key: "$$value"}
    ports: ["8080:80", "53:53/udp", {target: 90, published: 9090, mode: host}, "70"]
    volumes:
      - ./html:/html:ro
      - data:/data
      - other:/other
      - slots:/slot
      - /anonymous
      - {type: volume, source: data, target: /part, volume: {subpath: a, nocopy: true}}
      - {type: image, source: tools, target: /tools}
    tmpfs: ["/run:size=1m,noexec,mode=700"]
    secrets: [key, {source: token, target: t, mode: 0400}, foreign]
    configs: [{source: site, target: /etc/site}]
    networks: {default: {}, back: {aliases: [www]}, proxy: {}}
    security_opt: [no-new-privileges, seccomp=profile.json]
    ulimits: {nofile: 100}
    extra_hosts: ["db:10.0.0.1"]
    healthcheck: {test: "true", interval: 1m30s}
    blkio_config: {device_read_bps: [{path: /dev/sda, rate: 1mb}]}
    depends_on: {migrate: {condition: service_completed_successfully}}
    platform: linux/arm64
    x-orch: {volume: any, stop_delay: 2s}
    deploy:
      replicas: 0
      labels: [a=b]
      update_config: {order: start-first, parallelism: 0}
      resources: {limits: {cpus: "0.25", memory: 64M}}
      placement: {constraints: [node.role==worker], preferences: [{spread: node.labels.zone}]}
  migrate: {image: web, deploy: {mode: replicated-job, replicas: 0}}
  agent: {image: web, network_mode: host, privileged: true, deploy: {mode: global}}
networks:
  back: {internal: true, driver_opts: {encrypted: "", mtu: 1400}, ipam: {config: [{subnet: 10.9.0.0/24}]}}
  proxy: {external: true}
volumes:
  data: {driver_opts: {type: nfs, device: ":/a", o: addr=nas}}
  other: {external: true, name: data}
  slots: {name: "shop_slot-{{.Task.Slot}}"}
secrets:
  key: {file: key.txt}
  token: {environment: GREETING, name: shared-token}
  foreign: {external: true}
configs:
  site: {content: hello, template_driver: golang}
"""
FILES = {"web.env": "PASSWORD='a$b'", "key.txt": "hunter2", "profile.json": '{"defaultAction":"SCMP_ACT_ALLOW"}'}


def stored(*texts: str) -> StackSpec:
    spec = load(*texts, files=FILES, env={"GREETING": "hi", "FROM_SHELL": "x"}).spec
    for item in (*spec.secrets, *spec.configs):
        item.ClearField("data")  # type: ignore[attr-defined]
    return spec


def test_an_exported_file_describes_the_stack() -> None:
    """It is loaded against a stack without services, so that none of them can be kept as stored."""
    spec = stored(EVERYTHING, "services: {agent: {user: nobody}}")
    text, contents = export_stack(spec), StackSpec(name="shop", secrets=spec.secrets, configs=spec.configs)
    web = contents.services.add(annotations=spec.services[-1].annotations)
    web.task.container.privileges.CopyFrom(spec.services[-1].task.container.privileges)
    loaded = load_isolated(text, contents).spec
    assert (loaded.kept_secrets, loaded.kept_configs) == (["shop_key", "shared-token"], ["shop_site"])
    spec.MergeFrom(StackSpec(kept_secrets=loaded.kept_secrets, kept_configs=loaded.kept_configs))
    assert loaded == spec


def test_the_editor_starts_from_the_deployed_file_only_if_that_describes_what_runs() -> None:
    source = f"# our shop\n{WEB}    secrets: [key]\nsecrets:\n  key: {{file: key.txt}}\n"
    spec = stored(source)
    assert editable_text(spec, source) == source
    spec.services[0].mode.replicated.replicas = 7
    assert "replicas: 7" in editable_text(spec, source)
    for source in (f"{WEB}    environment: [FROM_SHELL]", f"{WEB}    user: ${{GREETING:-root}}", EVERYTHING):
        assert editable_text(stored(source), source) == export_stack(stored(source))


def test_a_service_that_was_not_edited_stays_exactly_as_it_is() -> None:
    spec = stored(f"{WEB}  db: {{image: db}}")
    spec.services[1].annotations.labels["com.docker.stack.image"] = "web:older"
    edited = load_isolated(export_stack(spec).replace("image: db", "image: db:2"), spec).spec
    assert (edited.services[0].task.container.image, edited.services[1]) == ("db:2", spec.services[1])


@pytest.mark.parametrize(
    "text",
    [
        "    env_file: PATH",
        "    env_file: [{path: PATH, required: false}]",
        "    label_file: PATH",
        "    extends: {file: PATH, service: web}",
        "    security_opt: [seccomp=PATH]",
        "    volumes: [./data:/data]",
        "    volumes: [~/data:/data]",
        "    volumes: [{type: bind, source: .., target: /data}]",
        "    user: $HOME",
        "    user: ${HOME}",
        "include: [PATH]",
        "secrets: {key: {file: PATH}}",
        "secrets: {key: {environment: HOME}}",
        "configs: {key: {file: PATH}}",
        'configs: {key: {content: "${HOME}"}}',
    ],
)
def test_files_and_variables_are_refused_with_line_and_advice(text: str, tmp_path: Path) -> None:
    """The answer is the same whether or not the file exists."""
    path, answers = tmp_path / "private", []
    for _ in range(2):
        with pytest.raises(ComposeError) as caught:
            load_isolated(WEB + text.replace("PATH", str(path)), NEW)
        answers.append(caught.value.problems)
        path.write_text(WEB)
    assert answers[0] == answers[1]
    (problem,) = answers[0]
    assert problem.mark == ("shop.yml", 4)
    assert ("the web UI cannot read other files" if "PATH" in text else "the web UI") in problem.why
    assert "orch deploy" in problem.hint or "absolute path" in problem.hint


def test_builds_and_bare_variables_are_left_out_with_a_warning() -> None:
    loaded = load_isolated(f"{WEB}    build: /etc\n    environment: [HOME]", NEW)
    assert (loaded.builds, list(loaded.spec.services[0].task.container.env)) == ((), [])
    assert [warning.mark for warning in loaded.warnings] == [("shop.yml", 4), ("shop.yml", 5)]
