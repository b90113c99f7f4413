"""Parses the entries of burstbay_qos_rules."""

from __future__ import annotations

import posixpath
import re
from collections.abc import Mapping
from typing import Any

from .values import size_bytes

NAMED = ("user", "job", "node", "path")
UNNAMED = ("default_user", "default_job", "cluster")
LIMITS = ("bandwidth", "operations", "network", "bfs_bandwidth")
UNLIMITED = -1
BYTES_PER_SECOND_MIN = 4096
WEIGHT_MAX = 1000


def _rate(key: str, value: Any) -> int | None:
    text = re.sub(r"\s*/\s*s$", "", str(value).strip(), flags=re.IGNORECASE)
    if text.lower() in ("none", "unlimited"):
        return None if text.lower() == "none" else UNLIMITED
    if key == "operations":
        is_count = re.fullmatch(r"\d+|\d+(\.\d+)?[kKmM]", text)
        if not is_count or size_bytes(text + "B") < 1:
            raise ValueError(f"operations must be a number such as 500 or 20k, not '{value}'")
        return size_bytes(text + "B")
    if re.search("[KMGT]b", text):
        raise ValueError(f"{key} counts bytes, not bits as in '{value}'")
    if size_bytes(text) < BYTES_PER_SECOND_MIN:
        raise ValueError(f"{key} must be at least 4KiB/s, not {value}")
    return size_bytes(text)


def _weight(value: Any) -> float | None:
    if value is None:
        return None
    if not re.fullmatch(r"\d+(\.\d\d?)?", str(value)) or not 0 < float(value) <= WEIGHT_MAX:
        raise ValueError(f"weight must be from 0.01 to 1000, not '{value}'")
    return float(value)


def _name(scope: str, value: Any) -> str | None:
    if scope in UNNAMED:
        if value is not True:
            raise ValueError(f"{scope} must be true")
        return None
    if isinstance(value, bool) or not isinstance(value, (str, int)) or value == "":
        raise ValueError(f"{scope} needs one name")
    name = str(value)
    if scope == "path" and not name.startswith("/"):
        raise ValueError(f"the path '{name}' must be absolute")
    if scope == "node" and not re.fullmatch(r"(?![\d.]+$)[\w.-]+", name, re.ASCII):
        raise ValueError(f"'{name}' is not one host name")
    forms = {"node": name.partition(".")[0].lower(), "path": posixpath.normpath(name)}
    return forms.get(scope, name)


def rule(entry: Mapping[str, Any]) -> dict[str, Any]:
    """Returns a rule with the keys of `bbadm --json qos list`. Raises ValueError."""
    for key in entry:
        if key not in (*NAMED, *UNNAMED, *LIMITS, "weight"):
            raise ValueError(f"unknown key '{key}'")
    scopes = [key for key in NAMED + UNNAMED if key in entry]
    if len(scopes) != 1:
        raise ValueError(f"a rule needs exactly one of {', '.join(NAMED + UNNAMED)}")
    [scope] = scopes
    values: dict[str, Any] = {key: _rate(key, entry.get(key)) for key in LIMITS}
    values["weight"] = _weight(entry.get("weight"))
    given = {key for key, value in values.items() if value is not None}
    if not given:
        raise ValueError("a rule needs a limit or a weight")
    if scope in ("node", "path") and UNLIMITED in values.values():
        raise ValueError("only a user or a job can be exempt")
    if scope == "cluster" and given != {"bfs_bandwidth"}:
        raise ValueError("the cluster's rule takes only bfs_bandwidth")
    return {"scope": scope.replace("_", "-"), "name": _name(scope, entry[scope]), **values}
