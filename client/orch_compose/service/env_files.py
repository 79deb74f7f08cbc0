"""Reads the ``env_file`` entries of a service."""

from collections.abc import Mapping

from orch_compose.project import Project
from orch_compose.syntax.dotenv import MAX_BYTES, EnvFileError, parse_either_dialect, parse_raw_env_file
from orch_compose.syntax.encoding import decode
from orch_compose.syntax.interpolation import layered
from orch_compose.syntax.nodes import MapNode, Mark, ScalarNode
from orch_compose.syntax.report import Cause
from orch_compose.syntax.view import MappingView


def read_env_files(service: MappingView, project: Project, environment: Mapping[str, str | None]) -> dict[str, str]:
    """Returns the variables in a service's ``env_file`` entries, with later files overriding earlier ones.

    As in Compose, ``$NAME`` is looked up in the project's variables, the service's ``environment``, the file itself,
    and earlier files, in that order. Errors are added to the project's report.
    """
    own = {name: value for name, value in environment.items() if value is not None}
    values: dict[str, str] = {}
    for node, where in service.items("env_file"):
        if isinstance(node, ScalarNode) and not node.text:
            project.report.error(node.mark, where, "the path is empty")
            continue
        entry = MappingView(
            node if isinstance(node, MapNode) else MapNode({"path": node}, node.mark), where, project.report
        )
        name = entry.text("path")
        if name is None:
            if not entry.has("path"):
                entry.error("path", "path is missing", "an env file needs one", "add path:")
            continue
        full = project.path(name)
        text = read_text(full, entry.mark("path"), where, project, required=entry.boolean("required") is not False)
        variables = layered(project.variables_at(entry.get("path")), own)
        try:
            if entry.choice("format", ("raw",)) == "raw":
                read = parse_raw_env_file(text, variables)
            else:
                read = parse_either_dialect(text, variables, full, project.report, values)
        except EnvFileError as error:
            project.report.error(Mark(full, error.line), service.where("env_file"), error.what, "", error.hint)
            continue
        for key, value in read.items():
            known = variables.get(key) if value is None else value
            if known is not None:
                values[key] = known
    return values


def read_text(full: str, mark: Mark, path: str, project: Project, *, required: bool | None = None) -> str:
    """Returns the text of the env file or label file at the path `full`, or "" if it is unreadable or too large.

    Errors are reported at `mark` and the attribute path `path`. `required` is an env file's ``required`` option: if it
    is False, a missing file is not an error. Label files have no such option, and pass None.
    """
    try:
        data = project.inputs.read_file(full, MAX_BYTES)
    except OSError as error:
        if required is None or not isinstance(error, FileNotFoundError):
            hint = "paths are relative to the directory of the first file"
            project.report.error(
                mark, path, f"cannot read {full}", error.strerror or str(error), hint, cause=Cause.UNREADABLE_FILE
            )
        elif required:
            hint = "create it, or write {path: …, required: false}"
            project.report.error(
                mark, path, f"the env file {full} does not exist", "", hint, cause=Cause.UNREADABLE_FILE
            )
        return ""
    if len(data) > MAX_BYTES:
        project.report.error(mark, path, f"the file {full} is too large", f"the limit is {MAX_BYTES} bytes")
        return ""
    return decode(data)
