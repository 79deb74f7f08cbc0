"""Reads the files of a stack, follows ``extends`` and ``include``, and merges everything into one tree.

An included file is a project of its own, with its own directory and variables (Compose Specification, section 14).
"""

import os
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Final, NamedTuple

from orch_compose.check import check_file
from orch_compose.extends import ExtendsResolver
from orch_compose.inputs import ReadFile
from orch_compose.merge import as_pairs, merge_files
from orch_compose.paths import change_entries, each_item, each_named, rebase_project
from orch_compose.replaced_access_rules import merge_with_warnings
from orch_compose.syntax.budget import Budget
from orch_compose.syntax.dotenv import EnvFileError, parse_either_dialect
from orch_compose.syntax.encoding import decode, valid_text
from orch_compose.syntax.interpolation import interpolate, layered
from orch_compose.syntax.nodes import MapNode, Mark, Node, ScalarNode, is_null, iter_scalars, to_plain
from orch_compose.syntax.report import Cause, Report
from orch_compose.syntax.view import MappingView
from orch_compose.syntax.yaml_reader import read_yaml
from orch_model.builds.spec import is_remote
from orch_proto import defaults

DOTENV: Final = ".env"
_SECTIONS: Final = ("services", "networks", "volumes", "secrets", "configs")


class SourceFile(NamedTuple):
    """A stack file's text, and the name to show in messages."""

    name: str
    text: str
    #: The absolute path, if the text comes from a file on this machine.
    path: str = ""


class SourceReader:
    """Reads, parses and merges the files of one stack, including those named by ``extends`` and ``include``.

    Errors are added to the report, and any method may raise the collected errors as a ``ComposeError``.
    """

    def __init__(self, read_file: ReadFile, report: Report) -> None:
        self._read_file = read_file
        self._report = report
        self._budget = Budget()
        self._files_read = 0
        self._warned_variables: set[str] = set()
        self._including: list[str] = []

    def parse(self, file: SourceFile) -> MapNode | None:
        """Parses a stack file's YAML into a tree.

        Returns None after reporting that the file is invalid or too large.
        """
        mark = Mark(file.name, 1)
        if not self._fits(len(file.text), mark):
            return None
        return read_yaml(valid_text(file.text, mark, "", self._report), file.name, self._report, self._budget)

    def parse_all(self, files: Sequence[SourceFile]) -> list[MapNode]:
        """Parses several stack files and returns their YAML trees.

        A file that cannot be parsed is reported and skipped.
        """
        return [root for root in map(self.parse, files) if root is not None]

    def variables(
        self, directory: str, env_files: Sequence[SourceFile], environment: Mapping[str, str]
    ) -> Mapping[str, str]:
        """Returns the variables for interpolation: those in the env files, overridden by `environment`.

        If `env_files` is empty, ``.env`` in `directory` is read if it exists.
        """
        return layered(environment, self.env_file_variables(directory, env_files, environment))

    def env_file_variables(
        self, directory: str, env_files: Sequence[SourceFile], environment: Mapping[str, str]
    ) -> dict[str, str]:
        """Returns only the variables in the env files. Their values may refer to those of `environment`."""
        values: dict[str, str] = {}
        for file in env_files or self._dotenv(directory):
            try:
                read = parse_either_dialect(file.text, environment, file.name, self._report, values)
            except EnvFileError as error:
                self._report.error(Mark(file.name, error.line), "", error.what, "", error.hint)
                continue
            values.update({name: value for name, value in read.items() if value is not None})
        return values

    def combine(self, parsed: Sequence[MapNode], directory: str, variables: Mapping[str, str]) -> MapNode:
        """Interpolates, validates and merges the parsed files of one project into a single tree.

        ``include`` and ``extends`` are resolved, with their paths relative to ``directory``.
        """

        def check(root: MapNode) -> MapNode:
            replaced = interpolate(root, variables, "", self._report, self._warned_variables)
            assert isinstance(replaced, MapNode)
            check_file(replaced, self._report)
            return replaced

        def read_extended(path: str, mark: Mark, where: str) -> MapNode | None:
            root = self._load(path, mark, where)
            return None if root is None else check(root)

        roots = [check(root) for root in parsed]
        self._report.raise_if_problems()
        resolver = ExtendsResolver(directory, read_extended, self._report, self._budget)
        layers = []
        for root in roots:
            included = self._included(root, directory, variables)
            own = replace(root, entries={key: node for key, node in root.entries.items() if key != "include"})
            if included is not None:
                layers.append(included)
            layers.append(resolver.resolve(own, included))
        self._report.raise_if_problems()
        return merge_with_warnings(layers, self._report)

    def _included(self, root: MapNode, directory: str, variables: Mapping[str, str]) -> MapNode | None:
        """Loads the projects in a file's ``include``, and returns their merged definitions.

        Returns None if the file includes nothing.
        """
        projects = []
        seen: dict[str, dict[str, Node]] = {}
        for node, where in MappingView(root, "", self._report).items("include"):
            entry = MappingView(
                node if isinstance(node, MapNode) else MapNode({"path": node}, node.mark), where, self._report
            )
            project = MappingView(self._include(entry, directory, variables), "", self._report)
            sections: dict[str, Node] = {}
            for section in filter(project.has, _SECTIONS):
                sections[section] = _without_repeats(project.view(section), seen.setdefault(section, {}))
            projects.append(MapNode(sections, root.mark))
        return merge_files(projects) if projects else None

    def _include(self, entry: MappingView, directory: str, variables: Mapping[str, str]) -> MapNode:
        def absolute(path: str) -> str:
            return os.path.normpath(os.path.join(directory, path))

        names = entry.unique_strings("path")
        paths = [absolute(name) for name in names]
        if not paths:
            entry.error("path", "the path is missing", "", "name the file to include")
        elif any(is_remote(name) or "://" in name for name in names):
            why = "docker stack deploy rejects them too"
            entry.error("path", "remote includes are not supported", why, "download the file and include the copy")
        elif paths[0] in self._including:
            cycle = " -> ".join([*self._including[self._including.index(paths[0]) :], paths[0]])
            entry.error("path", "files include each other in a cycle", cycle, "remove one of the includes")
        elif len(self._including) >= defaults.STACK_INCLUDE_DEPTH:
            why = f"the limit is {defaults.STACK_INCLUDE_DEPTH} levels"
            entry.error("path", "includes are nested too deeply", why, "include the files from the first one")
        self._report.raise_if_problems()
        mark = entry.node.mark
        loaded = [self._load(path, mark, entry.path) for path in paths]
        parsed = [root for root in loaded if root is not None]
        opened = [self._open(absolute(name), mark, entry.path) for name in entry.strings("env_file")]
        env_files = [file for file in opened if file is not None]
        project_dir = absolute(entry.text("project_directory") or os.path.dirname(paths[0]))
        own_variables = self.variables(project_dir, env_files, variables)
        self._including.append(paths[0])
        project = self.combine(parsed, project_dir, own_variables)
        self._including.pop()
        project = change_entries(project, {"services": each_named(partial(_make_explicit, own_variables))})
        for scalar in iter_scalars(project):
            if scalar.scope is None:  # A value from a nested include keeps the variables of its own project.
                scalar.scope = own_variables
        return rebase_project(project, project_dir)

    def _load(self, path: str, mark: Mark, where: str) -> MapNode | None:
        file = self._open(path, mark, where)
        return None if file is None else self.parse(file)

    def _open(self, path: str, mark: Mark, where: str) -> SourceFile | None:
        self._files_read += 1
        if self._files_read > defaults.STACK_FILES:
            what = f"the stack includes or extends more than {defaults.STACK_FILES} files"
            self._report.error(mark, where, what, "", "combine some of them")
            self._report.raise_if_problems()
        try:
            data = self._read_file(path, defaults.STACK_FILE_BYTES)
        except OSError as error:
            why = error.strerror or str(error)
            self._report.error(
                mark,
                where,
                f"the file {path} cannot be read",
                why,
                "paths are relative to the referring file",
                cause=Cause.UNREADABLE_FILE,
            )
            return None
        return SourceFile(path, decode(data)) if self._fits(len(data), Mark(path, 1)) else None

    def _dotenv(self, directory: str) -> list[SourceFile]:
        path = os.path.join(directory, DOTENV)
        try:
            data = self._read_file(path, defaults.STACK_FILE_BYTES)
        except FileNotFoundError, NotADirectoryError, IsADirectoryError:
            return []
        except OSError as error:
            self._report.error(
                Mark(path, 1),
                "",
                "the file cannot be read",
                str(error),
                "check its permissions",
                cause=Cause.UNREADABLE_FILE,
            )
            return []
        return [SourceFile(path, decode(data))] if self._fits(len(data), Mark(path, 1)) else []

    def _fits(self, size_bytes: int, mark: Mark) -> bool:
        if size_bytes > defaults.STACK_FILE_BYTES:
            why = f"the limit is {defaults.STACK_FILE_BYTES} bytes"
            self._report.error(mark, "", "the file is too large", why, "split the stack")
        return size_bytes <= defaults.STACK_FILE_BYTES


