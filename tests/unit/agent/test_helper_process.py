"""Whatever a helper process sends or suffers, the agent gets a checked message or an error."""

import asyncio
from pathlib import Path

import pytest

from orch_agent.errors import HelperDied, RelayFailed
from orch_agent.helper_process import HelperChannel, start_helper
from orch_agent.volumes import archive_helper
from orch_support.helper_protocol import MESSAGE_BYTES_MAX, Done, Failure, encode

INVALID = {
    "nothing": b"",
    "cut off": encode(Done())[:-1],
    "not JSON": b"\xff\n",
    "nested": b"[" * 100_000 + b"\n",
    "too long": b" " * MESSAGE_BYTES_MAX + encode(Done()),
    "unknown type": b'{"type": "Other"}\n',
    "unknown field": b'{"type": "Done", "\\udc80": 1}\n',
    "unknown kind": b'{"type": "Failure", "kind": "OK", "message": ""}\n',
}


async def receive(data: bytes) -> object:
    reader = asyncio.StreamReader(MESSAGE_BYTES_MAX)
    reader.feed_data(data)
    reader.feed_eof()
    return await HelperChannel("the helper", reader, None).receive(Done)


@pytest.mark.parametrize("case", INVALID)
def test_invalid_output_is_an_error(case: str) -> None:
    """A helper handles hostile data, so it may send anything."""
    with pytest.raises(HelperDied):
        asyncio.run(receive(INVALID[case]))


def test_a_failure_can_quote_any_file_name() -> None:
    """It keeps its kind, and its text becomes valid UTF-8."""
    with pytest.raises(RelayFailed, match=r"^no caf\?$") as caught:
        asyncio.run(receive(encode(Failure("NOT_FOUND", "no caf\udce9"))))
    assert caught.value.code == "NOT_FOUND"


@pytest.mark.parametrize(("is_killed", "reason"), [(True, "it was killed"), (False, "No module named")])
def test_a_death_is_explained(tmp_path: Path, *, is_killed: bool, reason: str) -> None:
    """The error tells a kill from a crash, even if the helper never read its request."""

    async def run() -> None:
        module = archive_helper.__name__ if is_killed else "orch_agent.missing"
        request = archive_helper.Pack(str(tmp_path), exact=False)
        async with start_helper(module, request, name="it", kill_wait_s=10) as helper:
            if is_killed:
                helper.process.kill()
            await helper.wait_until_done()

    with pytest.raises(HelperDied, match=reason) as caught:
        asyncio.run(run())
    assert caught.value.was_killed == is_killed
