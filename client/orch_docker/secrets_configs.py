"""Converts secrets and configs to the JSON of the Docker Engine API."""

import base64

from orch_docker.documents import Json, object_header
from orch_model.templates import files
from orch_proto.objects_pb2 import Config, Secret


def data_document(item: Secret | Config) -> Json:
    """Returns a secret or config as the Docker API shows it. Only a config includes its data, in base64."""
    spec: Json = {"Name": item.spec.annotations.name, "Labels": dict(item.spec.annotations.labels)}
    if isinstance(item, Config):
        spec["Data"] = base64.b64encode(item.spec.data).decode()
    if item.spec.templated:
        spec["Templating"] = {"Name": files.DRIVER}
    return {**object_header(item.id, item.meta), "Spec": spec}
