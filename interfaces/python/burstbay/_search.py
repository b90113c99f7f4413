"""Finds the files below a directory, and those that match a pattern."""

from __future__ import annotations

import errno
import fnmatch
import glob
import posixpath
import re
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

from fsspec.utils import glob_translate

if TYPE_CHECKING:
    from ._file_system import FileSystem

Info = dict[str, Any]

_MISSING = frozenset({errno.ENOENT, errno.ENOTDIR, errno.ELOOP})
# As in a shell, a directory without permission has no matches.
_UNMATCHED = _MISSING | {errno.EACCES}


def _listing(fs: FileSystem, directory: str, omitted: frozenset[int]) -> list[Info]:
    try:
        return fs._entries(directory)
    except OSError as error:
        if error.errno not in omitted:
            raise
        return []


def descend(
    fs: FileSystem,
    top: Info,
    above: tuple[int, ...],
    depth: int | None,
    follows: bool = True,
    omitted: frozenset[int] = _MISSING,
) -> Iterator[Info]:
    """The entries below a directory. `above` has the inode numbers of the levels before it.

    A link to a directory on the way is not entered again.
    """
    stack = [(top, above)]
    while stack:
        directory, above = stack.pop()
        if directory["ino"] in above or len(above) == depth:
            continue
        for entry in _listing(fs, directory["name"], omitted):
            yield entry
            if entry["type"] == "directory" and (follows or not entry["islink"]):
                stack.append((entry, (*above, directory["ino"])))


def _lookup(fs: FileSystem, path: str) -> list[Info]:
    try:
        return [fs.info(path)]
    except OSError as error:
        if error.errno not in _UNMATCHED | {errno.ENAMETOOLONG}:
            raise
        return []


def _matches_in(fs: FileSystem, directory: str, part: str, is_last: bool) -> list[Info]:
    """Libraries join a directory's name and a pattern, so an existing name stands for itself."""
    if part != "*" and not (is_last and "*" in part):
        named = _lookup(fs, posixpath.join(directory, part))
        if named or not glob.has_magic(part):
            return named
    entries = _listing(fs, directory, _UNMATCHED)
    return [one for one in entries if fnmatch.fnmatchcase(posixpath.basename(one["name"]), part)]


def _matches_below(
    fs: FileSystem, top: Info, parts: list[str], maxdepth: int | None, follows: bool
) -> Iterator[Info]:
    pattern = re.compile(glob_translate(posixpath.join(glob.escape(top["name"]), *parts)))
    for entry in [top, *descend(fs, top, (), maxdepth, follows, _UNMATCHED)]:
        slash = "/" if parts[-1] == "**" and entry["type"] == "directory" else ""
        if pattern.match(entry["name"] + slash):
            yield entry


def match(fs: FileSystem, pattern: str, maxdepth: int | None, follows: bool) -> list[Info]:
    """The matches of an absolute pattern. `maxdepth` and `follows` apply from its `**` on."""
    parts = [part for part in pattern.split("/") if part]
    plain = next((at for at, part in enumerate(parts) if glob.has_magic(part)), len(parts))
    found = _lookup(fs, "/" + "/".join(parts[:plain]))
    for at in range(plain, len(parts)):
        directories = [entry for entry in found if entry["type"] == "directory"]
        found = []
        for top in directories:
            if parts[at] == "**":
                found += _matches_below(fs, top, parts[at:], maxdepth, follows)
            else:
                found += _matches_in(fs, top["name"], parts[at], at == len(parts) - 1)
        if parts[at] == "**":
            break
    return found
