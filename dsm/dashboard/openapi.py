"""The names in the HTTP interface, and its OpenAPI description, which is derived from the types."""

from typing import Any, get_type_hints

import msgspec

import dsm
from dsm.dashboard.model import ClusterOverview, HttpMessage, MapQuery, PageMap, PageTableQuery
from dsm.protocol.wire.monitoring import administration

#: Fields of the overview that are also served alone, as /api/NAME.
SECTIONS = (
    "state", "term", "leader", "peers", "companies", "regions", "locks", "bouncing", "heaps", "leases",
    "pools", "types", "events", "profile",
)  # fmt: skip
#: The body of each request to /api/admin/NAME.
ACTIONS: dict[str, type[administration.AdminAction]] = {
    "drain": administration.DrainNode,
    "move_homes": administration.MoveHomes,
    "end_lease": administration.EndLease,
    "add_backup": administration.AddBackup,
    "remove_backup": administration.RemoveBackup,
}


def describe_api() -> dict[str, Any]:
    """Return the OpenAPI document."""
    components: dict[str, Any] = {}

    def content(kind: Any) -> dict[str, Any]:
        (schema,), used = msgspec.json.schema_components([kind], ref_template="#/components/schemas/{name}")
        components.update(used)
        return {"content": {"application/json": {"schema": schema}}}

    def operation(summary: str | None, result: Any, **more: Any) -> dict[str, Any]:
        responses = {
            "200": {"description": "Success", **content(result)},
            "default": {"description": "The request failed", **content(HttpMessage)},
        }
        return {"summary": summary or "", "responses": responses, **more}

    paths = {"/api/cluster": {"get": operation("The whole cluster.", ClusterOverview)}}
    fields = get_type_hints(ClusterOverview)
    for name in SECTIONS:
        paths[f"/api/{name}"] = {"get": operation(f"The field `{name}` of /api/cluster.", fields[name])}
    for name, query, result in (
        ("map", MapQuery, PageMap),
        ("page_table", PageTableQuery, list[dict[str, Any]]),
    ):
        paths[f"/api/{name}"] = {"get": operation(query.__doc__, result, parameters=_parameters(query))}
    for name, action in ACTIONS.items():
        body = {"required": True, **content(action)}
        post = operation(action.__doc__, HttpMessage, requestBody=body, security=[{"secret": []}])
        paths[f"/api/admin/{name}"] = {"post": post}
        schema = components[action.__name__]
        del schema["properties"]["type"]  # the path already names the action
        schema["required"] = [each for each in schema["required"] if each != "type"]
    text = {"description": "Success", "content": {"text/plain": {"schema": {"type": "string"}}}}
    paths["/metrics"] = {"get": {"summary": "Metrics for Prometheus.", "responses": {"200": text}}}
    secret = {"type": "http", "scheme": "bearer", "description": "The cluster's secret."}
    token = {"type": "http", "scheme": "bearer", "description": "The token in the dashboard's address."}
    return {
        "openapi": "3.1.0",
        "info": {"title": "dsm dashboard", "version": dsm.__version__},
        "paths": paths,
        "security": [{"token": []}],
        "components": {"schemas": components, "securitySchemes": {"secret": secret, "token": token}},
    }


def _parameters(query: type) -> list[dict[str, Any]]:
    schema = msgspec.json.schema(query)["$defs"][query.__name__]
    return [
        {"name": name, "in": "query", "required": name in schema["required"], "schema": each}
        for name, each in schema["properties"].items()
    ]
