"""Access rules and clients for the tests that use haproxy_harness.py."""

import asyncio
import hashlib
from base64 import b64encode
from collections.abc import Collection
from typing import Any

from orch_proto.dispatcher_pb2 import AssignedAccessRules
from support.agent.haproxy_harness import SHOP, Harness


def basic(credentials: str) -> dict[str, str]:
    return {"Authorization": f"Basic {b64encode(credentials.encode()).decode()}"}


ANN = basic("ann:example")


def passwords(*lines: str, **rest: Any) -> AssignedAccessRules:
    digests = [hashlib.sha256(b"salt" + b64encode(line.encode())).digest() for line in lines]
    return AssignedAccessRules(password_salt="salt", password_digests=digests, **rest)


async def close_shop(harness: Harness, rules: AssignedAccessRules, tasks: Collection[str] = ("web",)) -> None:
    await harness.assign("web", SHOP, tasks=tasks, protected_hosts={SHOP.host: rules}, route_owner="shop")


async def http2(harness: Harness, host: str, *options: str) -> tuple[int, bytes]:
    """Returns the status and the body that curl gets. The status is 0 if the stream is reset."""
    command = ["curl", "--silent", "--insecure", "--http2", "--noproxy", "*", "--write-out", "%{http_code}"]
    command += ["--connect-to", f"::127.0.0.1:{harness.options.ports[1]}", *options, f"https://{host}/"]
    curl = await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.PIPE)
    output, _ = await curl.communicate()
    return int(output[-3:]), output[:-3]
