"""A stack that serves requests while its hosts reboot."""

import subprocess
from pathlib import Path

from support.cluster import load
from support.guest.hosts import Host

PORT = 8080
STACK = f"""
name: shop
services:
  web:
    image: talker:1
    init: true
    ports: ["{PORT}:7"]
    healthcheck: {{test: [CMD, /busybox, nc, 127.0.0.1, "7", -e, /busybox, "true"], interval: 5s, timeout: 30s}}
    deploy: {{replicas: 6}}
"""


def deploy(host: Host, busybox: Path) -> None:
    talker = host.directory / "talker"
    subprocess.run(["cc", "-O1", "-static", "-o", talker, Path(load.__file__).with_name("talker.c")], check=True)
    for name, program in (("talker", talker), ("busybox", busybox)):
        host.run(f"install -D /dev/stdin image/{name}", stdin=program.read_bytes())
    host.write("image/Dockerfile", 'FROM scratch\nCOPY busybox talker /\nCMD ["/talker"]\n')
    host.write("stack.yml", STACK)
    host.run("orch image build --tag talker:1 image && orch deploy stack.yml")
