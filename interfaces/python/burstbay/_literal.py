"""Corrects fsspec's copies, which take names with brackets for patterns, and skip local links."""

import os
import pathlib
import posixpath
from collections.abc import Callable, Iterator
from glob import has_magic
from typing import Any

from fsspec import AbstractFileSystem

Side = tuple[AbstractFileSystem, Any]


def copy_literally(
    copy: Callable[..., None],
    source: Side,
    target: Side,
    recursive: bool,
    args: tuple[Any, ...],
    kwargs: dict[str, Any],
) -> None:
    """Calls `copy`. A source that names a file goes in a list of pairs, which is not expanded."""
    (origin, sources), (destination, to) = source, target

    def is_literal(path: Any) -> bool:
        return has_magic(os.fspath(path)) and bool(origin.lexists(path))

    is_list = isinstance(sources, list)
    names = sources if is_list else [sources]
    if not isinstance(to, str | os.PathLike) or not any(map(is_literal, names)):
        copy(sources, to, recursive, *args, **kwargs)
        return
    to = os.fspath(to)
    for name in names:
        if not is_literal(name):
            copy([name], to, recursive, *args, **kwargs)
            continue
        root, top = origin._strip_protocol(name), destination._strip_protocol(to)
        # With a final slash, a directory stands for its contents.
        is_into = is_list or to.endswith("/") or destination.isdir(to)
        if is_into and not os.fspath(name).endswith("/"):
            top = posixpath.join(top, posixpath.basename(root))
        paths = [root]
        if origin.isdir(root):
            paths = origin.find(root, kwargs.get("maxdepth"), withdirs=True) if recursive else []
        copy(paths, [top + path[len(root) :] for path in paths], recursive, *args, **kwargs)


def behind_link(link: str) -> Iterator[str]:
    """If a local path is a link to a directory: the relative paths below it, parents first."""
    stack = [pathlib.Path(link)] if os.path.islink(link) else []
    while stack:
        directory = stack.pop()
        if any(map(directory.samefile, directory.parents)):
            continue
        for path in directory.iterdir():
            yield str(path.relative_to(link))
            if path.is_dir():
                stack.append(path)
