"""Prepares COPY and ADD steps by resolving their sources and computing their cache keys."""

import contextlib
import posixpath
import secrets
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path

from orch_builder.containers.runner import Output
from orch_builder.dockerfile import modes
from orch_builder.inputs import fetching, git_source, sources
from orch_builder.inputs.sources import Source, SourceTree
from orch_builder.inputs.ssh_agents import DEFAULT_AGENT
from orch_builder.steps import copying
from orch_builder.steps.job import Job, PreparedStep
from orch_builder.steps.state import StageState
from orch_images.layers.merged import Attributes, LayerWriter, MergedTree
from orch_images.limits import DEFAULT_UNPACK_LIMITS
from orch_model.builds.dockerfile.lexer import Heredoc
from orch_model.builds.dockerfile.parser import Instruction
from orch_model.builds.dockerfile.stages import Stage


def prepare(job: Job, stage: Stage, state: StageState, item: Instruction) -> PreparedStep:
    """Returns the cache key of a COPY or ADD step and the function that writes its layer.

    The key depends on the sources' content, so they are located, downloaded and hashed immediately.

    Raises:
        DockerfileError: an option is invalid.
        ContextError: a source is missing.
        BuildError: a download failed.
    """
    words = tuple(job.expanded(state, item, word, is_text=item.json_form) for word in item.args)
    origin = job.origin(job.expanded(state, item, item.flags.get("from", "")), stage)
    tree = origin.tree.excluding(item.repeated["exclude"]) if "exclude" in item.repeated else origin.tree
    attributes = _attributes(job, state, item)
    found: list[Source] = []
    heredocs = {f"<<{doc.name}": doc for doc in item.heredocs}
    for original, word in zip(item.args[:-1], words[:-1], strict=True):
        document = heredocs.get(original.replace("<<-", "<<").replace('"', "").replace("'", ""))
        if document and not item.json_form:
            found.append(_heredoc(job, state, item, document))
        elif item.keyword == "ADD" and git_source.is_git(word):
            found.append(_git_source(job, item, word))
        elif item.keyword == "ADD" and fetching.is_remote(word):
            found.append(_url_source(job, item, word, words[-1]))
        else:
            found += _local(tree, word, item)
    if not found:
        if "exclude" in item.repeated:
            reason = f"{item.keyword}: --exclude leaves nothing to copy; remove the line"
            raise job.plan.dockerfile.error(item.line, reason)
        job.log.emit_warning(f"{job.plan.dockerfile.file}:{item.line}: {item.keyword} finds nothing to copy")
    if "checksum" in item.flags and not any(map(_is_download, words[:-1])):
        raise job.plan.dockerfile.error(item.line, "ADD --checksum applies only to HTTP sources; remove it")
    plan = copying.CopyPlan(
        tree,
        tuple(found),
        _destination(state, words[-1]),
        attributes,
        parents=bool(item.flags.get("parents")),
    )

    def write(directory: Path, lower: tuple[str, ...], _output: Output) -> None:
        copying.run(plan, LayerWriter(str(directory / "diff"), lower), DEFAULT_UNPACK_LIMITS)

    content_digest = partial(sources.digest, tree, found, attributes)
    is_all_from_tree = not item.heredocs and not (item.keyword == "ADD" and any(map(_is_remote, words[:-1])))
    if origin.tree.remembered and is_all_from_tree:
        chmod = job.expanded(state, item, item.flags.get("chmod", ""))
        paths = [(source.name, source.node.path) for source in found]
        subject = [paths, item.repeated.get("exclude"), attributes.uid, attributes.gid, chmod]
        content = origin.tree.remembered.get(subject, content_digest)
    else:
        content = content_digest()
    key = {
        "step": item.keyword,
        "destination": plan.destination,
        "owner": [attributes.uid, attributes.gid, item.flags.get("chmod"), "chown" in item.flags],
        "content": content,
        "how": [plan.parents, [source.unpack for source in found]],
    }
    return PreparedStep(key, write, has_client_times=origin.is_context)


def _is_remote(word: str) -> bool:
    return git_source.is_git(word) or fetching.is_remote(word)


def _is_download(word: str) -> bool:
    return not git_source.is_git(word) and fetching.is_remote(word)


