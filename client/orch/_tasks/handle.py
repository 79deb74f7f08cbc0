"""The `client.tasks` handle, which inspects and controls the containers of individual tasks."""

import json
from collections.abc import AsyncGenerator, AsyncIterable, AsyncIterator, Iterable, Mapping, Sequence
from contextlib import aclosing, asynccontextmanager
from functools import partial

from orch._node_stream import NodeStream, task_stream
from orch._objects import Objects, require_lists
from orch._tasks.logs import check_search_text, read_logs
from orch._tasks.port_forward import forwarding
from orch._tasks.process import MAX_OUTPUT_BYTES, ExecResult, Process
from orch._tasks.stats import StatsSample, follow_stats, read_stats
from orch_proto import node_pb2 as calls
from orch_proto.control_pb2 import ExecStart, LogsRequest
from orch_proto.node_pb2 import ContainerProcess, FileChange, LogLine, PathStat, RelayCall, RelayResult, TaskStats
from orch_proto.objects_pb2 import Task
from orch_rpc.errors import InvalidArgument


class Tasks(Objects[Task]):
    """Inspects and controls tasks: reads their logs, runs commands in them, copies files and sends signals.

    A task is one container of a service, or one run of a standalone container. A `target` argument is a task's name
    (``shop_web.2``) or ID, or the name or ID of a service or standalone container. A service means its running task
    with the lowest slot, but `pause`, `unpause`, `kill`, `stop` and `copy_to` refuse a service that runs several tasks.

    Methods raise `NotFound` for an unknown target, and `FailedPrecondition` if the target is not running. The methods
    for files also work on a standalone container that is not running.
    """

    _type = Task

    async def logs(
        self,
        *targets: str,
        stack: str = "",
        follow: bool = False,
        tail: int | None = None,
        since_unix_ms: int = 0,
        until_unix_ms: int = 0,
        grep: str = "",
        ignore_case: bool = False,
    ) -> AsyncGenerator[LogLine]:
        """Yields the log lines of tasks from all nodes, in approximate time order.

        The field ``line`` contains bytes and includes the newline, and a long line arrives in several parts. The field
        ``stream`` is ``stdout``, ``stderr``, or ``orch`` for a message from orch itself, for example that a node is
        unreachable. Use `contextlib.aclosing` to stop reading early.

        Args:
            *targets: tasks, or services to select all their tasks. They need not be running.
            stack: select all services of this stack instead of `targets`.
            follow: wait for more lines, including those of tasks that start later. After a manager fails, the stream
                resumes without repeating or skipping lines.
            tail: start with this many of the latest lines of each task. None means all.
            since_unix_ms: skip the lines before this time.
            until_unix_ms: skip the lines from this time on, and stop following then. 0 means no limit.
            grep: yield only the lines that contain this literal text. The nodes do the search, and `tail` counts
                matching lines.
            ignore_case: make `grep` case-insensitive for the letters A to Z.

        Raises:
            NotFound: a target does not exist.
        """
        batches = self.log_batches(
            *targets,
            stack=stack,
            follow=follow,
            tail=tail,
            since_unix_ms=since_unix_ms,
            until_unix_ms=until_unix_ms,
            grep=grep,
            ignore_case=ignore_case,
        )
        async with aclosing(batches):
            async for batch in batches:
                for line in batch:
                    yield line

    def log_batches(
        self,
        *targets: str,
        stack: str = "",
        follow: bool = False,
        tail: int | None = None,
        since_unix_ms: int = 0,
        until_unix_ms: int = 0,
        grep: str = "",
        ignore_case: bool = False,
        stdout: bool = True,
        stderr: bool = True,
        reconnect: bool = True,
        backlog: int = 0,
    ) -> AsyncGenerator[list[LogLine]]:
        """Yields the log lines of tasks in batches, which is faster than `logs` for large logs.

        It takes the arguments of `logs`, and four more. `stdout` and `stderr` select the streams. If `reconnect` is
        False, following raises `Unavailable` when the manager fails, instead of waiting for a manager.

        `backlog` lets a follower keep up with a task that logs faster than the caller reads. If more than this many of
        a task's lines are waiting, the older lines are replaced by one message from orch, whose ``skipped`` field has
        their number.
        """
        check_search_text(grep)
        options = calls.LogsOptions(
            follow=follow,
            tail_lines=-1 if tail is None else tail,
            since_unix_ms=since_unix_ms,
            until_unix_ms=until_unix_ms,
            grep=grep,
            ignore_case=ignore_case,
            stdout=stdout,
            stderr=stderr,
            backlog_lines=backlog,
        )
        request = LogsRequest(targets=targets, stack=stack, options=options)
        return read_logs(self._connection, request, reconnect=reconnect)

    async def exec(
        self,
        target: str,
        command: Sequence[str],
        *,
        input: bytes = b"",  # noqa: A002 -- as in subprocess.run
        env: Mapping[str, str] | None = None,
        user: str = "",
        working_dir: str = "",
        max_output_bytes: int = MAX_OUTPUT_BYTES,
    ) -> ExecResult:
        """Runs a command in a task, and returns its exit code and output. A non-zero exit code raises no error.

        `input` is sent to the command's standard input, and the other arguments are as in `spawn`. Cancelling the call
        kills the command.

        Raises:
            ResourceExhausted: the output exceeds `max_output_bytes` (16 MiB by default). The command is killed.
        """
        async with self.spawn(target, command, env=env, user=user, working_dir=working_dir, stdin=bool(input)) as child:
            return await child.communicate(input, max_output_bytes=max_output_bytes)

    def spawn(
        self,
        target: str,
        command: Sequence[str],
        *,
        env: Mapping[str, str] | None = None,
        user: str = "",
        working_dir: str = "",
        stdin: bool = False,
        tty: bool = False,
        size: tuple[int, int] = (0, 0),
        outlives_caller: bool = False,
        exec_id: str = "",
    ) -> Process:
        """Runs a command in a task for the duration of an ``async with`` block, with streaming input and output.

        Args:
            target: the task in which to run the command.
            command: the command and its arguments. No shell interprets them.
            env: environment variables to add to those of the container.
            user: ``USER[:GROUP]``, by default the container's user.
            working_dir: an absolute path, by default the container's working directory.
            stdin: keep standard input open for `Process.write`.
            tty: allocate a terminal for the command.
            size: the terminal's rows and columns.
            outlives_caller: do not kill the command when the block ends or the connection breaks.
            exec_id: identifies the command in events. By default the node chooses an ID.

        Raises:
            InvalidArgument: `command` is a string instead of a list.
        """
        action = f"run a command in {target}"
        require_lists(command=command)
        call = calls.ExecCall(
            command=command,
            env=[f"{name}={value}" for name, value in (env or {}).items()],
            user=user,
            working_dir=working_dir,
            interactive=stdin,
            tty=tty,
            rows=size[0],
            columns=size[1],
            outlives_caller=outlives_caller,
            exec_id=exec_id,
        )
        stream = task_stream(self._connection, ExecStart(target=target, call=call), action)
        return Process(stream, has_terminal=tty, has_stdin=stdin)

    def attach(self, target: str, *, stdin: bool = False, size: tuple[int, int] = (0, 0)) -> Process:
        """Attaches to the main process of a task for the duration of an ``async with`` block.

        Only the output that is written after attaching is received.

        Args:
            target: the task. You can attach to a standalone container before it starts.
            stdin: also connect to standard input, if the task keeps it open.
            size: resizes the task's terminal to these rows and columns, unless they are zero.
        """
        call = RelayCall(attach=calls.AttachCall(rows=size[0], columns=size[1], no_stdin=not stdin))
        return Process(self._stream(target, call, "attach to"))

    @asynccontextmanager
    async def forward_port(
        self, target: str, port: int, *, local_port: int = 0, address: str = "127.0.0.1"
    ) -> AsyncIterator[int]:
        """Forwards a local TCP port to a task for the duration of an ``async with`` block, and yields the local port.

        This needs the same permissions as `exec`. If a forwarded connection fails, it is reset and a notice is sent.

        Args:
            target: the task or service. It is looked up again for each connection, so a service stays reachable after
                an update.
            port: the task's port. It need not be published.
            local_port: the port to listen on, or 0 for any free port.
            address: the IP address to listen on. Everyone who can reach this address can connect to the task.

        Raises:
            FailedPrecondition: the local port is in use.
            InvalidArgument: a port is out of range.
        """
        if not (0 < port < 2**16 and 0 <= local_port < 2**16):
            raise InvalidArgument(f"cannot forward {local_port}:{port}", "a port is a number from 1 to 65535")
        await self._call(target, RelayCall(port_forward=calls.PortForwardCall()), "forward a port to")
        call = RelayCall(port_forward=calls.PortForwardCall(port=port))
        stream = partial(self._stream, target, call, "connect to")
        what = f"a connection to {target}:{port} failed"
        async with forwarding(stream, address, local_port, what, self._connection.on_notice) as bound:
            yield bound

    def copy_from(
        self, target: str, path: str, *, follow_link: bool = False, contents_only: bool = False
    ) -> AsyncGenerator[bytes]:
        """Copies a file or directory out of a task, and yields it as a tar archive in chunks.

        The node creates the archive, so do not trust the file names in it when you extract it.

        Args:
            target: the task.
            path: the path in the container. The names in the archive start with the path's last component.
            follow_link: if the path is a symlink, copy its target.
            contents_only: start the names in the archive with ``.`` instead of the path's last component.
        """
        call = RelayCall(copy_out=calls.CopyOutCall(path=path, follow_link=follow_link, contents_only=contents_only))
        return self._download(target, call, "copy from")

    def export(self, target: str) -> AsyncGenerator[bytes]:
        """Yields a tar archive of a task's root file system in chunks, without volumes, secrets or configs."""
        return self._download(target, RelayCall(export=calls.ExportCall()), "export")

    async def commit(
        self,
        target: str,
        reference: str = "",
        *,
        changes: Iterable[str] = (),
        author: str = "",
        message: str = "",
        pause: bool = True,
        config: Mapping[str, object] | None = None,
    ) -> calls.ImageSummary:
        """Creates an image from a task's files and settings, as ``docker commit`` does, and returns it.

        The image is stored on the task's node. Volumes, secrets and configs are left out.

        Args:
            target: the task.
            reference: the image's name, if any.
            changes: Dockerfile instructions to apply to the image's configuration, such as ``CMD ["/bin/sh"]``.
            author: the image's author.
            message: the comment in the image's history.
            pause: pause the task while its files are read.
            config: settings that override the task's, in the format of an image's configuration, such as ``{"User":
                "app"}``.
        """
        call = calls.ImageCommitCall(reference=reference, changes=changes, author=author, message=message, pause=pause)
        call.config_json = json.dumps(config or {})
        return (await self._call(target, RelayCall(image_commit=call), "commit")).images[0]

    async def copy_to(
        self,
        target: str,
        path: str,
        archive: bytes | AsyncIterable[bytes],
        *,
        keep_owners: bool = False,
        source_name: str = "",
        source_is_directory: bool = False,
        contents_only: bool = False,
    ) -> None:
        """Copies files into a task, by extracting a tar archive in its container.

        If reading `archive` raises an exception, the copy is cancelled and that exception is raised.

        Args:
            target: the task.
            path: an existing directory in the container, unless `source_name` is given.
            archive: the tar archive, whole or in chunks.
            keep_owners: keep the owners that are recorded in the archive. Otherwise root owns the files.
            source_name: the name of the single file or directory in the archive. `path` then follows the rules of
                ``docker cp``, so it may also be a file to replace or a new name.
            source_is_directory: whether `source_name` is a directory.
            contents_only: copy that directory's contents without the directory itself.
        """
        copy = calls.CopyInCall(
            path=path,
            keep_owners=keep_owners,
            source_name=source_name,
            source_is_directory=source_is_directory,
            contents_only=contents_only,
        )
        async with self._stream(target, RelayCall(copy_in=copy), "copy to") as stream:
            stream.upload(archive)
            await stream.result()

    async def stat_path(self, target: str, path: str) -> PathStat:
        """Returns the size, mode and modification time of a path in a task. Raises `NotFound` if it is missing."""
        call = RelayCall(path_stat=calls.PathStatCall(path=path))
        return (await self._call(target, call, "inspect a path in")).path_stat

    async def changes(self, target: str) -> list[FileChange]:
        """Returns the paths in a task that differ from its image."""
        return list((await self._call(target, RelayCall(changes=calls.ChangesCall()), "list the changes of")).changes)

    async def top(self, target: str) -> list[ContainerProcess]:
        """Returns the processes of a task."""
        call = RelayCall(processes=calls.ProcessesCall())
        return list((await self._call(target, call, "list the processes of")).processes)

    async def stats(self, task: Task) -> TaskStats | None:
        """Returns a task's resource counters, which are up to a second old, or None if it is not running."""
        return await read_stats(self._connection, task)

    def follow_stats(self, *, stack: str = "") -> AsyncGenerator[StatsSample]:
        """Yields the resource usage of all tasks, or those of a stack, about once per second.

        A node that fails causes a notice. If a manager fails, it reconnects.
        """
        return follow_stats(self._connection, self, stack)

    async def pause(self, target: str) -> None:
        """Freezes all processes of a task."""
        await self._call(target, RelayCall(pause=calls.PauseCall(paused=True)), "pause")

    async def unpause(self, target: str) -> None:
        """Resumes a paused task."""
        await self._call(target, RelayCall(pause=calls.PauseCall(paused=False)), "unpause")

    async def kill(self, target: str, signal: str | int = "KILL") -> int | None:
        """Sends a signal, given by name or number, to a task's main process.

        If the process exits, the restart policy applies.

        Returns:
            The exit code after SIGKILL. For other signals, it returns None without waiting.
        """
        result = await self._call(target, RelayCall(kill=calls.KillCall(signal=str(signal))), "kill")
        return result.exit_code if result.HasField("exit_code") else None

    async def stop(self, target: str, *, signal: str | int = "", grace_ms: int | None = None) -> None:
        """Stops a task gracefully: runs its ``pre_stop`` hooks, signals its main process and waits for it to exit.

        The restart policy then applies, so the task may be replaced.

        Args:
            target: the task.
            signal: the signal to send instead of the container's stop signal.
            grace_ms: the time between that signal and SIGKILL. None uses the container's own grace period.
        """
        call = RelayCall(kill=calls.KillCall(signal=str(signal), stop=True, grace_ms=grace_ms))
        await self._call(target, call, "stop")

    async def remove_container(self, task_id: str) -> None:
        """Hides an exited task from the Docker API's list of containers. The task stays in its service's history."""
        await self._remove(task_id, container_only=True)

    def _stream(self, target: str, call: RelayCall, verb: str) -> NodeStream:
        return task_stream(self._connection, ExecStart(target=target, task_call=call), f"{verb} {target}")

    async def _download(self, target: str, call: RelayCall, verb: str) -> AsyncGenerator[bytes]:
        async with self._stream(target, call, verb) as stream:
            async for output in stream:
                if data := output.data:
                    yield data

    async def _call(self, target: str, call: RelayCall, verb: str) -> RelayResult:
        async with self._stream(target, call, verb) as stream:
            return await stream.result()
