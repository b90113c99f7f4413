"""Builds inventories for the unit tests."""

from typing import Any

from plugins.plugin_utils.variables import Settings, resolve


def settings(roles: list[str], **variables: Any) -> Settings:
    host, problems = resolve({f"burstbay_{name}": v for name, v in variables.items()}, roles)
    assert problems == []
    return host


def server(number: int, **variables: Any) -> Settings:
    defaults = {
        "address": f"192.0.2.{number}",
        "bfs_path": "/scratch",
        "log": {"path": "/dev/log0"},
        "devices": [{"path": "/dev/data0"}],
    }
    return settings(["server"], **{**defaults, **variables})


def site(**variables: Any) -> dict[str, Settings]:
    """Three servers and a client. `variables` apply to the second server."""
    return {"a": server(1), "b": server(2, **variables), "c": server(3), "x": settings(["client"])}
