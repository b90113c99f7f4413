"""Reads a host's variables. The roles' argument specs define their names, types and defaults."""

from __future__ import annotations

import difflib
import functools
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

import yaml
from ansible.errors import AnsibleError
from ansible.module_utils.common.arg_spec import ArgumentSpecValidator

PREFIX = "burstbay_"
ROLE_OF_GROUP = {
    "burstbay_servers": "server",
    "burstbay_clients": "client",
    "burstbay_monitoring": "monitoring",
    "burstbay_slurm": "slurm",
}

# A host's variables without the prefix, and `roles`.
Settings = dict[str, Any]


@functools.cache
def options_of(role: str) -> dict[str, Any]:
    path = Path(__file__).parents[2] / "roles" / role / "meta" / "argument_specs.yml"
    specs = yaml.safe_load(path.read_text(encoding="utf-8"))
    return dict(specs["argument_specs"]["main"]["options"])


def roles_of(host: str, groups: Mapping[str, Iterable[str]]) -> list[str]:
    return [role for group, role in ROLE_OF_GROUP.items() if host in groups.get(group, ())]


def plain(value: Any) -> Any:
    """Converts Ansible's lazy containers and tagged strings to Python's own types."""
    if isinstance(value, Mapping):
        return {str(key): plain(item) for key, item in value.items()}
    if isinstance(value, (list, tuple)):
        return [plain(item) for item in value]
    if value is None or isinstance(value, bool):
        return value
    if isinstance(value, (int, float)):
        return value + 0
    return "".join(str(value))


def resolve(variables: Mapping[str, Any], roles: list[str]) -> tuple[Settings, list[str]]:
    """Returns the settings of a host with these roles, and the mistakes in its variables."""
    known = [name for role in ("common", *ROLE_OF_GROUP.values()) for name in options_of(role)]
    options = {name: spec for r in ("common", *roles) for name, spec in options_of(r).items()}
    given, problems = {}, []
    for name in [name for name in variables if name.startswith(PREFIX)]:
        if name not in known:
            similar = difflib.get_close_matches(name, known, n=1, cutoff=0.8)
            advice = "".join(f"; did you mean {other}?" for other in similar)
            problems.append(f"{name} is not a variable of this collection{advice}")
        elif name in options:
            try:
                given[name] = plain(variables[name])
            except AnsibleError as error:
                problems.append(f"{name} cannot be evaluated: {error}")
    given = {name: value for name, value in given.items() if value is not None}
    result = ArgumentSpecValidator(options).validate(given)
    settings = {name[len(PREFIX) :]: value for name, value in result.validated_parameters.items()}
    return {**settings, "roles": roles}, problems + list(result.error_messages)
