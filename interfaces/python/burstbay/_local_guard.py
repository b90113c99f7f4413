"""Stops libraries that take a bb:// URL for a local path.

Such a library creates the directory `bb:` in the working directory, and reports success. Its
output is then neither in the buffer nor, on a node's own disk, kept after the job.

The guard wraps os.mkdir, which os.makedirs and pathlib call. An audit hook would also see the
opens, but it runs for each id() too, and makes copy.deepcopy take twice as long. An open can only
succeed if the directory exists, so the hook is added only if an earlier run has left one.
"""

import functools
import os
import sys
from typing import Any

_DIRECTORY = "bb:"
_WRITE_FLAGS = os.O_WRONLY | os.O_RDWR | os.O_CREAT


def _text(path: object) -> str:
    """Returns "" for a descriptor, and for a type that the call itself will refuse."""
    return os.fsdecode(path) if isinstance(path, str | bytes | os.PathLike) else ""


def _refusal(path: str) -> ValueError:
    # With exist_ok, os.makedirs and Path.mkdir ignore any OSError if the directory exists.
    return ValueError(
        f"cannot write to {path!r}: the caller takes a bb:// URL for a local path; "
        "use a path on the Burstbay mount, or write to a local directory and copy that with "
        "burstbay.FileSystem().put(). For a local directory named 'bb:', give its absolute path"
    )


class _GuardedMkdir:
    """Unlike a function, and like the original, it does not bind as a method in a class."""

    def __init__(self) -> None:
        self._original = os.mkdir
        functools.update_wrapper(self, os.mkdir)
        # pickle must find this object as os.mkdir, and the original's module is posix.
        self.__module__ = "os"

    def __call__(self, path: Any, mode: int = 0o777, *, dir_fd: int | None = None) -> None:
        text = _text(path)
        if dir_fd is None and text.partition("/")[0] == _DIRECTORY:
            raise _refusal(text)
        self._original(path, mode, dir_fd=dir_fd)

    def __reduce__(self) -> str:
        return "mkdir"


def _audit(event: str, arguments: tuple[Any, ...]) -> None:
    if event == "open" and arguments[2] & _WRITE_FLAGS:
        target = _text(arguments[0])
    elif event in {"os.rename", "os.link", "os.symlink"}:
        target = _text(arguments[1])
    else:
        return
    if target.startswith(f"{_DIRECTORY}/"):
        raise _refusal(target)


def install() -> None:
    """Guards this process until it exits."""
    os.mkdir = _GuardedMkdir()
    os.supports_dir_fd.add(os.mkdir)
    if os.path.isdir(_DIRECTORY):
        sys.addaudithook(_audit)
