"""The fsspec file system."""

from __future__ import annotations

import contextlib
import datetime
import errno
import os
import pathlib
import posixpath
import re
import shutil
import stat
from collections.abc import Callable, Iterable, Iterator
from glob import has_magic
from typing import Any, Literal, TypeAlias

from fsspec import AbstractFileSystem
from fsspec.callbacks import DEFAULT_CALLBACK
from fsspec.compression import compr
from fsspec.core import get_compression
from fsspec.implementations.local import LocalFileSystem

from . import _connections, _native, _search
from ._compressed import CompressedWriter
from ._file import PARTIAL_SUFFIX, File
from ._handles import Census, Handle, Operation, Residency
from ._literal import behind_link, copy_literally
from ._transfer import Transfer

Path: TypeAlias = str | os.PathLike[str]
Paths: TypeAlias = Path | Iterable[Path]
Winner: TypeAlias = Literal["buffer", "backing"] | None
Range: TypeAlias = tuple[str, int | None, int | None]

# Options that fsspec's users pass to any file system. This one has no cache of listings.
_GENERIC_OPTIONS = {
    "asynchronous",
    "loop",
    "use_listings_cache",
    "listings_expiry_time",
    "max_paths",
}
# The ranges of one round of concurrent requests. Their files are open together.
_BATCH_RANGES = 512
_MISSING = (FileNotFoundError, NotADirectoryError)
_OTHER_URL = re.compile(r"(?!bb:)[A-Za-z][\w+.-]*://")
_FORCE = {None: 0, "buffer": 1, "backing": 2}


def _error(number: int, path: str) -> OSError:
    return OSError(number, os.strerror(number), path)


def _raise_unless(*ignored: type[OSError]) -> Callable[[OSError], None]:
    def handle(error: OSError) -> None:
        if not isinstance(error, ignored):
            raise error

    return handle


def _check_depth(maxdepth: int | None) -> None:
    if maxdepth is not None and maxdepth < 1:
        raise ValueError("maxdepth must be at least 1")


def _by_name(entries: Iterable[_search.Info], detail: bool) -> Any:
    named = {entry["name"]: entry for entry in entries}
    return dict(sorted(named.items())) if detail else sorted(named)


