import array
import errno
import io
import os
import pathlib
import random
import shutil
import subprocess

import pytest

import burstbay


@pytest.mark.parametrize("mode", ["w+b", "r+b", "a+b"])
def test_file_behaves_like_a_local_one(fs, here, tmp_path, mode):
    chance = random.Random(mode)
    fs.pipe(f"{here}/f", b"first\n")
    (tmp_path / "f").write_bytes(b"first\n")
    with fs.open(f"{here}/f", mode) as ours, open(tmp_path / "f", mode, buffering=0) as local:
        for _ in range(300):
            size = chance.choice([0, 1, 300, 70_000])
            call, *arguments = chance.choice(
                [
                    ("write", chance.randbytes(size or 1)),
                    ("read", size),
                    ("read",),
                    ("readline",),
                    ("readline", size),
                    ("seek", chance.randrange(200_000)),
                    ("seek", 0, os.SEEK_END),
                    ("truncate", chance.randrange(200_000)),
                    ("tell",),
                ]
            )
            assert getattr(ours, call)(*arguments) == getattr(local, call)(*arguments), call
    assert fs.cat(f"{here}/f") == (tmp_path / "f").read_bytes()


def test_reads_and_writes_take_any_contiguous_buffer(fs, here):
    numbers = array.array("d", range(1_000_000))
    with fs.open(f"{here}/f", "wb") as file:
        assert file.write(numbers) == 8_000_000
        with pytest.raises(BufferError):
            file.write(memoryview(b"abcd")[::2])
        with pytest.raises(io.UnsupportedOperation):
            file.read()
    copy = array.array("d", [0.0]) * 1_000_001
    with fs.open(f"{here}/f") as file:
        with pytest.raises(BufferError):
            file.readinto(b"read-only")
        assert file.readinto(copy) == 8_000_000
        assert file.read(1 << 50) == b""
    assert copy[:-1] == numbers
    with pytest.raises(ValueError, match="closed"):
        file.read()


def test_urls_and_unusual_names(fs, here):
    for url in [f"bb:/{here}/a", f"bb://{here}//./a/", pathlib.Path(f"bb:/{here}/a")]:
        assert fs._strip_protocol(url) == f"{here}/a"
    names = [f"{here}/{name}" for name in ["a[1]", "a1", "new\nline", "é #?", "\udcff"]]
    fs.pipe(dict.fromkeys(names, b"x"))
    assert sorted(fs.ls(here, detail=False)) == sorted(names)
    assert fs.cat(names[0]) == b"x"
    fs.rm(names[0])
    assert list(fs.cat(names[1:])) == names[1:]


def test_copies_take_the_name_of_a_file_literally(fs, here, tmp_path):
    fs.pipe({f"{here}/d[1]/a[1]": b"named", f"{here}/d[1]/a1": b"other", f"{here}/d1/a1": b"no"})
    fs.cp(f"{here}/d[1]/a[1]", f"{here}/c")
    fs.get(fs.find(f"{here}/d[1]"), f"{tmp_path}/flat/")
    fs.get(f"{here}/d[1]", tmp_path, recursive=True)
    fs.put(tmp_path / "d[1]", f"{here}/back", recursive=True)
    assert fs.cat(f"{here}/c") == (tmp_path / "flat/a[1]").read_bytes() == b"named"
    assert fs.cat(f"{here}/back/*") == {f"{here}/back/a[1]": b"named", f"{here}/back/a1": b"other"}


def test_mistakes_destroy_nothing(fs, here):
    path = f"{here}/f"
    fs.pipe(path, b"old")
    for kind, call in [
        (FileNotFoundError, lambda: fs.residency("")),
        (TypeError, lambda: fs.purge(path, dirty="no")),
        (TypeError, lambda: fs.pipe(path, "text")),
        (ValueError, lambda: fs.pipe("s3://bucket/f", b"x")),
    ]:
        with pytest.raises(kind):
            call()
    with pytest.raises(ValueError, match="close"), fs.transaction:
        text = fs.open(path, "w")
        text.write("still in the wrapper")
    assert fs.cat(path) == b"old"


def test_errors_are_the_usual_ones_with_the_path(fs, here):
    fs.pipe(f"{here}/f", b"x")
    for kind, call, path in [
        (FileNotFoundError, fs.open, f"{here}/missing"),
        (FileNotFoundError, fs.ls, f"{here}/missing"),
        (FileNotFoundError, fs.rm, f"{here}/missing*"),
        (IsADirectoryError, fs.cat_file, here),
        (IsADirectoryError, fs.rm, here),
        (NotADirectoryError, fs.touch, f"{here}/f/g"),
        (FileExistsError, fs.mkdir, here),
        (FileNotFoundError, burstbay.FileSystem(auto_mkdir=False).touch, f"{here}/d/g"),
        (OSError, fs.touch, f"{here}/{'n' * 300}"),
        (OSError, fs.info, f"{here}/a\0b"),
    ]:
        with pytest.raises(kind) as raised:
            call(path)
        assert raised.value.filename == path
    with pytest.raises(OSError, match="root"):
        fs.rm("bb://", recursive=True)
    with pytest.raises(ValueError, match="unknown setting 'server'"):
        burstbay.FileSystem(server="a")


