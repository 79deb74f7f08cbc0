"""The log of a run."""

import json
import os
import time
from collections import Counter
from pathlib import Path


class Report:
    """Prints events as they happen and keeps them in ``events.log``."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.counts: Counter[str] = Counter()
        self.violations: Counter[str] = Counter()

    def append(self, file: str, text: str) -> str:
        """Appends a line with the time in UTC to a file, and returns it."""
        line = f"{time.strftime('%H:%M:%S', time.gmtime())} {text}\n"
        with (self.directory / file).open("a") as log:
            log.write(line)
        return line

    def event(self, name: str, **fields: object) -> None:
        self.counts[name] += 1
        print(self.append("events.log", f"{name} {json.dumps(fields, default=str)}"), end="", flush=True)

    def violation(self, kind: str, details: object) -> None:
        self.violations[kind] += 1
        self.event("VIOLATION", kind=kind, details=details, load=round(os.getloadavg()[0], 1))