class FileSystem(AbstractFileSystem):
    """The buffer. "/" is the root of the backing file system, and bb://a/b is /a/b.

    The keyword arguments are client settings, such as `servers` or `command_timeout`. They
    override the environment and the configuration file. With `auto_mkdir`, writing a file
    creates its missing directories. The object connects when it is first used.
    """

    protocol = "bb"
    root_marker = "/"
    blocksize = 8 << 20

    def __init__(self, *, auto_mkdir: bool = True, **options: Any) -> None:
        super().__init__()
        own = {name: value for name, value in options.items() if name not in _GENERIC_OPTIONS}
        self._settings = _connections.settings_of(own)
        self.auto_mkdir = auto_mkdir
        # fsspec also calls this method on the class, which has no connection to resolve "..".
        self._strip_protocol = self._resolved  # type: ignore[method-assign]

    @property
    def _connection(self) -> _native.Connection:
        return _connections.connection(self._settings)

    @classmethod
    def _strip_protocol(cls, path: Any) -> Any:
        if isinstance(path, list):
            return [cls._strip_protocol(one) for one in path]
        # A pathlib.Path reduces bb://a to bb:/a.
        text = os.fsdecode(path)
        if _OTHER_URL.match(text):
            raise ValueError(f"not a path in the buffer: {text!r}")
        rest = text[3:] if text.startswith("bb:/") else text
        return "/" + "/".join(name for name in rest.split("/") if name not in ("", "."))

    def _resolved(self, path: Any) -> Any:
        """The path without "..", which after a symbolic link means the parent of its target."""
        if isinstance(path, list):
            return [self._resolved(one) for one in path]
        stripped = type(self)._strip_protocol(path)
        if ".." not in stripped:
            return stripped
        at = "/"
        for name in stripped.split("/")[1:]:
            if name != "..":
                at = posixpath.join(at, name)
            elif at != "/":
                at = os.fsdecode(self._connection.parent_of(os.fsencode(at)))
        return at

    def unstrip_protocol(self, name: str) -> str:
        return f"bb://{self._strip_protocol(name)}"

    def _bytes(self, path: Path) -> bytes:
        return os.fsencode(self._strip_protocol(path))

    # Attributes and listings

    def _status(self, path: Path, follows: bool = True) -> _native._Status | None:
        """Unlike fsspec's own checks, it never takes a timeout for a missing file."""
        try:
            return self._connection.stat(self._bytes(path), follows)
        except _MISSING:
            return None

    def _describe(self, path: str, own: _native._Status) -> dict[str, Any]:
        is_link, shown, link = stat.S_ISLNK(own[0]), own, {}
        if is_link:
            link = {"destination": os.fsdecode(self._connection.readlink(os.fsencode(path)))}
            try:
                shown = self._status(path) or own
            except OSError as error:
                if error.errno in (errno.EXDEV, errno.EACCES):
                    # Libraries skip other types. They must meet the error instead.
                    text = link["destination"]
                    is_directory = os.path.isabs(text) and os.path.isdir(text)
                    link["type"] = "directory" if is_directory else "file"
                elif error.errno != errno.ELOOP:
                    raise
        mode, inode, links, uid, gid, size, _, mtime_ns, ctime_ns = shown
        kind = "directory" if stat.S_ISDIR(mode) else "file" if stat.S_ISREG(mode) else "other"
        return {
            "name": path,
            "size": size,
            "type": kind,
            "islink": is_link,
            "mode": mode,
            "ino": inode,
            "nlink": links,
            "uid": uid,
            "gid": gid,
            "mtime": mtime_ns / 1e9,
            "ctime": ctime_ns / 1e9,
            **link,
        }

    def info(self, path: Path, **kwargs: Any) -> dict[str, Any]:
        path = self._strip_protocol(path)
        return self._describe(path, self._connection.stat(os.fsencode(path), False))

    def exists(self, path: Path, **kwargs: Any) -> bool:
        return self._status(path) is not None

    def lexists(self, path: Path, **kwargs: Any) -> bool:
        return self._status(path, follows=False) is not None

    def isdir(self, path: Path) -> bool:
        return (found := self._status(path)) is not None and stat.S_ISDIR(found[0])

    def isfile(self, path: Path) -> bool:
        return (found := self._status(path)) is not None and stat.S_ISREG(found[0])

    def modified(self, path: Path) -> datetime.datetime:
        return datetime.datetime.fromtimestamp(self.info(path)["mtime"], datetime.UTC)

    def _listed(self, path: Path, detail: bool) -> Iterator[tuple[str, _native._Status | None]]:
        for name, status in self._connection.listdir(self._bytes(path), detail):
            if not name.endswith(PARTIAL_SUFFIX.encode()) or posixpath.basename(name)[:1] != b".":
                yield os.fsdecode(name), status

    def _entries(self, path: Path) -> list[_search.Info]:
        return [self._describe(name, status) for name, status in self._listed(path, True) if status]

    def ls(self, path: Path, detail: bool = True, **kwargs: Any) -> list[Any]:
        """Lists a directory, without files and checkpoints that are not committed."""
        try:
            if not detail:
                return [name for name, _ in self._listed(path, False)]
            entries = self._entries(path)
        except NotADirectoryError:
            own = self.info(path)
            return [own if detail else own["name"]]
        for entry in entries:
            if entry["islink"] and entry["type"] == "directory":
                # As with os.walk, a walk does not follow the link.
                entry["type"] = "other"
        return entries

    def walk(
        self,
        path: Path,
        maxdepth: int | None = None,
        topdown: bool = True,
        on_error: Any = None,
        **kwargs: Any,
    ) -> Iterator[Any]:
        """As in fsspec. By default only missing directories are omitted, and other errors raise."""
        # fsspec passes kwargs to the walks of subdirectories, but not on_error.
        on_error = kwargs.setdefault("on_nested_error", on_error or _raise_unless(*_MISSING))
        yield from super().walk(path, maxdepth, topdown, on_error, **kwargs)

    def find(
        self,
        path: Path,
        maxdepth: int | None = None,
        withdirs: bool = False,
        detail: bool = False,
        **kwargs: Any,
    ) -> Any:
        """With `withdirs`, as data sets and copies use it, this follows links to directories.

        Otherwise it lists such a link itself, so that removing the result stops at the link.
        """
        found = super().find(path, maxdepth, withdirs, True, **kwargs)
        entries = [{"name": name, **entry} for name, entry in found.items()]
        root = self._strip_protocol(path)
        links = [entry["name"] for entry in entries if withdirs and entry.get("type") == "other"]
        for link in map(self.info, links):
            if link["type"] == "directory":
                parents = pathlib.PurePosixPath(link["name"]).parents
                above = tuple(found[str(up)]["ino"] for up in parents if up.is_relative_to(root))
                entries += [link, *_search.descend(self, link, above, maxdepth)]
        return _by_name(entries, detail)

    def glob(self, path: Path, maxdepth: int | None = None, **kwargs: Any) -> Any:
        """Follows links. As in a shell, directories without permission have no matches."""
        _check_depth(maxdepth)
        follows = kwargs.get("follow_links", True)
        found = _search.match(self, self._strip_protocol(path), maxdepth, follows)
        if os.fspath(path).endswith("/"):
            found = [entry for entry in found if entry["type"] == "directory"]
        if not kwargs.get("withdirs", True):
            found = [entry for entry in found if entry["type"] != "directory"]
        return _by_name(found, kwargs.get("detail", False))

    # Names

    def mkdir(self, path: Path, create_parents: bool = True, **kwargs: Any) -> None:
        name, mode = self._bytes(path), kwargs.get("mode", 0o777)
        try:
            self._connection.mkdir(name, mode)
        except FileNotFoundError:
            if not create_parents or name == b"/":
                raise
            self.makedirs(self._parent(path), exist_ok=True)
            self._connection.mkdir(name, mode)

    def makedirs(self, path: Path, exist_ok: bool = False) -> None:
        if exist_ok and self.isdir(path):
            return
        try:
            self.mkdir(path)
        except FileExistsError:
            if not exist_ok or not self.isdir(path):
                raise

    def rmdir(self, path: Path) -> None:
        self._connection.rmdir(self._bytes(path))

    def rm_file(self, path: Path) -> None:
        self._connection.unlink(self._bytes(path))

    def _named(self, paths: Paths, marks: str = "*", follows: bool = False) -> list[str]:
        """Expands each path that has one of `marks` and is not the name of a file.

        Libraries pass missing names to rm, cat and mv. Brackets must not lead those to other files.
        """
        found: list[str] = []
        for path in [paths] if isinstance(paths, str | os.PathLike) else paths:
            if not os.fspath(path):
                # An unset variable must not stand for the root.
                raise _error(errno.ENOENT, "")
            matches = [self._strip_protocol(path)]
            if self._is_pattern(matches[0], marks):
                matches = self.glob(path, follow_links=follows)
            if not matches:
                raise _error(errno.ENOENT, self._strip_protocol(path))
            found += matches
        return found

    def _is_pattern(self, path: str, marks: str) -> bool:
        """False if the path exists up to its last mark."""
        last = max(map(path.rfind, marks))
        return last >= 0 and not self.lexists(path[:last] + path[last:].partition("/")[0])

    def rm(self, path: Paths, recursive: bool = False, maxdepth: int | None = None) -> None:
        """Removes files, and with `recursive` directories. It follows no symbolic link."""
        _check_depth(maxdepth)
        names = self._not_behind_links(set(self._named(path)))
        if "/" in names:
            raise OSError(errno.EBUSY, "refusing to remove the root of the file system", "/")
        for name in names:
            status = self._connection.stat(os.fsencode(name), False)
            if stat.S_ISDIR(status[0]) and not recursive:
                raise _error(errno.EISDIR, name)
            self._remove(os.fsencode(name), status, maxdepth)

    def _not_behind_links(self, names: set[str]) -> list[str]:
        """Sorts children before parents, without those below a link that is itself a name."""

        def above(name: str) -> Iterator[str]:
            return map(str, pathlib.PurePosixPath(name).parents)

        parents = names.intersection(parent for name in names for parent in above(name))
        links = {parent for parent in parents if self.info(parent)["islink"]}
        return sorted((name for name in names if links.isdisjoint(above(name))), reverse=True)

    def _remove(self, path: bytes, status: _native._Status | None, depth: int | None) -> None:
        if status is None or not stat.S_ISDIR(status[0]):
            return self._connection.unlink(path)
        for child in self._connection.listdir(path, True) if depth != 0 else []:
            with contextlib.suppress(FileNotFoundError):
                self._remove(*child, None if depth is None else depth - 1)
        return self._connection.rmdir(path)

    def mv(
        self,
        path1: Any,
        path2: Any,
        recursive: bool = False,
        maxdepth: int | None = None,
        **kwargs: Any,
    ) -> None:
        """Renames files and directories, as mv(1) does."""
        if maxdepth is not None:
            raise ValueError("a directory moves as a whole, so maxdepth does not apply")
        if isinstance(path2, list):
            pairs = list(zip(self._strip_protocol(list(path1)), path2, strict=True))
        else:
            sources = self._named(path1)
            # A list or a pattern always moves into a directory, even if it has one file.
            is_one_name = isinstance(path1, str | os.PathLike)
            are_several = not is_one_name or sources != [self._strip_protocol(path1)]
            into = are_several or os.fspath(path2).endswith("/") or self.isdir(path2)
            into = into and sources != [self._strip_protocol(path2)]
            pairs = [(it, f"{path2}/{posixpath.basename(it)}" if into else path2) for it in sources]
        targets = [self._strip_protocol(target) for _, target in pairs]
        if len(set(targets)) < len(targets):
            raise ValueError("several files would get the same name")
        for (source, _), target in zip(pairs, targets, strict=True):
            self._refuse_link_onto_its_file(source, target)
            self._move(source, target)

    def _refuse_link_onto_its_file(self, source: str, target: str) -> None:
        replaced = self._status(target, follows=False)
        if replaced is None or stat.S_ISLNK(replaced[0]):
            return
        moved = self.info(source)
        if moved["islink"] and moved["ino"] == replaced[1]:
            raise shutil.SameFileError(f"{source!r} is a link to {target!r}")

    def _move(self, source: str, target: str) -> None:
        names = os.fsencode(source), os.fsencode(target)
        try:
            self._connection.rename(*names)
        except FileNotFoundError:
            if not self.auto_mkdir or not self.lexists(source):
                raise
            self.makedirs(self._parent(target), exist_ok=True)
            self._move(source, target)
        except OSError as error:
            # A rename cannot cross the boundary of a tree.
            if error.errno != errno.EXDEV or not stat.S_ISREG(
                self._connection.stat(names[0], False)[0]
            ):
                error.filename2 = target
                raise
            self._copy_atomically(source, target)
            self.rm_file(source)

    def chmod(self, path: Path, mode: int) -> None:
        self._connection.chmod(self._bytes(path), mode)

    def touch(self, path: Path, truncate: bool = True, **kwargs: Any) -> None:
        if truncate or not self.exists(path):
            self.open(path, "wb" if truncate else "ab", **kwargs).close()
        else:
            self._connection.touch(self._bytes(path))

    # Contents

    def _open_native(self, path: str, flags: int) -> _native.File:
        try:
            return self._connection.open(os.fsencode(path), flags)
        except FileNotFoundError:
            if not self.auto_mkdir or not flags & os.O_CREAT:
                raise
        self.makedirs(self._parent(path), exist_ok=True)
        return self._connection.open(os.fsencode(path), flags)

    def open(
        self,
        path: Path,
        mode: str = "rb",
        block_size: int | None = None,
        cache_options: Any = None,
        compression: str | None = None,
        **kwargs: Any,
    ) -> Any:
        """As in fsspec. The close of a compressed file also raises the errors of its writes."""
        # An unknown name fails here, before the file is truncated.
        compression = get_compression(self._strip_protocol(path), compression)
        if compression is None or "b" not in mode or "r" in mode:
            return super().open(path, mode, block_size, cache_options, compression, **kwargs)
        file = super().open(path, mode, block_size, cache_options, **kwargs)
        return CompressedWriter(compr[compression](file, mode=mode[0]), file)

    def _open(self, path: str, mode: str = "rb", autocommit: bool = True, **kwargs: Any) -> File:
        # The other arguments choose among fsspec's caches. The client library has its own.
        return File(self, self._strip_protocol(path), mode, autocommit)

    def _read_ranges(self, ranges: list[Range]) -> Iterator[bytes | OSError]:
        for first in range(0, len(ranges), _BATCH_RANGES):
            batch, connection = ranges[first : first + _BATCH_RANGES], self._connection
            paths = list(dict.fromkeys(path for path, _, _ in batch))
            files = dict(
                zip(paths, connection.open_many(list(map(self._bytes, paths))), strict=True)
            )
            reads = []
            for path, start, end in batch:
                if isinstance(file := files[path], _native.File):
                    offset, stop, _ = slice(start, end).indices(file.size_at_open)
                    reads.append((file, offset, max(0, stop - offset)))
            results = iter(connection.read_many(reads))
            for path, _, _ in batch:
                yield file if isinstance(file := files[path], OSError) else next(results)

    def cat_file(
        self, path: str, start: int | None = None, end: int | None = None, **kwargs: Any
    ) -> bytes:
        [data] = self._read_ranges([(path, start, end)])
        if isinstance(data, OSError):
            raise data
        return data

    def cat_ranges(
        self,
        paths: list[str],
        starts: Any,
        ends: Any,
        max_gap: int | None = None,
        on_error: str = "return",
        **kwargs: Any,
    ) -> list[bytes | OSError]:
        """Reads the ranges concurrently. Each file is opened once for up to 512 of them."""
        if not isinstance(paths, list):
            raise TypeError("paths must be a list")
        starts, ends = (
            it if isinstance(it, Iterable) else [it] * len(paths) for it in (starts, ends)
        )
        results = []
        for data in self._read_ranges(list(zip(paths, starts, ends, strict=True))):
            if isinstance(data, OSError) and on_error != "return":
                raise data
            results.append(data)
        return results

    def cat(
        self,
        path: Any,
        recursive: bool = False,
        on_error: str = "raise",
        start: int | None = None,
        end: int | None = None,
        **kwargs: Any,
    ) -> Any:
        """Returns a file's contents, or a dictionary for several, which are read concurrently."""
        paths = self._named(path, follows=True)
        is_single = isinstance(path, str | os.PathLike) and paths == [self._strip_protocol(path)]
        if is_single and not (recursive and self.isdir(path)):
            return self.cat_file(path, start, end)
        if recursive:
            paths = [name for top in paths for name in self._files_at(top)]
        contents = {}
        for name, data in zip(
            paths, self._read_ranges([(it, start, end) for it in paths]), strict=True
        ):
            if isinstance(data, OSError) and on_error == "raise":
                raise data
            if not isinstance(data, OSError) or on_error == "return":
                contents[name] = data
        return contents

    def _files_at(self, path: str) -> list[str]:
        if not self.isdir(path):
            return [path]
        found = self.find(path, withdirs=True, detail=True)
        return [name for name, entry in found.items() if entry["type"] != "directory"]

    def pipe_file(self, path: Path, value: Any, mode: str = "overwrite", **kwargs: Any) -> None:
        # This check precedes the open, which truncates the file.
        if not memoryview(value).c_contiguous:
            raise BufferError("the buffer is not C-contiguous")
        with self.open(path, "xb" if mode == "create" else "wb", **kwargs) as file:
            file.write(value)

    def _copy_atomically(self, source: str, target: str) -> None:
        with File(self, source, "rb") as reader:
            writer = File(self, target, "wb", autocommit=False)
            try:
                with writer:
                    shutil.copyfileobj(reader, writer, self.blocksize)
                writer.commit()
            except Exception:
                writer.discard()
                raise

    def cp_file(self, path1: Path, path2: Path, **kwargs: Any) -> None:
        source, target = self._strip_protocol(path1), self._strip_protocol(path2)
        found, existing = self._connection.stat(os.fsencode(source), True), self._status(target)
        if stat.S_ISDIR(found[0]):
            return self.makedirs(target, exist_ok=True)
        # Files in different trees can share an inode number, but not their ctime too.
        if existing and (found[1], found[8]) == (existing[1], existing[8]):
            raise shutil.SameFileError(f"{source!r} and {target!r} are the same file")
        with self.open(source) as reader, self.open(target, "wb") as writer:
            return shutil.copyfileobj(reader, writer, self.blocksize)

    def copy(
        self, path1: Any, path2: Any, recursive: bool = False, *args: Any, **kwargs: Any
    ) -> None:
        copy_literally(super().copy, (self, path1), (self, path2), recursive, args, kwargs)

    def get(
        self, rpath: Any, lpath: Any, recursive: bool = False, *args: Any, **kwargs: Any
    ) -> None:
        copy_literally(
            super().get, (self, rpath), (LocalFileSystem(), lpath), recursive, args, kwargs
        )

    def put(
        self, lpath: Any, rpath: Any, recursive: bool = False, *args: Any, **kwargs: Any
    ) -> None:
        if recursive and kwargs.get("maxdepth") is None:
            tops = lpath if isinstance(lpath, list) else [lpath]
            kwargs["walked_tops"] = set(map(LocalFileSystem._strip_protocol, tops))
        copy_literally(
            super().put, (LocalFileSystem(), lpath), (self, rpath), recursive, args, kwargs
        )

    def _refuse_same_file(self, local: Any, path: Path) -> None:
        """A copy between a file and its backing file would truncate its source."""
        if not isinstance(local, str | os.PathLike):
            return
        try:
            before = os.stat(local)
            aliases = self._connection.aliases(self._bytes(path))
            after = os.stat(local)
        except _MISSING:
            return
        is_alias = any(
            inode == before.st_ino and before.st_ctime_ns <= ctime_ns <= after.st_ctime_ns
            for inode, ctime_ns in aliases
        )
        if is_alias and stat.S_ISREG(before.st_mode):
            names = f"{os.fspath(local)!r} and {self.unstrip_protocol(os.fspath(path))!r}"
            raise shutil.SameFileError(f"{names} are the same file; use prestage() or sync()")

    def get_file(self, rpath: Path, lpath: Any = None, *args: Any, **kwargs: Any) -> None:
        self._refuse_same_file(lpath, rpath)
        super().get_file(rpath, lpath, *args, **kwargs)

    def put_file(
        self,
        lpath: Path,
        rpath: Path,
        callback: Any = DEFAULT_CALLBACK,
        mode: str = "overwrite",
        walked_tops: set[str] | None = None,
        **kwargs: Any,
    ) -> None:
        if os.path.isdir(lpath):
            self.makedirs(rpath, exist_ok=True)
            # In a recursive put, fsspec enters a link only if the caller has named it.
            is_skipped = walked_tops is not None and lpath not in walked_tops
            for below in behind_link(os.fspath(lpath)) if is_skipped else []:
                self.put_file(f"{lpath}/{below}", f"{rpath}/{below}", mode=mode)
            return
        self._refuse_same_file(lpath, rpath)
        with open(lpath, "rb", buffering=0) as reader:
            callback.set_size(os.fstat(reader.fileno()).st_size)
            with self.open(rpath, "xb" if mode == "create" else "wb", **kwargs) as writer:
                while data := reader.read(self.blocksize):
                    callback.relative_update(writer.write(data))

    # Residency

    def _start(self, paths: Paths, action: str, force: Winner = None) -> _native.Operation:
        if force not in _FORCE:
            raise ValueError(f"force must be 'buffer' or 'backing', not {force!r}")
        names: list[bytes] = []
        for path in [paths] if isinstance(paths, str | os.PathLike) else paths:
            names += self._resolve(os.fsdecode(path), action, _FORCE[force])
        return self._connection.start(names, action, _FORCE[force])

    def _resolve(self, text: str, action: str, force: int) -> list[bytes]:
        """Reads a path as bbctl does, but keeps fsspec's patterns and its relative paths."""
        if text.lower().startswith("ime:") or (text.startswith("/") and not has_magic(text)):
            plain = text
            if text.startswith("/"):
                # A path under a mount point need not exist in the buffer.
                with contextlib.suppress(FileNotFoundError):
                    plain = self._resolved(text)
            return self._connection.resolve(os.fsencode(plain), action, force)
        is_destructive = force != 0 or action.startswith("purge")
        try:
            named = self._named(text, "*?[", follows=not is_destructive)
        except FileNotFoundError:
            named = []
        found = [os.fsencode(path) for path in named[:1] if self.lexists(path)]
        found += map(os.fsencode, named[1:])
        # A sync takes both readings. A repeated purge must not reach a second file.
        if not is_destructive and (not found or action == "sync") and not text.startswith("bb:"):
            try:
                local = self._connection.resolve(os.fsencode(text), action, force)
            except OSError as error:
                if error.errno not in (errno.EINVAL, errno.ENOENT, errno.EXDEV):
                    raise
                local = []
            found += [path for path in set(local) - set(found) if self.lexists(os.fsdecode(path))]
        return found or list(map(os.fsencode, self._named(text, "*?[")))

    def sync(self, path: Paths, *, force: Winner = None) -> Operation:
        """Writes the dirty data of files, or of trees, to the backing file system.

        If a file has also changed there, `force` names the version to keep.
        """
        return Operation(self._start(path, "sync", force))

    def prestage(self, path: Paths, *, keep: bool = True, force: Winner = None) -> Operation:
        """Loads files into the buffer. Only with `keep=False` is buffered data read again."""
        return Operation(self._start(path, "prestage-keep" if keep else "prestage", force))

    def purge(self, path: Paths, *, dirty: bool = False) -> Operation:
        """Evicts clean data. With `dirty`, it also discards changes that were not synced."""
        if not isinstance(dirty, bool):
            raise TypeError(f"dirty must be True or False, not {dirty!r}")
        return Operation(self._start(path, "purge-dirty" if dirty else "purge"))

    def pin(self, path: Paths) -> Operation:
        """Exempts files from automatic sync and purge."""
        return Operation(self._start(path, "pin"))

    def unpin(self, path: Paths) -> Operation:
        """Allows automatic sync and purge again."""
        return Operation(self._start(path, "unpin"))

    def residency(self, path: Paths) -> Handle[Residency]:
        """Counts the bytes of files, or of trees, in each state."""
        return Census(self._start(path, "count"))

    def transfer(self, source: Path, target: Path, *more: Path, **options: Any) -> Transfer:
        """Queues a copy between tiers, with the names and options of `bbctl transfer`."""

        def name(path: Path) -> str:
            text = path if isinstance(path, str) else os.path.abspath(path)
            return "bb:/" + text[5:].lstrip("/") if text.startswith("bb://") else text

        return Transfer(self._settings, list(map(name, (source, target, *more))), options)
