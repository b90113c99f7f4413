"""Decides which packages a host installs, and finds their files on the controller."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, NamedTuple

FILE_NAMES = {
    "deb": r"(?P<name>burstbay-[a-z-]+)_(?P<version>[^_]+)_\w+\.deb",
    "rpm": r"(?P<name>burstbay-[a-z-]+)-(?P<version>\d[^-]*-[^-]+)\.\w+\.rpm",
}
# The distributions' packages for each need.
SYSTEM_PACKAGES = {
    "munge": {"deb": ["munge", "libmunge2"], "rpm": ["munge", "munge-libs"]},
    "verbs": {
        "deb": ["rdma-core", "libibverbs1", "librdmacm1", "ibverbs-providers"],
        "rpm": ["rdma-core", "libibverbs", "librdmacm"],
    },
}


class PackageFile(NamedTuple):
    path: Path
    version: str


class Choice(NamedTuple):
    """Arguments for the package manager, and the versions that must result."""

    install: list[str]
    upgrade: list[str]
    versions: dict[str, str]


def find_file(directory: str, kind: str, name: str, version: str | None) -> PackageFile:
    """Returns the one file of a package. Raises ValueError."""
    if not Path(directory).is_dir():
        raise ValueError(f"burstbay_package_directory: the controller has no directory {directory}")
    parsed = {path: re.fullmatch(FILE_NAMES[kind], path.name) for path in Path(directory).iterdir()}
    files = [
        PackageFile(path, m["version"]) for path, m in parsed.items() if m and m["name"] == name
    ]
    files = [file for file in files if version in (None, file.version)]
    if not files:
        raise ValueError(f"{directory} has no package {name} {version or ''}".rstrip())
    if len(files) > 1:
        raise ValueError(f"{directory} has several versions of {name}; set burstbay_version")
    return files[0]


def check_directory(directory: str, names: Iterable[str], version: str | None) -> str | None:
    """Returns the problem if the directory has the packages in neither format."""
    problems = []
    for kind in FILE_NAMES:
        try:
            for name in names:
                if name.startswith("burstbay-"):
                    find_file(directory, kind, name, version)
        except ValueError as error:
            problems.append(str(error))
    return problems[0] if len(problems) == len(FILE_NAMES) else None


def expand(needs: Iterable[str], kind: str) -> list[str]:
    return [name for need in needs for name in SYSTEM_PACKAGES.get(need, {}).get(kind, [need])]


def choose(
    wanted: Mapping[str, Any], kind: str, installed: Mapping[str, str], *, upgrade: bool
) -> Choice:
    """`wanted` has `names`, `directory` and `version`.

    Installed packages change only in an upgrade. Raises ValueError.
    """
    directory, version = wanted["directory"], wanted["version"]
    names = expand(wanted["names"], kind)
    if upgrade:
        # Burstbay's packages depend on each other's exact version.
        names = [name for name in installed if name.startswith("burstbay-")]
    choice = Choice([], [], {})
    for name in names:
        if name in installed and not upgrade:
            continue
        argument, target = name, version if name.startswith("burstbay-") else None
        if directory and name.startswith("burstbay-"):
            file = find_file(directory, kind, name, version)
            argument, target = str(file.path), file.version
        elif target:
            argument = f"{name}={target}" if kind == "deb" else f"{name}-{target}"
        if target:
            choice.versions[name] = target
        if target is None or installed.get(name) != target:
            (choice.upgrade if upgrade else choice.install).append(argument)
    return choice
