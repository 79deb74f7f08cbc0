"""The tests in crun's suite that orch-runtime is expected to fail, with reasons. All others must pass."""

from __future__ import annotations

# Tests that depend on crun-specific options, annotations, files or behaviour, keyed by file and test name.
PRIVATE: dict[tuple[str, str], str] = {
    ("test_capabilities.py", "unknown-caps"): "refuses unknown capabilities; the specification wants a warning",
    ("test_cgroup_setup.py", "cgroup-v1-exec-cgroup-subpath"): "the words of an error",
    ("test_commands.py", "version-command"): "its name",
    ("test_delete.py", "test_help_delete"): "the words of a help text",
    ("test_delete.py", "test_multiple_containers_delete"): "delete --regex",
    (
        "test_exec.py",
        "exec_add_no_new_privileges",
    ): "exec forgets the config's noNewPrivileges, which runc's keeps",
    ("test_mounts.py", "mount-idmapped-mounts"): "maps written into mount options",
    ("test_seccomp.py", "seccomp-listener"): "a version of the specification that there is not, 0.2.0",
    ("test_start.py", "start"): "reads crun's own state file",
    ("test_uid_gid.py", "keep-groups"): "an annotation",
}
EXPECTED_FAILURES: dict[tuple[str, str], str] = {
    ("test_cgroup_setup.py", "cgroup-hugetlb"): "the test machine has no such controller",
    ("test_exec.py", "exec-root-netns-with-userns"): "/proc/1/ns/net cannot be opened on the test machine",
    ("test_exec.py", "exec_write_pid_file"): "wants a pid of five digits: passes where numbers have come that far",
}
# Requires CRIU, which the runtime does not support.
LEFT_OUT = {"test_checkpoint_restore.py"}
