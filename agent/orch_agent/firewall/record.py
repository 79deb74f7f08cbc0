"""Stores what the administrator has agreed to open in the host's firewall, and which rules orch has added for it."""

from pathlib import Path

import msgspec

from orch_agent.firewall.rules import Rule
from orch_support import loggers
from orch_support.state_files import remove_file, write_file

log = loggers.get("firewall")


class RecordedRule(msgspec.Struct, frozen=True):
    """A rule that was in the host's firewall when orch last opened a `Need`, with that need's key and address."""

    key: str
    address: str
    rule: Rule
    #: False for a rule that the administrator had added, which orch never removes.
    is_ours: bool


class FirewallRecord(msgspec.Struct):
    """What orch remembers about the host's firewall across reboots."""

    #: The keys of the openings to which the administrator has agreed.
    agreed: set[str] = set()
    rules: list[RecordedRule] = []
    #: The addresses of the other nodes. After a reboot of all managers, they must admit each other to elect a leader.
    addresses: frozenset[str] = frozenset()


class RecordFile:
    """Reads and writes the `FirewallRecord` in the state directory."""

    def __init__(self, state_dir: Path) -> None:
        self._path = state_dir / "firewall.json"
        #: deploy/package/prerm runs this script, because it must work without orch's Python.
        self._undo_script = state_dir / "firewall-undo.sh"

    def load(self) -> FirewallRecord:
        """Returns the record. If the file is missing or damaged, nothing counts as agreed."""
        try:
            return msgspec.json.decode(self._path.read_bytes(), type=FirewallRecord)
        except FileNotFoundError:
            return FirewallRecord()
        except (OSError, ValueError, msgspec.DecodeError) as error:
            log.warning("firewall.record_damaged", path=self._path, why=str(error))
            return FirewallRecord()

    def save(self, record: FirewallRecord) -> None:
        """Writes the record, or deletes the files if it is empty."""
        if not record.agreed and not record.rules:
            remove_file(self._path)
            remove_file(self._undo_script)
            return
        commands = [f"{each.rule.remove}\n" for each in reversed(record.rules) if each.is_ours]
        write_file(self._undo_script, "".join(commands).encode())
        write_file(self._path, msgspec.json.encode(record))
