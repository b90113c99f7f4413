"""A compressed file that is open for writing."""

from __future__ import annotations

import io
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from typing_extensions import Buffer

    from ._file import File


class CompressedWriter(io.BufferedIOBase):
    """Closes the file after its compressor, which would leave that to the garbage collector."""

    def __init__(self, compressor: Any, file: File) -> None:
        self._compressor = compressor
        self._file = file

    @property
    def closed(self) -> bool:
        return self._file.closed

    def writable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return bool(self._compressor.seekable())

    def write(self, buffer: Buffer, /) -> int:
        self._compressor.write(buffer)
        return memoryview(buffer).nbytes

    def tell(self) -> int:
        return int(self._compressor.tell())

    def seek(self, offset: int, whence: int = io.SEEK_SET, /) -> int:
        return int(self._compressor.seek(offset, whence))

    def flush(self) -> None:
        self._compressor.flush()

    def close(self) -> None:
        if self.closed:
            return
        try:
            self._compressor.close()
        except BaseException:
            self._file.abandon()
            raise
        self._file.close()

    def commit(self) -> None:
        self._file.commit()

    def discard(self) -> None:
        self._file.discard()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._compressor, name)

    def __del__(self) -> None:
        # Unlike that of IOBase, this finalizer lets Python print the error.
        self.close()