def test_many_files_and_ranges(fs, here):
    contents = {f"{here}/d/{number}": random.randbytes(number * 50) for number in range(40)}
    fs.pipe(contents)
    assert fs.cat(f"{here}/d/*") == fs.cat(here, recursive=True) == contents
    chance = random.Random(1)
    bounds = [None, 0, 7, -7, 900, -900, 1 << 40]
    ranges = [[chance.choice(list(contents)), *chance.choices(bounds, k=2)] for _ in range(1200)]
    paths, starts, ends = map(list, zip(*ranges, [f"{here}/missing", 0, 1], strict=True))
    *found, missing = fs.cat_ranges(paths, starts, ends)
    assert found == [contents[path][start:end] for path, start, end in ranges]
    assert isinstance(missing, FileNotFoundError)
    assert list(fs.cat(paths[-2:], on_error="omit")) == paths[-2:-1]
    with pytest.raises(FileNotFoundError):
        fs.cat(paths[-2:])


def test_transaction_shows_all_files_or_none(fs, here, backing):
    fs.pipe(f"{here}/old", b"old")
    fs.chmod(f"{here}/old", 0o600)
    with pytest.raises(ZeroDivisionError), fs.transaction:
        fs.pipe({f"{here}/old": b"new", f"{here}/new": b"new"})
        fs.cp(f"{here}/old", f"{here}/copy")
        _ = 1 / 0
    assert os.listdir(backing) == ["old"]
    with fs.transaction:
        fs.pipe(f"{here}/old", b"new")
        fs.pipe_file(f"{here}/new", b"new", mode="create")
        assert fs.cat(f"{here}/*") == {f"{here}/old": b"old"}
    assert fs.info(f"{here}/old")["mode"] & 0o777 == 0o600
    assert fs.cat(here, recursive=True) == {f"{here}/new": b"new", f"{here}/old": b"new"}


def test_links_are_not_followed_by_walks_and_removals(fs, here, backing):
    fs.pipe({f"{here}/keep/f": b"kept", f"{here}/d/f": b"x"})
    (backing / "d/directory").symlink_to("../keep")
    (backing / "d/file").symlink_to("f")
    (backing / "d/loop").symlink_to("loop")
    kinds = {
        path[len(here) :]: it["type"] for path, it in fs.find(f"{here}/d", detail=True).items()
    }
    assert kinds == {"/d/directory": "other", "/d/f": "file", "/d/file": "file", "/d/loop": "other"}
    assert fs.isdir(f"{here}/d/directory")
    fs.rm(f"{here}/d", recursive=True)
    assert fs.cat(here, recursive=True) == {f"{here}/keep/f": b"kept"}


@pytest.mark.parametrize("in_tree", [False, True])
def test_copy_onto_the_same_file_is_refused(fs, here, backing, in_tree):
    if in_tree:
        subprocess.run(["bbctl", "tree", "write-back", here], check=True)
    path, local = f"{here}/f", str(backing / "f")
    fs.pipe(path, b"data")
    fs.sync(here).wait()
    for copy, *names in [(fs.get, path, local), (fs.put, local, path), (fs.copy, path, path)]:
        with pytest.raises(shutil.SameFileError):
            copy(*names)
    assert fs.cat(path) == (backing / "f").read_bytes() == b"data"


def test_move_renames_and_crosses_the_boundary_of_a_tree(fs, here):
    fs.pipe({f"{here}/d/a": b"a", f"{here}/d/b": b"b"})
    fs.mkdir(f"{here}/tree")
    subprocess.run(["bbctl", "tree", "write-back", f"{here}/tree"], check=True)
    inode = fs.info(f"{here}/d/a")["ino"]
    fs.mv(f"{here}/d", f"{here}/new/e")
    assert fs.info(f"{here}/new/e/a")["ino"] == inode
    with pytest.raises(OSError) as raised:
        fs.mv(f"{here}/new", f"{here}/tree")
    assert raised.value.errno == errno.EXDEV
    fs.mv(f"{here}/new/e/*", f"{here}/tree")
    assert fs.cat(here, recursive=True) == {f"{here}/tree/a": b"a", f"{here}/tree/b": b"b"}
