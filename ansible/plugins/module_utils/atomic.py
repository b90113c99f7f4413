"""Reads and replaces files, so that an interrupted run leaves no partial file."""

import contextlib
import os
import tempfile
from typing import Iterator, Optional, Sequence

from .host import Host


def read(path: str) -> Optional[str]:
    """Returns a file's text, or None if it does not exist."""
    try:
        with open(path, encoding="utf-8", errors="surrogateescape", newline="") as file:
            return file.read()
    except FileNotFoundError:
        return None


def make_directory(path: str) -> None:
    """Creates a directory and its parents, which all users may read whatever the umask is."""
    umask = os.umask(0o022)
    try:
        os.makedirs(path, exist_ok=True)
    finally:
        os.umask(umask)


@contextlib.contextmanager
def temporary_beside(path: str, content: bytes) -> Iterator[str]:
    """Yields the name of a durable file with mode 0600 in the directory of `path`."""
    descriptor, name = tempfile.mkstemp(dir=os.path.dirname(path), prefix=".burstbay-")
    try:
        with os.fdopen(descriptor, "wb") as file:
            file.write(content)
            file.flush()
            os.fsync(descriptor)
        yield name
    finally:
        with contextlib.suppress(FileNotFoundError):
            os.unlink(name)


def replace(host: Host, path: str, text: str, validate: Sequence[str] = ()) -> None:
    """Writes a file if the command `validate` accepts it. An existing file keeps owner and mode."""
    path = os.path.realpath(path)
    make_directory(os.path.dirname(path))
    is_new = not os.path.exists(path)
    with temporary_beside(path, text.encode(errors="surrogateescape")) as name:
        if validate:
            host.run(*validate, name)
        host.module.atomic_move(name, path)
    if is_new:
        os.chmod(path, 0o644)
