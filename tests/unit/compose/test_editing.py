"""An edit of a stack's stored source keeps what runs, and gets nothing from the machine that loads it."""

from collections.abc import Mapping, Sequence
from pathlib import Path

import pytest

from orch_compose.editing import load_edited
from orch_compose.loaded_stack import LoadedStack
from orch_compose.syntax.report import Cause, ComposeError
from orch_model.labels import DIRECTORY_LABEL
from orch_proto.control_pb2 import GetStackSourceResponse, StackEdit
from orch_proto.specs_pb2 import StackSpec
from orch_proto.types_pb2 import MOUNT_TYPE_VOLUME, Mount
from support.compose.loading import as_stored, load

NEW = GetStackSourceResponse(running=StackSpec(name="shop"))
WEB = "services:\n  web:\n    image: web\n"
PROJECT = """
# our shop
include: [db/compose.yml]
services:
  web:
    extends: {file: base.yml, service: base}
    command: [sh, -c, "echo $$HOME ${GREETING}"]
    env_file: [web.env, {path: absent.env, required: false}]
    environment: [FROM_SHELL, "COLOUR=${COLOUR:-teal}"]
    security_opt: [seccomp=profile.json]
    secrets: [key, token]
    configs: [page, banner]
  debug: {image: debug, profiles: [debug]}
  tools: {image: tools, profiles: [tools]}
secrets:
  key: {file: key.txt}
  token: {environment: TOKEN}
configs:
  page: {file: page.html}
  banner: {content: "${GREETING}, world"}
"""
OVERRIDE = "services: {web: {user: nobody}}"
FILES = {
    ".env": "GREETING=hello\nUNRELATED=private-1\n",
    "base.yml": "services: {base: {image: web}}",
    "db/compose.yml": "services: {db: {image: 'db:${DB_TAG}'}}",
    "db/.env": "DB_TAG=17\n",
    "web.env": "MODE=fast\n",
    "profile.json": '{"defaultAction":"SCMP_ACT_ALLOW"}',
    "key.txt": "private-2",
    "page.html": "private-3",
}
SHELL = {"FROM_SHELL": "yes", "TOKEN": "private-4", "AWS_SECRET_ACCESS_KEY": "private-5"}


def project() -> GetStackSourceResponse:
    return as_stored(load(PROJECT, OVERRIDE, files=FILES, env=SHELL, profiles=frozenset(["debug"])))


def edit(
    stored: GetStackSourceResponse,
    files: Mapping[str, str] = frozendict(),
    removed: Sequence[str] = (),
    **variables: str,
) -> LoadedStack:
    return load_edited(stored, files=files, variables=variables, removed_variables=removed)


def environment(loaded: LoadedStack) -> set[str]:
    return set(loaded.spec.services[-1].task.container.env)


def test_a_source_has_the_files_as_written_and_only_the_variables_that_they_use() -> None:
    """It never has the content of a secret or config, whether that comes from a file or from a variable."""
    source = project().source
    assert [(file.path, file.text) for file in source.compose_files] == [("a.yml", PROJECT), ("b.yml", OVERRIDE)]
    assert {"base.yml", "db/compose.yml", "web.env", "profile.json"} <= {file.path for file in source.other_files}
    assert source.local_variables == {"GREETING": "hello", "FROM_SHELL": "yes"}
    assert {"COLOUR", "TOKEN"} <= set(source.used_variables)
    assert "private" not in str(source)


def test_includes_extends_env_files_and_profiles_are_replayed() -> None:
    """Without a change, the result is what runs, and its source is the same again."""
    stored = project()
    loaded = edit(stored)
    assert loaded.spec.services == stored.running.services
    assert [service.task.container.image for service in loaded.spec.services] == ["db:17", "debug", "web"]
    assert (loaded.source, loaded.inactive_services, loaded.warnings) == (stored.source, ("shop_tools",), ())
    assert loaded.edit == StackEdit(
        release=1, current_release=1, unaffected_services=["shop_db", "shop_debug", "shop_web"]
    )


def test_every_file_of_the_source_can_be_edited() -> None:
    loaded = edit(project(), {"web.env": "MODE=slow", "base.yml": "services: {base: {image: 'web:2'}}"})
    assert "MODE=slow" in environment(loaded)
    assert loaded.spec.services[-1].task.container.image == "web:2"
    assert loaded.edit == StackEdit(
        release=1, current_release=1, changes_files=True, unaffected_services=["shop_db", "shop_debug"]
    )
    with pytest.raises(ComposeError, match=r"other\.env: the stack has no such file"):
        edit(project(), {"other.env": ""})


def test_a_stored_variable_takes_precedence_until_it_is_removed() -> None:
    changed = edit(project(), COLOUR="red", FROM_SHELL="no")
    assert {"COLOUR=red", "FROM_SHELL=no"} <= environment(changed)
    assert "COLOUR=teal" in environment(edit(as_stored(changed), removed=["COLOUR"]))


def test_an_env_file_that_still_has_the_old_value_is_named() -> None:
    """Many projects use .env both for interpolation and as an env_file. Only the database gets the new password."""
    text = WEB + "    env_file: .env\n  db: {image: db, environment: ['PASSWORD=${PASSWORD}']}"
    stored = as_stored(load(text, files={".env": "PASSWORD=the-old-one"}))
    _, warning = edit(stored, PASSWORD="the-new-one").warnings
    assert (warning.path, warning.what) == (".env", "it still contains the old value of PASSWORD")
    (warning,) = edit(stored, PASSWORD="the-old-one").warnings
    assert warning.what == "deploys will now ignore their own values of PASSWORD"