def _without_repeats(section: MappingView, seen: dict[str, Node]) -> MapNode:
    """Returns a section of an included file without the definitions that an earlier include has provided identically.

    This happens when two files include the same third file. `seen` collects the first definition of each name. A
    different definition of the same name is kept, with a warning that the two are merged.
    """
    new = {}
    for name, item in section.node.entries.items():
        first = seen.setdefault(name, item)
        if first is not item:
            if to_plain(first) == to_plain(item):
                continue
            section.warn(name, f"also defined at {first.mark}", "the two definitions are merged")
        new[name] = item
    return replace(section.node, entries=new)


def _make_explicit(variables: Mapping[str, str], service: MapNode) -> MapNode:
    """Returns a copy of an included service with the values filled in that depend on its own project.

    Environment variables and build arguments without a value are looked up in `variables`, and a missing build context
    becomes ``.``. After merging, they would be resolved against the including project instead.
    """

    def fill(node: Node) -> Node:
        pairs = as_pairs(node)
        if not isinstance(pairs, MapNode):
            return node
        bare = (name for name, value in pairs.entries.items() if is_null(value) and name in variables)
        filled = {name: ScalarNode(variables[name], variables[name], pairs.mark_of(name)) for name in bare}
        return replace(pairs, entries={**pairs.entries, **filled})

    def build(node: Node) -> Node:
        if not isinstance(node, MapNode):
            return node
        entries = {"context": ScalarNode(".", ".", node.mark), **node.entries}
        return change_entries(replace(node, entries=entries), {"args": fill})

    hooks = each_item(lambda hook: change_entries(hook, {"environment": fill}) if isinstance(hook, MapNode) else hook)
    return change_entries(service, {"environment": fill, "build": build, "post_start": hooks, "pre_stop": hooks})
