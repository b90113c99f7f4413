"""Storage for torch.distributed.checkpoint. Only this module imports PyTorch.

The ranks write into a hidden directory beside the checkpoint, under names that no other save
uses. The coordinator renames that directory. If the checkpoint exists, it moves the files into it
instead, and replaces `.metadata` last, so that a reader finds either the old or the new one whole.
"""

from __future__ import annotations

import contextlib
import dataclasses
import errno
import os
import posixpath
import uuid
from typing import Any

import torch

from ._file import PARTIAL_SUFFIX
from ._file_system import FileSystem, Path
from ._handles import Operation

if torch.__version__ < "2.6.0.dev0":
    # Those versions bypass the writer's file system, and would write to a local path.
    raise ImportError(
        f"burstbay.checkpoint needs PyTorch 2.6 or later, but this is {torch.__version__}; "
        "upgrade it, or save checkpoints through the mount"
    )

from torch.distributed.checkpoint._fsspec_filesystem import FsspecReader, FsspecWriter

__all__ = ["Reader", "Writer"]

_METADATA = ".metadata"
_DATA_SUFFIX = ".distcp"


class Writer(FsspecWriter):
    """Saves a checkpoint, which becomes visible only when it is complete and durable.

    With `sync`, the checkpoint is then synced to the backing file system in the background. On
    the coordinator, `syncing` is the handle of that sync. `storage_options` are those of
    FileSystem, and the other options are those of PyTorch's FileSystemWriter.
    """

    def __init__(
        self,
        path: Path,
        *,
        sync: bool = False,
        overwrite: bool = True,
        storage_options: dict[str, Any] | None = None,
        thread_count: int = 1,
        single_file_per_rank: bool = True,
        per_thread_copy_ahead: int = 10_000_000,
    ) -> None:
        self._buffer = FileSystem(**storage_options or {})
        # Closing a file makes it durable. PyTorch's sync_files would flush the local disks.
        super().__init__(
            "bb:///",
            sync_files=False,
            thread_count=thread_count,
            single_file_per_rank=single_file_per_rank,
            per_thread_copy_ahead=per_thread_copy_ahead,
        )
        self.fs.fs = self._buffer
        self._syncs, self._overwrites = sync, overwrite
        self.syncing: Operation | None = None
        self._aim_at(path)

    def _aim_at(self, path: Path) -> None:
        self._target: str = self._buffer._strip_protocol(path)
        parent, name = posixpath.split(self._target)
        if not name:
            raise ValueError("a checkpoint needs a directory of its own")
        self.path = posixpath.join(parent, f".{name}{PARTIAL_SUFFIX}")

    @property
    def checkpoint_id(self) -> str:
        return self._buffer.unstrip_protocol(self._target)

    def reset(self, checkpoint_id: Path | None = None) -> None:
        super().reset(None)
        if checkpoint_id:
            self._aim_at(checkpoint_id)

    def set_up_storage_writer(self, is_coordinator: bool, *args: Any, **kwargs: Any) -> None:
        if not kwargs.get("use_collectives", True):
            raise ValueError("without collectives, no rank knows when the checkpoint is complete")
        super().set_up_storage_writer(is_coordinator, *args, **kwargs)

    def prepare_local_plan(self, plan: Any) -> Any:
        return plan

    def prepare_global_plan(self, plans: list[Any]) -> Any:
        fs = self._buffer
        if fs.exists(self._target) and not fs.isdir(self._target):
            raise NotADirectoryError(errno.ENOTDIR, os.strerror(errno.ENOTDIR), self._target)
        if not self._overwrites and fs.exists(f"{self._target}/{_METADATA}"):
            raise FileExistsError(errno.EEXIST, "the checkpoint exists", self._target)
        # An earlier save may have failed.
        with contextlib.suppress(FileNotFoundError):
            fs.rm(self._claim(), recursive=True)
        fs.makedirs(self.path, exist_ok=True)
        return super().prepare_global_plan(plans)

    def write_data(self, plan: Any, planner: Any) -> Any:
        prefix = f"{plan.storage_data.prefix}{uuid.uuid4().hex[:12]}_"
        named = dataclasses.replace(plan.storage_data, prefix=prefix)
        return super().write_data(dataclasses.replace(plan, storage_data=named), planner)

    def _claim(self) -> str:
        """Gives the hidden directory a name that no concurrent save knows."""
        name = f".{uuid.uuid4().hex}{PARTIAL_SUFFIX}"
        claimed = posixpath.join(posixpath.dirname(self._target), name)
        self._rename(self.path, claimed)
        return claimed

    def finish(self, metadata: Any, results: list[list[Any]]) -> None:
        fs, shared = self._buffer, self.path
        written = {result.storage_data.relative_path for rank in results for result in rank}
        self.path = self._claim()
        try:
            super().finish(metadata, results)
            self._commit(written)
        finally:
            claimed, self.path = self.path, shared
            with contextlib.suppress(FileNotFoundError):
                fs.rm(claimed, recursive=True)
        if self._syncs:
            self.syncing = fs.sync(self._target)

    def _commit(self, written: set[str]) -> None:
        # A rank without items leaves an empty file.
        for name in self._others(self.path, written) - {_METADATA}:
            self._buffer.rm_file(f"{self.path}/{name}")
        self._make_durable(self.path)
        try:
            self._rename(self.path, self._target)
        except OSError as error:
            # ENOTDIR means that the target is a link to a directory.
            if error.errno not in (errno.ENOTEMPTY, errno.EEXIST, errno.ENOTDIR):
                raise
            self._replace(written)
        self._make_durable(posixpath.dirname(self._target))

    def _replace(self, written: set[str]) -> None:
        old = {name for name in self._names(self._target) if name.endswith(_DATA_SUFFIX)}
        if self._is_saved():
            # The renames and removals below act on the backing file system at once.
            self._buffer.sync(f"bb://{self.path}").wait()
        for names in (written, [_METADATA]):
            for name in names:
                self._rename(f"{self.path}/{name}", f"{self._target}/{name}")
            self._make_durable(self._target)
        for name in old & self._others(self._target, written):
            with contextlib.suppress(FileNotFoundError):
                self._buffer.rm_file(f"{self._target}/{name}")

    def _is_saved(self) -> bool:
        """Whether the backing file system has the checkpoint that is about to be replaced."""
        try:
            state = self._buffer.residency(f"bb://{self._target}/{_METADATA}").wait()
        except FileNotFoundError:
            return False
        return state.dirty + state.pending + state.unpublished_names == 0

    def _others(self, directory: str, written: set[str]) -> set[str]:
        """The other names in a directory, which must have all of `written`."""
        names = self._names(directory)
        if not written <= names:
            text = "another save to the same path has removed files of this one"
            raise OSError(errno.EBUSY, text, self._target)
        return names - written

    def _names(self, directory: str) -> set[str]:
        return {posixpath.basename(path) for path in self._buffer.ls(directory, detail=False)}

    def _rename(self, source: str, target: str) -> None:
        self._buffer._connection.rename(os.fsencode(source), os.fsencode(target))

    def _make_durable(self, directory: str) -> None:
        self._buffer._connection.fsync_directory(os.fsencode(directory))

    def __getstate__(self) -> dict[str, Any]:
        # An asynchronous save can send the writer to another process.
        return {**self.__dict__, "syncing": None}


class Reader(FsspecReader):
    """Loads a checkpoint. `storage_options` are those of FileSystem."""

    def __init__(self, path: Path, *, storage_options: dict[str, Any] | None = None) -> None:
        super().__init__("bb:///")
        self._buffer = self.fs.fs = FileSystem(**storage_options or {})
        # That of PyTorch 2.6 removes the file after any exception, even if it was only reading.
        self.fs.create_stream = self._buffer.open
        self.reset(path)

    def reset(self, checkpoint_id: Path | None = None) -> None:
        super().reset(None)
        if checkpoint_id:
            self.path = self._buffer.unstrip_protocol(os.fspath(checkpoint_id))
