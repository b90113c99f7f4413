"""Random calls with odd names and links, against fsspec's local file system on a twin tree."""

import glob
import os
import pathlib
import random
import shutil

import pytest
from fsspec.implementations.local import LocalFileSystem

# As patterns, several of these names match others.
NAMES = ["a1", "a[1]", "a?", "[!b]1", "a 1", "é#%20", "a:1"]
LINKS = {"top/link": "../store", "top/a1/file-link": "../../store/a1"}
SEEDS = range(int(os.environ.get("BB_TEST_SEED", "0")), 1 << 32)[:4]
STEPS = 100
LOCAL = LocalFileSystem(auto_mkdir=True)


def plant(root):
    (root / "top/a1").mkdir(parents=True)
    (root / "store").mkdir()
    for name in ["store/a1", "store/a[1]", "top/a1/a1"]:
        (root / name).write_text(name)
    for name, text in LINKS.items():
        (root / name).symlink_to(text)


def relative(paths, root):
    return sorted(os.path.relpath(path, root) for path in paths)


def cat(fs, path):
    # The local `cat` would take the name for a pattern.
    return fs.cat_file(path) if fs is LOCAL else fs.cat(path)


def move(fs, source, target):
    # shutil.move copies after any failed rename, and a moved link could leave the tree.
    if fs.exists(source) and (fs.isdir(source) or fs.info(source)["islink"] or fs.isdir(target)):
        return
    if fs is LOCAL:
        os.lstat(source)
    fs.mv(source, target)


def matches(fs, directory, pattern):
    """Python's glob follows links, as the readers of data sets do. fsspec's local one does not."""
    if not fs.isdir(directory):
        return []
    if fs is LOCAL:
        return relative(glob.glob(f"{glob.escape(directory)}/{pattern}", recursive=True), directory)
    return relative(fs.glob(f"{directory}/{pattern}"), directory)


CALLS = {
    "pipe": lambda fs, one, other: fs.pipe(one, os.path.basename(other).encode()),
    "makedirs": lambda fs, one, other: fs.makedirs(one, exist_ok=True),
    "rm": lambda fs, one, other: fs.rm(one, recursive=True),
    "mv": move,
    "cat": lambda fs, one, other: cat(fs, one),
    "kind": lambda fs, one, other: (fs.isdir(one), fs.isfile(one), fs.lexists(one)),
    "ls": lambda fs, one, other: fs.exists(one) and relative(fs.ls(one, detail=False), one),
    "glob": lambda fs, one, other: matches(fs, os.path.dirname(one), "*/a*"),
    "glob below": lambda fs, one, other: matches(fs, os.path.dirname(one), "**/*1"),
}


def outcome(call, fs, root, paths):
    try:
        return CALLS[call](fs, *(f"{root}/{path}" for path in paths))
    except OSError:
        return "fails"


def contents(root):
    paths = map(pathlib.Path, LOCAL.find(str(root)))
    return {path.relative_to(root): path.read_bytes() for path in paths}


@pytest.mark.parametrize("seed", SEEDS)
def test_random_calls_agree_with_a_local_directory(fs, here, backing, tmp_path, seed):
    draw = random.Random(seed)
    twin = tmp_path / "twin"
    plant(twin)
    plant(backing)

    def path():
        start = draw.choice(["top", "top", "top/link"])
        return "/".join([start, *draw.choices([*NAMES, "file-link"], k=draw.randint(1, 2))])

    for step in range(STEPS):
        call = draw.choice(["pipe", *CALLS])
        paths = [path(), path()]
        expected = outcome(call, LOCAL, twin, paths)
        assert outcome(call, fs, here, paths) == expected, (step, call, paths)
    assert relative(fs.find(here), here) == relative(LOCAL.find(str(twin)), twin)

    for system, root in [(LOCAL, twin), (fs, here)]:
        # That link may dangle by now.
        outcome("rm", system, root, ["top/a1/file-link", ""])
    expected = contents(shutil.copytree(twin / "top", tmp_path / "expected"))
    fs.copy(f"{here}/top", f"{here}/copy", recursive=True)
    fs.put(str(twin / "top"), f"{here}/put", recursive=True)
    for name in ["top", "copy", "put"]:
        fs.get(f"{here}/{name}", str(tmp_path / name), recursive=True)
        assert contents(tmp_path / name) == expected, name
