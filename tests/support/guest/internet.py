"""Gives the virtual hosts what rented servers find on the internet: DNS, an ACME CA, and a registry with images."""

import io
import subprocess
import sys
import tarfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from orch_model.cluster_settings import ACME_DIRECTORY_VARIABLE
from orch_model.images.registries import DEFAULT_REGISTRY
from support.cluster.pebble import Pebble, pebble_in
from support.docker.clients import CACHE
from support.docs import postgres_image
from support.docs.stand_ins import base_layer, program_layer
from support.guest.hosts import GATEWAY, Host
from support.images.archives import config_of
from support.images.registries import Content, RealRegistry, image

_PACKAGES = CACHE / "flask"
_PYTHON = Path("/usr/bin/python3")


def images(busybox: Path) -> dict[str, Content]:
    """Returns `postgres:17`, and a `python:3` with Flask, gunicorn and pg8000. The first call downloads these."""
    layers, config = postgres_image.layers_and_config(busybox)
    return {"postgres:17": image(layers, config=config), "python:3": _python_image(busybox)}


def _python_image(busybox: Path) -> Content:
    if not _PACKAGES.exists():
        install = [sys.executable, "-m", "pip", "--python", _PYTHON, "install", "--quiet", "--target", _PACKAGES]
        subprocess.run([*map(str, install), "flask", "gunicorn", "pg8000"], check=True)
    python = _PYTHON.resolve()
    library, modules = Path("/usr/lib", python.name), io.BytesIO()
    with tarfile.open(fileobj=modules, mode="w") as archive:
        archive.add(library, filter=lambda member: None if "/config-" in member.name else member)
        archive.add(_PACKAGES, "packages")
    program = program_layer({"python": str(python)}, *library.glob("lib-dynload/*.so"))
    layers = [base_layer(busybox), program, modules.getvalue()]
    return image(layers, config=config_of(layers, Env=["PATH=/bin", "PYTHONHOME=/usr", "PYTHONPATH=/packages"]))


@contextmanager
def internet(hosts: list[Host], contents: dict[str, Content], folder: Path) -> Iterator[Pebble]:
    """Runs the services on the hosts' switch, and makes the hosts use them. Call it in the switch's network namespace.

    Every name resolves to the last host. The registry mirrors the default one, and the CA replaces Let's Encrypt.
    """
    with (
        pebble_in(hosts[0].namespace, GATEWAY, folder, hosts[-1].address) as pebble,
        RealRegistry(folder, address=GATEWAY) as registry,
    ):
        for name, content in contents.items():
            repository, tag = name.split(":")
            registry.push(f"library/{repository}", tag, content)
        mirror = f"{DEFAULT_REGISTRY}: {{mirrors: ['{registry.url}']}}\n'{registry.host}': {{insecure: true}}\n"
        for host in hosts:
            host.write("/etc/resolv.conf", f"nameserver {GATEWAY}\n")
            host.write("/usr/local/share/ca-certificates/pebble.crt", pebble.server_certificate.read_text())
            host.run("update-ca-certificates && mkdir -p /etc/orch")
            host.write("/etc/orch/registries.yml", mirror)
            host.run(f"systemctl set-environment {ACME_DIRECTORY_VARIABLE}={pebble.directory}")
        yield pebble