def test_secrets_and_configs_are_kept_unless_a_stored_variable_provides_them() -> None:
    kept = edit(project()).spec
    assert (kept.kept_secrets, kept.kept_configs) == (["shop_key", "shop_token"], ["shop_page"])
    changed = edit(project(), TOKEN="new", GREETING="bye").spec
    assert changed.kept_secrets == ["shop_key"]
    assert [secret.data for secret in changed.secrets] == [b"", b"new"]
    assert b"bye, world" in [config.data for config in changed.configs]


def test_a_secret_cannot_move_to_a_file_that_was_not_deployed() -> None:
    with pytest.raises(ComposeError, match="shop_key has no content"):
        edit(project(), {"a.yml": PROJECT.replace("key.txt", "other.txt")})


@pytest.mark.parametrize(
    "text",
    [
        "    env_file: PATH",
        "    label_file: PATH",
        "    extends: {file: PATH, service: web}",
        "    security_opt: [seccomp=PATH]",
        "    volumes: [./data:/data]",
        "    volumes: [{type: bind, source: .., target: /data}]",
        "    user: ${HOME:?}",
        "include: [PATH]",
        "secrets: {key: {file: PATH}}",
        "secrets: {key: {environment: HOME}}",
        "configs: {key: {file: PATH}}",
    ],
)
def test_new_files_and_missing_variables_are_refused_with_line_and_advice(text: str, tmp_path: Path) -> None:
    """The answer is the same whether or not the file exists."""
    path, answers = tmp_path / "private", []
    for _ in range(2):
        with pytest.raises(ComposeError) as caught:
            edit(NEW, {"compose.yaml": WEB + text.replace("PATH", str(path))})
        answers.append(caught.value.problems)
        path.write_text(WEB)
    assert answers[0] == answers[1]
    (problem,) = answers[0]
    assert problem.mark == ("compose.yaml", 4)
    assert "orch deploy" in problem.hint or "variable of stack shop" in problem.hint


def test_the_home_directory_is_known_only_if_the_last_deploy_used_it() -> None:
    text = f"{WEB}    volumes: [~/data:/data]"
    stored = as_stored(load(text, env={"HOME": "/home/ada"}))
    assert edit(stored).spec.services == stored.running.services
    with pytest.raises(ComposeError, match=r"cannot mount /data.*absolute path"):
        edit(NEW, {"compose.yaml": text})


def test_no_file_or_variable_of_the_machine_is_read(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """That includes the project directory, if the machine happens to have it."""
    for name in (".env", "optional.env"):
        (tmp_path / name).write_text("LEAK=private")
    monkeypatch.setenv("LEAK", "private")
    monkeypatch.chdir(tmp_path)
    stored = as_stored(load(WEB))
    stored.source.directory = tmp_path.as_posix()
    text = WEB + "    env_file: [{path: optional.env, required: false}]\n    environment: [LEAK]\n    user: a${LEAK}"
    loaded = edit(stored, {"a.yml": text})
    assert "private" not in str(loaded)
    assert [warning.cause for warning in loaded.warnings if warning.cause] == [Cause.UNSET_VARIABLE]


def test_nothing_is_built() -> None:
    loaded = edit(NEW, {"compose.yaml": f"{WEB}    build: /etc"})
    assert loaded.builds == ()
    assert [warning.what for warning in loaded.warnings] == ["the change builds no image"]


def test_the_running_image_and_replica_count_are_kept_unless_the_edit_changes_them() -> None:
    stored = as_stored(load(WEB))
    stored.running.services[0].task.container.image = "web:hotfix"
    stored.running.services[0].mode.replicated.replicas = 7
    kept = edit(stored, {"a.yml": f"{WEB}    user: nobody"})
    (web,) = kept.spec.services
    assert (web.task.container.image, web.mode.replicated.replicas) == ("web:hotfix", 7)
    assert [warning.what for warning in kept.warnings] == ["it keeps the image web:hotfix"]
    (web,) = edit(stored, {"a.yml": "services: {web: {image: 'web:2', scale: 2}}"}).spec.services
    assert (web.task.container.image, web.mode.replicated.replicas) == ("web:2", 2)


def test_the_access_rules_in_force_are_kept_unless_the_edit_changes_them() -> None:
    """After a rollback, the source of the release that serves lacks the rules that a later release has added."""
    route = WEB + "    x-orch: {routes: [{host: a.test, port: 80%s}]}\n"
    protected = load(route % ", basic_auth: users" + "secrets: {users: {external: true}}").spec
    stored = as_stored(load(route % ""), protected)
    kept = edit(stored, COLOUR="red").spec
    assert kept.services[0].endpoint.routes[0].access_rules.basic_auth == "users"
    assert kept.external_secrets == ["users"]
    changed = route % ", allow_ips: [10.0.0.0/8]"
    assert edit(stored, {"a.yml": changed}).spec.services == load(changed).spec.services


def test_the_volume_of_a_writable_directory_is_kept() -> None:
    text = f"{WEB}    volumes: [./data:/data]\n"
    deployed = load(text)
    stored = as_stored(deployed)
    volume = stored.running.volumes.add()
    volume.CopyFrom(deployed.directory_volume("dir-data"))
    volume.backup.cron = "@daily"
    mount = Mount(type=MOUNT_TYPE_VOLUME, source=volume.annotations.name, target="/data")
    mount.volume.labels[DIRECTORY_LABEL] = "./data"
    stored.running.services[0].task.container.mounts[0].CopyFrom(mount)
    loaded = edit(stored, {"a.yml": f"{text}    user: nobody"})
    assert list(loaded.spec.services[0].task.container.mounts) == [mount]
    assert (list(loaded.spec.volumes), loaded.relative_mounts) == ([volume], ())
