"""A minimal state machine that records commands in order."""

from collections.abc import Callable
from typing import BinaryIO


class CountingMachine:
    """A state machine whose result is the number of commands applied so far."""

    def __init__(self) -> None:
        self.commands: list[bytes] = []
        self.indexes: list[int] = []
        self.restored = 0
        self.snapshots = 0

    def apply(self, index: int, term: int, data: bytes) -> object:
        """Records a command, or raises ValueError for `b"poison"`."""
        assert term >= 1
        if data == b"poison":
            raise ValueError("poison")
        self.commands.append(data)
        self.indexes.append(index)
        return len(self.commands)

    def snapshot(self) -> Callable[[BinaryIO], None]:
        """Returns a writer that stores one command per line."""
        self.snapshots += 1
        commands = tuple(self.commands)

        def write(stream: BinaryIO) -> None:
            stream.writelines(command + b"\n" for command in commands)

        return write

    def restore(self, stream: BinaryIO) -> Callable[[], None]:
        """Reads the output of `snapshot`."""
        commands = stream.read().split(b"\n")[:-1]

        def install() -> None:
            self.restored += 1
            self.commands = commands

        return install
