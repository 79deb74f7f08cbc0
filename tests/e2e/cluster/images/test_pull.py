"""Deploys pull images from a real registry on the node's loopback interface."""

import base64
import json
from collections.abc import Iterator

import pytest

from orch_model.images.registries import login_name
from support.cluster.node_registry import busybox_image, registry_on_first_node
from support.cluster.playground_driver import Playground, on_node
from support.images.registries import USER, RealRegistry

pytestmark = pytest.mark.needs("docker-registry")


@pytest.fixture
def registry(clean: Playground) -> Iterator[RealRegistry]:
    """A registry that is reachable only from the node's network namespace."""
    with registry_on_first_node(clean) as server:
        yield server


@pytest.mark.long
def test_a_deploy_pulls_and_pins_missing_images(clean: Playground, registry: RealRegistry, busybox: str) -> None:
    """The tag is resolved once and three tasks share one pull. Only `pull_policy: always` follows a moved tag."""
    push = lambda note: on_node(clean.node, lambda: registry.push("app", "1", busybox_image(busybox, note)))  # noqa: E731
    push("first")
    text = (
        f"services:\n  web:\n    image: {registry.host}/app:1\n    init: true\n"
        "    deploy: {replicas: 3, update_config: {parallelism: 0, monitor: 0s}}\n"
    )
    clean.deploy("pulls", text)
    text_template = ("exec", "pulls_web", "cat", "/note")
    assert clean.orch(*text_template).stdout == "first"
    clean.orch("image", "pull", f"{registry.host}/app:1")
    push("second")
    clean.deploy("pulls", text)
    assert clean.orch(*text_template).stdout == "first", "the node's image of that name is used"
    clean.deploy("pulls", text.replace("    deploy", "    pull_policy: always\n    deploy"))
    assert clean.orch(*text_template).stdout == "second"
    registry.stop()
    goes_on = clean.deploy(
        "pulls", text.replace("    deploy", "    pull_policy: always\n    hostname: new\n    deploy")
    )
    assert "keeping the image that the stack runs" in goes_on.stderr, goes_on
    assert clean.orch(*text_template).stdout == "second"
    on_node(clean.node, registry.start)
    never = clean.deploy("never", f"services:\n  a: {{image: {registry.host}/no:1, pull_policy: never}}\n", ok=False)
    assert "pull_policy is never" in never.stderr
    unknown = clean.deploy("unknown", f"services:\n  a: {{image: {registry.host}/no:1}}\n", ok=False)
    assert "no such image" in unknown.stderr
    clean.orch("stack", "rm", "pulls")
    clean.orch("image", "rm", "--force", f"{registry.host}/app:1")


@pytest.mark.guarantee("access control cannot be bypassed")
@pytest.mark.slow
def test_registry_credentials_are_cluster_wide(clean: Playground, busybox: str) -> None:
    """Credentials are verified, never shown, and used to deploy, pull, push and build. A deploy can supply its own."""
    with registry_on_first_node(clean, requires_login=True) as registry:
        on_node(clean.node, lambda: registry.push("app", "1", busybox_image(busybox, "private")))
        name = f"{registry.host}/app:1"
        text = f"services:\n  web: {{image: {name}, init: true}}\n"
        refusal = clean.deploy("private", text, ok=False).stderr
        assert refusal.rstrip().endswith(f"log in: orch login {registry.host}")
        assert "no such image" not in refusal
        login = ("login", registry.host, "-u", USER[0], "--password-stdin")
        assert "rejected the user name or password" in clean.orch(*login, ok=False, stdin="wrong").stderr
        assert "Login Succeeded" in clean.orch(*login, stdin=USER[1]).stdout
        clean.deploy("private", text)
        clean.orch("pull", name)
        clean.orch("image", "tag", name, f"{registry.host}/other:1")
        clean.orch("push", f"{registry.host}/other:1")
        assert not clean.orch("secret", "ls", "-q").stdout
        assert clean.orch("registry", "ls", "-q").stdout.split() == [registry.host]
        secret_name = login_name(registry.host)
        assert "cannot find secret" in clean.orch("secret", "inspect", secret_name, ok=False).stderr
        mounts = f"services:\n  a: {{image: {name}, secrets: [s]}}\nsecrets: {{s: {{external: true, name: NAME}}}}\n"
        refused = clean.deploy("thief", mounts.replace("NAME", secret_name), ok=False)
        assert "does not exist" in refused.stderr
        clean.orch("stack", "rm", "private")
        clean.orch("image", "rm", "--force", name, f"{registry.host}/other:1")
        source = clean.folder / "source"
        source.mkdir()
        (source / "Dockerfile").write_text(f"FROM {name}\nCMD cat /note\n")
        clean.orch("build", "-q", "-t", "built:1", str(source))
        clean.orch("logout", registry.host)
        clean.orch("image", "rm", "--force", name, "built:1")
        docker = clean.folder / "docker"
        docker.mkdir()
        pair = base64.b64encode(":".join(USER).encode()).decode()
        (docker / "config.json").write_text(json.dumps({"auths": {registry.host: {"auth": pair}}}))
        supplied = clean.orch(
            "deploy", "--with-registry-auth", "--stack", "brings", clean.file(text), env={"DOCKER_CONFIG": str(docker)}
        )
        assert "converged" in supplied.stdout
        clean.orch("logout", "--stack", "brings", registry.host)
        assert clean.orch("registry", "ls", "-q").stdout == ""
        clean.orch("stack", "rm", "brings")
        # An image pulled for a task has no tag, so the next deploy queries the registry again.
        (remaining,) = clean.orch(
            "image", "ls", f"{registry.host}/app", "--format", "{{.ID}} {{.Tag}}"
        ).stdout.splitlines()
        assert remaining.endswith(" <none>")
        clean.orch("image", "rm", "--force", remaining.split()[0])
