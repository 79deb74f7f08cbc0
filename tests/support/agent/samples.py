"""Sample images and log records."""

import json
import os
from pathlib import Path

from orch_agent.logs.log_files import LogReader
from orch_agent.logs.log_records import LogEntry
from orch_agent.logs.log_selection import Selection
from orch_agent.network.desired_state import LocalNode
from orch_images import digests, reference
from orch_images.model import ConfigDocument, ImageConfig, write_config
from orch_images.store import ImageStore
from orch_proto import node_pb2 as calls

NOW_S = 2_000_000_000.0
LOCAL_NODE = LocalNode("a", "192.0.2.1")


def make_image(store: ImageStore, name: str, content: bytes, *, used_s: float) -> str:
    """Creates a single-layer image that was last used the given number of seconds ago."""
    stage = store.layers.stage()
    (stage / "tree").mkdir()
    (stage / "tree" / "file").write_bytes(content)
    with store.ingesting():
        layer = store.layers.adopt(stage / "tree", None)
        document = ConfigDocument(ImageConfig(architecture="amd64"), (layer.diff_id,), (), "")
        names = (reference.parse(name),) if name else ()
        image_id = store.register(write_config(document), references=names).id
    blob = store.root / "blobs" / "sha256" / digests.hex_of(image_id)
    os.utime(blob, (NOW_S - used_s, NOW_S - used_s))
    return image_id


def line(text: str, second: int, stream: str = "stdout") -> str:
    return json.dumps({"log": text, "stream": stream, "time": f"2026-01-01T00:00:{second:02d}.5Z"}) + "\n"


def options(**fields: object) -> calls.LogsOptions:
    return calls.LogsOptions(**{"tail_lines": -1, **fields})  # type: ignore[arg-type]


def read_records(path: Path, request: calls.LogsOptions) -> list[LogEntry]:
    reader = LogReader(path)
    found = list(filter(None, Selection(reader, request).existing()))
    reader.close()
    return found
