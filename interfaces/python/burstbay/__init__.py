"""The Burstbay burst buffer as an fsspec file system, for URLs such as bb://dir/file."""

import fsspec

from . import _local_guard, _native
from ._file import File
from ._file_system import FileSystem
from ._handles import Handle, Operation, Residency, Summary
from ._transfer import Transfer

__all__ = ["File", "FileSystem", "Handle", "Operation", "Residency", "Summary", "Transfer"]
__version__: str = _native.VERSION

# fsspec finds an installed package by its entry point. This covers a copy in PYTHONPATH.
fsspec.register_implementation("bb", FileSystem, clobber=True)
_local_guard.install()
