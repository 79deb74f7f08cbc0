"""What `orch image history` shows."""

from orch_cli.commands.image.history import history_rows


def test_history_pairs_layers_with_instructions() -> None:
    """Rows are newest first. Empty steps have size zero, and layers without history are still listed."""
    config = {
        "history": [
            {"created_by": "COPY busybox /bin", "created": "2026-01-01T00:00:00.123456789Z"},
            {"created_by": "ENV A=1", "empty_layer": True},
            {"created_by": "RUN " + "x" * 100, "comment": "by hand"},
        ]
    }
    rows = history_rows(config, [1_000_000, 2000, 5], no_trunc=False)
    assert [(row["CreatedBy"][:8], row["Size"]) for row in rows] == [
        ("<missing", "5B"), ("RUN xxxx", "2kB"), ("ENV A=1", "0B"), ("COPY bus", "1MB"),
    ]  # fmt: skip
    assert rows[1]["CreatedBy"].endswith("…")
    assert rows[3]["CreatedAt"].startswith("2026-01-01") or rows[3]["CreatedAt"].startswith("2025-12-31")
