"""An open file."""

from __future__ import annotations

import contextlib
import errno
import io
import operator
import os
import sys
import uuid
from typing import TYPE_CHECKING, Any

from . import _native

if TYPE_CHECKING:
    from typing_extensions import Buffer

    from ._file_system import FileSystem

# Listings omit the names that start with a dot and end with this.
PARTIAL_SUFFIX = ".bb-partial"

_FLAGS = {
    "r": 0,
    "w": os.O_CREAT | os.O_TRUNC,
    "x": os.O_CREAT | os.O_EXCL,
    "a": os.O_CREAT | os.O_APPEND,
}
_LINE_BUFFER_BYTES = 64 << 10
# A larger read first looks up the file's size, so that it allocates no more than it returns.
_SMALL_READ_BYTES = 64 << 10
_OFFSET_MAX = (1 << 63) - 1
# The files that torch.distributed.checkpoint writes.
_CHECKPOINT_SUFFIXES = (".distcp", "/.metadata.tmp")


class File(io.BufferedIOBase):
    """A binary file in the buffer. The client library reads ahead and writes back.

    Written data is durable, and visible to other clients, when close() or fsync() returns.
    """

    def __init__(self, fs: FileSystem, path: str, mode: str, autocommit: bool = True) -> None:
        self._open: _native.File | None = None
        self._temporary: str | None = None
        kind = mode.replace("b", "", 1).replace("+", "", 1)
        if kind not in _FLAGS:
            raise ValueError(f"invalid mode: {mode!r}")
        self.fs, self.path, self.mode = fs, path, mode
        self._reads, self._writes = kind == "r" or "+" in mode, kind != "r" or "+" in mode
        self._kind, self._position, self._was_interrupted = kind, 0, False
        self._lines, self._lines_at = b"", 0
        access = os.O_RDWR if "+" in mode else os.O_WRONLY if self._writes else os.O_RDONLY
        flags = access | _FLAGS[kind]
        if self._writes and not autocommit:
            if kind not in "wx":
                raise ValueError(f"autocommit=False needs the mode 'w' or 'x', not {mode!r}")
            if kind == "x" and fs.lexists(path):
                raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), path)
            path = self._temporary = (
                f"{path.rpartition('/')[0]}/.{uuid.uuid4().hex}{PARTIAL_SUFFIX}"
            )
        self._open = fs._open_native(path, flags)
        if self._temporary is not None and (old := fs._status(self.path)):
            fs.chmod(self._temporary, old[0] & 0o777)
        if kind == "a":
            self._position = self._open.size_at_open

    def _native(self, is_permitted: bool = True) -> _native.File:
        if self._open is None:
            raise ValueError("I/O operation on closed file")
        if not is_permitted:
            raise io.UnsupportedOperation(f"the file is open in the mode {self.mode!r}")
        if self._open.is_inherited:
            self._open = self.fs._connection.reopen(self._open)
        return self._open

    @property
    def name(self) -> str:
        return self.path

    @property
    def closed(self) -> bool:
        return self._open is None

    @property
    def size(self) -> int:
        """The size as this client knows it."""
        return self._native().size(False)

    def readable(self) -> bool:
        return self._reads

    def writable(self) -> bool:
        return self._writes

    def seekable(self) -> bool:
        return True

    def fileno(self) -> int:
        """Always raises an error, because the file has no descriptor."""
        if self._writes and self.path.endswith(_CHECKPOINT_SUFFIXES):
            # PyTorch 2.6 tolerates only this type, and no class can inherit from both.
            raise AttributeError("fileno")
        raise io.UnsupportedOperation("fileno")

    def tell(self) -> int:
        self._native()
        return self._position

    def seek(self, offset: int, whence: int = os.SEEK_SET, /) -> int:
        file, offset = self._native(), operator.index(offset)
        if whence == os.SEEK_CUR:
            offset += self._position
        elif whence == os.SEEK_END:
            offset += file.size(True)
        elif whence != os.SEEK_SET:
            raise ValueError(f"invalid whence: {whence}")
        if not 0 <= offset <= _OFFSET_MAX:
            raise OSError(errno.EINVAL, os.strerror(errno.EINVAL), self.path)
        self._position = offset
        return offset

    def read(self, size: int | None = -1, /) -> bytes:
        file = self._native(self._reads)
        size = _OFFSET_MAX if size is None or size < 0 else size
        if size > _SMALL_READ_BYTES:
            end = file.size(False)
            if end <= self._position:
                end = file.size(True)
            size = max(0, min(size, end - self._position))
        data = file.read(self._position, size)
        self._position += len(data)
        return data

    def read1(self, size: int = -1, /) -> bytes:
        return self.read(_LINE_BUFFER_BYTES if size < 0 else size)

    def readinto(self, buffer: Buffer, /) -> int:
        """Fills a contiguous buffer, such as a NumPy array, unless the file ends first."""
        count = self._native(self._reads).read_into(buffer, self._position)
        self._position += count
        return count

    readinto1 = readinto

    def readline(self, size: int | None = -1, /) -> bytes:
        file, parts = self._native(self._reads), []
        left = _OFFSET_MAX if size is None or size < 0 else size
        while left > 0:
            start = self._position - self._lines_at
            if not 0 <= start < len(self._lines):
                self._lines = file.read(self._position, _LINE_BUFFER_BYTES)
                self._lines_at, start = self._position, 0
            end = self._lines.find(b"\n", start) + 1 or len(self._lines)
            part = self._lines[start : min(end, start + left)]
            parts.append(part)
            self._position += len(part)
            left = 0 if part[-1:] in (b"", b"\n") else left - len(part)
        return b"".join(parts)

    def write(self, buffer: Buffer, /) -> int:
        """Writes all of a C-contiguous buffer."""
        file, self._lines = self._native(self._writes), b""
        try:
            count = file.write(buffer, self._position)
        except KeyboardInterrupt:
            self._was_interrupted = True
            raise
        self._position = file.size(False) if count and self._kind == "a" else self._position + count
        return count

    def truncate(self, size: int | None = None, /) -> int:
        size, self._lines = self._position if size is None else size, b""
        if size < 0:
            raise OSError(errno.EINVAL, os.strerror(errno.EINVAL), self.path)
        self._native(self._writes).truncate(size)
        return size

    def flush(self) -> None:
        """Does nothing, because this object buffers no writes. See fsync()."""
        if self.closed:
            raise ValueError("I/O operation on closed file")

    def fsync(self) -> None:
        """Returns when the written data is durable in the buffer."""
        try:
            self._native().fsync()
        except KeyboardInterrupt:
            self._was_interrupted = True
            raise

    def close(self) -> None:
        """Closes the file. Raises the error of any write that has failed in the background."""
        file, self._open = self._open, None
        if file is not None:
            # The end of a `with` block must not repeat the wait that Ctrl-C has just ended.
            gives_up = self._was_interrupted and isinstance(sys.exception(), KeyboardInterrupt)
            self._is_complete = False
            file.close(self._writes and not gives_up)
            self._is_complete = not gives_up

    def abandon(self) -> None:
        """Closes a file whose contents are incomplete, so that it cannot be committed."""
        with contextlib.suppress(OSError):
            self.close()
        self._is_complete = False

    def commit(self) -> None:
        """Gives a closed file that was opened with autocommit=False its name."""
        if self._temporary is None:
            return
        if not self.closed:
            # A wrapper for text or compression may still hold data.
            raise ValueError(f"close {self.path!r} before it is committed")
        if not self._is_complete:
            raise OSError(errno.EIO, "cannot commit a file whose close has failed", self.path)
        connection = self.fs._connection
        temporary, path = os.fsencode(self._temporary), os.fsencode(self.path)
        if self._kind == "x":
            connection.link(temporary, path)
            connection.unlink(temporary)
        else:
            connection.rename(temporary, path)
        self._temporary = None
        connection.fsync_directory(path.rpartition(b"/")[0] or b"/")

    def discard(self) -> None:
        """Removes a file that was opened with autocommit=False."""
        if self._temporary is not None:
            with contextlib.suppress(OSError):
                self.close()
            self.fs.rm_file(self._temporary)
            self._temporary = None

    def __del__(self) -> None:
        # Unlike that of IOBase, this finalizer lets Python print the error.
        self.close()

    def __reduce__(self) -> tuple[Any, ...]:
        if self._writes or self.closed:
            raise TypeError("only a file that is open for reading can be pickled")
        return File, (self.fs, self.path, self.mode), {"_position": self._position}

    def __repr__(self) -> str:
        return f"<burstbay.File {self.path!r}, mode {self.mode!r}>"