def _local(tree: SourceTree, word: str, item: Instruction) -> tuple[Source, ...]:
    """Returns the sources in a context, stage or image that match one argument of COPY or ADD.

    With --parents, each source keeps its directories in its name, or only those after `/./` if the argument has that
    marker.
    """
    found = tree.find(word, deep=bool(item.flags.get("parents")))
    unpack = item.keyword == "ADD" and item.flags.get("unpack") != ""  # Only --unpack=false is stored as empty.
    if not item.flags.get("parents"):
        return tuple(replace(source, unpack=unpack) for source in found)
    before, pivot, _ = word.partition("/./")
    skipped = len([part for part in before.split("/") if part not in ("", ".")]) if pivot else 0
    return tuple(replace(source, name="/".join(source.path.split("/")[skipped:])) for source in found)


def _heredoc(job: Job, state: StageState, item: Instruction, document: Heredoc) -> Source:
    body = job.expanded(state, item, document.body, is_text=True) if document.expand else document.body
    directory = job.scratch / secrets.token_hex(8)
    directory.mkdir()
    path = directory / "heredoc"
    path.write_text(body, encoding="utf-8", errors="surrogateescape")
    path.chmod(0o644)
    return _file_source(path, document.name)


def _git_source(job: Job, item: Instruction, word: str) -> Source:
    source = git_source.read(word)
    with contextlib.ExitStack() as exit_stack:
        agent = None
        if job.agents.has(DEFAULT_AGENT):
            listening = job.agents.listening(DEFAULT_AGENT, job.secrets.directory, uid=0, gid=0, mode=0o600)
            agent = exit_stack.enter_context(listening)
        keep_git = bool(item.flags.get("keep-git-dir"))
        directory = job.run.download(lambda: git_source.fetch(source, job.scratch, keep_git=keep_git, agent=agent))
    tree = MergedTree((str(directory),))
    node = tree.lookup(f"/{source.directory}")
    if node is None or not node.is_directory:
        raise job.plan.dockerfile.error(
            item.line, f"ADD {word}: there is no directory {source.directory} in the repository"
        )
    return Source(node, "", "")


def _url_source(job: Job, item: Instruction, url: str, destination: str) -> Source:
    checksum = item.flags.get("checksum", "")
    if checksum and not fetching.is_checksum(checksum):
        raise job.plan.dockerfile.error(
            item.line, f"ADD --checksum={checksum[:80]} cannot be checked; write sha256: and 64 hexadecimal digits"
        )
    name = fetching.file_name(url)
    if not name and destination.endswith("/"):
        raise job.plan.dockerfile.error(
            item.line, f"ADD {url}: the URL has no file name; add a file name to the destination"
        )
    path = job.run.download(lambda: fetching.fetch(url, job.scratch, checksum=checksum))
    return replace(_file_source(path, name or path.name), unpack=bool(item.flags.get("unpack")))


def _file_source(path: Path, name: str) -> Source:
    """Returns a COPY or ADD source for a file that the build has downloaded or written from a heredoc."""
    node = MergedTree((str(path.parent),)).lookup(f"/{path.name}", follow=False)
    assert node is not None
    return Source(node, name, name)


def _destination(state: StageState, word: str) -> str:
    path = posixpath.join("/", state.config.working_dir, word)
    is_directory = word.endswith(("/", "/.")) or word in (".", "..")
    path = posixpath.normpath(path).replace("//", "/").rstrip("/")
    return f"{path}/" if is_directory or not path else path


def _attributes(job: Job, state: StageState, item: Instruction) -> Attributes:
    from_context = "from" not in item.flags
    # Files from the context belong to root. Those from a stage or an image keep their owners.
    uid = gid = 0 if from_context else None
    if "chown" in item.flags:
        owner = job.expanded(state, item, item.flags["chown"])
        uid, gid = copying.owner(owner, MergedTree(job.lower_dirs(state)))
    mode: int | Callable[[int], int] | None = None
    if "chmod" in item.flags:
        text = job.expanded(state, item, item.flags["chmod"])
        read = modes.read_mode(text)
        if read is None:
            raise job.plan.dockerfile.error(item.line, f"--chmod={text} is not a valid mode; write 755 or u=rwX,go=rX")
        mode = read.apply if isinstance(read, modes.ModeChange) else read
    return Attributes(uid, gid, mode)
