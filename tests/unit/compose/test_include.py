"""`include` loads other projects with their own directories and variables."""

import pytest

from support.compose.loading import load, problems


def test_an_included_file_has_its_own_directory_and_variables() -> None:
    """Paths are relative to the included file, and its .env supplies variables that are otherwise unset."""
    files = {
        "db/c.yml": """
services:
  db: {image: 'db:$TAG', build: {target: t}, volumes: ['./data:/d'], env_file: e, environment: [OWN], secrets: [key]}
  git: {build: 'git@example.com:a.git'}
secrets: {key: {file: key}}
""",
        "db/.env": "TAG=1\nOWN=yes",
        "db/e": "A=1",
        "db/key": "secret",
    }
    main = "include: [db/c.yml]\nservices: {web: {image: web, depends_on: [db], environment: [OWN]}}"
    loaded = load(main, files=files, env={"TAG": "2"})
    db, _, web = (service.task.container for service in loaded.spec.services)
    assert (db.image, db.mounts[0].source, db.env, web.env) == ("db:2", "/stack/db/data", ["A=1", "OWN=yes"], [])
    assert [build.context for build in loaded.builds] == ["/stack/db", "git@example.com:a.git"]
    assert loaded.spec.secrets[0].data == b"secret"


def test_the_long_form() -> None:
    """Several paths merge, and project_directory and env_file replace the defaults."""
    files = {"one": "services: {a: {image: a, volumes: ['.:/d']}}", "two": "services: {a: {user: $U}}", "e": "U=me"}
    (only,) = load("include: [{path: [one, two], project_directory: p, env_file: e}]", files=files).spec.services
    assert (only.task.container.user, only.task.container.mounts[0].source) == ("me", "/stack/p")


def test_shared_includes_overrides_and_extends() -> None:
    """A file included twice counts once, and the including file may override or extend its services."""
    files = {
        "x/c": "include: [../base]",
        "base": "services: {a: {image: a, post_start: [{command: x}]}, c: {image: c}}",
    }
    loaded = load("include: [x/c, base]\nservices: {a: {user: me}, b: {extends: c}}", files=files)
    a, b, _ = (service.task.container for service in loaded.spec.services)
    assert (a.user, len(a.post_start), b.image, loaded.warnings) == ("me", 1, "c", ())


@pytest.mark.parametrize(
    ("entry", "message"),
    [
        ("loop", "in a cycle"),
        ("missing", "cannot be read"),
        ("{}", "path is missing"),
        ("'oci://a/b'", "remote includes"),
        ("wrong", "/stack/wrong:1: services.a.imag"),
    ],
)
def test_mistakes_are_reported(entry: str, message: str) -> None:
    """A broken include gives one error."""
    (found,) = problems(f"include: [{entry}]", files={"loop": "include: [loop]", "wrong": "services: {a: {imag: a}}"})
    assert message in found


@pytest.mark.parametrize("include", ["db/c", "outer/c"])
def test_own_variables_reach_files_secrets_and_hooks(include: str) -> None:
    """An included project's .env applies wherever that project reads variables, and nowhere else."""
    files = {
        "outer/c": "include: [../db/c]",
        "db/c": """
services:
  db: {image: db, env_file: [e, {path: long}], label_file: e, post_start: [{command: x, environment: [OWN]}]}
secrets: {key: {environment: OWN}}
configs: {conf: {environment: OWN}}
""",
        "db/.env": "OWN=yes",
        "db/e": "A=${OWN:-no}",
        "db/long": "OWN",
    }
    main = f"include: [{include}]\nservices: {{db: {{user: me}}, web: {{image: web, env_file: db/e}}}}"
    spec = load(main, files=files).spec
    db, web = (service.task.container for service in spec.services)
    assert (db.env, db.labels["A"], db.post_start[0].env) == (["A=yes", "OWN=yes"], "yes", ["OWN=yes"])
    assert (spec.secrets[0].data, spec.configs[0].data, web.env) == (b"yes", b"yes", ["A=no"])


def test_extends_in_an_included_file() -> None:
    """Each path is relative to the file that contains it."""
    files = {
        "a/c": "services: {a: {extends: {file: b/c, service: b}}}",
        "a/b/c": "services: {b: {image: b, env_file: ../e, volumes: ['../d:/d']}}",
        "a/e": "A=1",
    }
    found = load("include: [a/c]", files=files).spec.services[0].task.container
    assert (found.env, found.mounts[0].source) == (["A=1"], "/stack/a/d")


def test_bound_volumes_and_keys_are_relative_to_the_included_file() -> None:
    """Otherwise a database would start in another directory, without its data. Other devices are not paths."""
    text = """
services: {db: {volumes: ['data:/d', 'nfs:/n'], build: {ssh: [default, deploy=key]}}}
volumes:
  data: {driver_opts: {type: none, o: bind, device: ./data}}
  nfs: {driver_opts: {type: nfs, o: addr=10.0.0.1, device: ':/export'}}
"""
    loaded = load("include: [db/c.yml]", files={"db/c.yml": text})
    data, nfs = loaded.spec.services[0].task.container.mounts
    assert (data.source, nfs.volume.driver.options["device"]) == ("/stack/db/data", ":/export")
    assert loaded.builds[0].agents == {"default": "", "deploy": "/stack/db/key"}


@pytest.mark.parametrize("entry", ["'data:/d'", "{type: volume, source: data, target: /d}"])
@pytest.mark.parametrize(("device", "path"), [("./data", "data"), ("data", "data"), ("/srv", ""), ("~/data", "")])
def test_a_volume_that_binds_a_relative_path_is_a_relative_mount(entry: str, device: str, path: str) -> None:
    """No node has that directory, whether the volume is in the main file or in an included one."""
    text = f"services: {{db: {{image: db, volumes: [{entry}]}}}}\n"
    text += f"volumes: {{data: {{driver_opts: {{type: none, o: bind, device: {device}}}}}}}"
    stacks = {"/stack": load(text), "/stack/db": load("include: [db/c.yml]", files={"db/c.yml": text})}
    for directory, loaded in stacks.items():
        assert [mount.path for mount in loaded.relative_mounts] == ([f"{directory}/{path}"] if path else [])
