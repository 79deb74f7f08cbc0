"""The tests in crun's suite that orch-runtime is expected to fail, with reasons. All others must pass."""

from __future__ import annotations

# Tests that depend on crun-specific options, annotations, files or behaviour, keyed by file and test name.
CRUN_SPECIFIC: dict[tuple[str, str], str] = {
    ("test_capabilities.py", "unknown-caps"): "refuses unknown capabilities; the specification requires a warning",
    ("test_cgroup_setup.py", "cgroup-v1-exec-cgroup-subpath"): "the wording of an error",
    ("test_commands.py", "version-command"): "the program name",
    ("test_delete.py", "test_help_delete"): "the wording of the help text",
    ("test_delete.py", "test_multiple_containers_delete"): "delete --regex",
    (
        "test_exec.py",
        "exec_add_no_new_privileges",
    ): "crun's exec drops noNewPrivileges, unlike runc's",
    ("test_mounts.py", "mount-idmapped-mounts"): "maps written into mount options",
    ("test_seccomp.py", "seccomp-listener"): "expects the nonexistent specification version 0.2.0",
    ("test_start.py", "start"): "reads crun's own state file",
    ("test_uid_gid.py", "keep-groups"): "an annotation",
}
EXPECTED_FAILURES: dict[tuple[str, str], str] = {
    ("test_cgroup_setup.py", "cgroup-hugetlb"): "the test machine has no such controller",
    ("test_exec.py", "exec-root-netns-with-userns"): "/proc/1/ns/net cannot be opened on the test machine",
    ("test_exec.py", "exec_write_pid_file"): "passes only if the PID has five digits",
}
# Requires CRIU, which the runtime does not support.
SKIPPED_FILES = {"test_checkpoint_restore.py"}
