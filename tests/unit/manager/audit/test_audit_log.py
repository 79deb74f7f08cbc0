"""The audit files, their rate limit, and what never gets into them."""

from dataclasses import replace
from pathlib import Path

from orch_manager.audit.files import AuditFiles
from orch_manager.audit.log import AuditLog
from orch_proto import defaults
from orch_proto.control_pb2 import AuditRecord
from orch_rpc import audit
from orch_rpc.audit_wording import AuditAction
from orch_rpc.callers import ANONYMOUS, LOCAL, Caller, CallerKind, UserRole
from orch_rpc.errors import Denial, InvalidArgument, PermissionDenied

DAVE = Caller(CallerKind.USER, "dave", user_role=UserRole.DEPLOY)


def entry(caller: Caller, subject: str, *, denied: bool = False) -> audit.AuditEntry:
    return audit.entry_for(
        "Control/Create", caller, AuditAction(subject, subject), PermissionDenied("no") if denied else None
    )


def open_log(directory: Path, now_ms: int = 1000, file_bytes: int = 100_000) -> AuditLog:
    return AuditLog(AuditFiles(directory, file_bytes=file_bytes), "manager1", lambda: now_ms)


def stored(directory: Path, after: int = 0) -> list[AuditRecord]:
    files = AuditFiles(directory)
    return files.read(after, files.last_sequence)


def test_a_flood_erases_only_its_own_category(tmp_path: Path) -> None:
    """Rotation bounds the files and keeps the other categories. A cursor resumes at any record."""
    log = open_log(tmp_path, file_bytes=600)
    log.record(entry(DAVE, "allowed"))
    log.record(entry(LOCAL, "denied", denied=True))
    for number in range(50):
        log.record(entry(DAVE, str(number), denied=True))
    records = stored(tmp_path)
    assert [item.object for item in (*records[:2], records[-1])] == ["allowed", "denied", "49"]
    found = [path.stat() for path in tmp_path.iterdir()]
    assert len(found) == defaults.AUDIT_FILES + 2
    assert all(item.st_size <= 600 and item.st_mode & 0o777 == 0o600 for item in found)
    for index, record in enumerate(records):
        assert stored(tmp_path, record.sequence) == records[index + 1 :]


def test_denials_beyond_the_rate_are_counted(tmp_path: Path) -> None:
    """A flood from changing addresses becomes one summary and does not hide another caller's denial."""
    log = open_log(tmp_path)
    for port in range(defaults.AUDIT_DENIALS + 500):
        log.record(entry(replace(ANONYMOUS, address=f"127.0.0.1:{port}"), "", denied=True))
    log.record(entry(DAVE, "seen", denied=True))
    log.end_window()
    log.record(entry(ANONYMOUS, "next window", denied=True))
    other, summary, later = stored(tmp_path)[defaults.AUDIT_DENIALS :]
    assert (other.object, summary.outcome, later.object) == ("seen", "SUPPRESSED", "next window")
    assert summary.action.startswith("500 more")


def test_a_restart_after_a_crash(tmp_path: Path) -> None:
    """Neither half a line nor a clock that went back hides new records from a reader."""
    open_log(tmp_path).record(entry(DAVE, "before"))
    (path,) = tmp_path.iterdir()
    path.write_bytes(path.read_bytes() + path.read_bytes()[:40])
    open_log(tmp_path, now_ms=5).record(entry(DAVE, "after"))
    before, after = stored(tmp_path)
    assert stored(tmp_path, before.sequence) == [after]


def test_records_hold_no_credentials(tmp_path: Path) -> None:
    """Errors that quote a request, tokens, passwords and control characters stay out, and length is bounded."""
    with audit.recording_to(open_log(tmp_path).record):
        audit.record(audit.entry_for("Control/Create", DAVE, AuditAction(""), InvalidArgument("bad", "env =hunter2")))
        audit.record(audit.entry_for("Control/Create", DAVE, AuditAction(""), PermissionDenied("hunter2", "hunter2")))
        text = "ORCHTKN-1-a-hunter2 o=user=a,password=hunter2 https://a:hunter2@localhost/x"
        audit.record_refusal("Node/StartTask", DAVE, AuditAction(text, "\x1b\n" * 10_000), Denial.reported("hunter2"))
    records = stored(tmp_path)
    assert "hunter2" not in str(records)
    assert records[2].object == "?" * defaults.AUDIT_TEXT_CHARACTERS
