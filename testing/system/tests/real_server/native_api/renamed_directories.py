"""Relative paths follow a renamed directory. Runs in the empty directory argv[1].

With argv[2] = "mounted", programs without the library must find the working directory too.
"""

import errno
import os
import subprocess
import sys

TOP, KIND = sys.argv[1:]


def write(path: str, text: str, dir_fd: int | None = None) -> None:
    with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, dir_fd=dir_fd), "w") as file:
        file.write(text)


def read(path: str, dir_fd: int | None = None) -> str:
    with open(os.open(path, os.O_RDONLY, dir_fd=dir_fd)) as file:
        return file.read()


def shell(script: str, **options) -> str:
    return subprocess.check_output(["sh", "-ec", script], text=True, **options)


def fails(number: int, call, *arguments, **options) -> None:
    try:
        call(*arguments, **options)
    except OSError as error:
        assert error.errno == number, (call, arguments, error)
    else:
        raise AssertionError(f"{call} {arguments} succeeded")


def populate(top: str, text: str) -> None:
    os.makedirs(f"{top}/run/sub/deep")
    for name in ["sibling", "run/state", "run/a.tmp", "run/sub/f", "run/sub/g", "run/sub/deep/f"]:
        write(f"{top}/{name}", text)
    links = {"link": "state", "down": "sub/deep", "up": "../sibling", "dangling": "created"}
    for name, target in links.items():
        os.symlink(target, f"{top}/run/{name}")


def snapshot(top: str) -> str:
    return shell(f"find {top} -printf '%p %y %s %m %T@\n' | sort", cwd="/")


def use(at: int | None) -> None:
    """Reads and changes the old directory, through the descriptor `at` or the working directory."""
    for path in [
        "state",
        "./sub/f",
        "sub/deep/f",
        "link",
        "down/f",
        "down/../f",
        "up",
        "../sibling",
    ]:
        assert read(path, at) == "old", path
        assert os.stat(path, dir_fd=at).st_size == 3, path
        os.chmod(path, 0o640, dir_fd=at)
    write("dangling", "old", at)
    assert read("created", at) == "old"
    os.mkdir("sub/made/", dir_fd=at)
    os.rename("sub/made/", "moved/", src_dir_fd=at, dst_dir_fd=at)
    os.link("sub/f", "moved/f", src_dir_fd=at, dst_dir_fd=at)
    fails(errno.ENOTDIR, os.unlink, "down/", dir_fd=at)
    fails(errno.ENOTDIR, os.rename, "state", "other/", src_dir_fd=at, dst_dir_fd=at)
    for name in ["moved/f", "created", "a.tmp"]:
        os.unlink(name, dir_fd=at)
    os.rmdir("moved/", dir_fd=at)
    write("sub/../a.tmp", "old", at)


def rotate(name: str, rename, moves_ancestor: bool) -> None:
    top, old = f"{TOP}/{name}", f"{TOP}/{name}.old"
    populate(top, "old")
    os.chdir(f"{top}/run")
    directory = os.open(".", os.O_RDONLY)
    if moves_ancestor:
        rename(top, old)
        now = f"{old}/run"
    else:
        os.mkdir(old)
        write(f"{old}/sibling", "old")
        now = f"{old}/renamed"
        rename(f"{top}/run", now)
    populate(top, "newer")
    before = snapshot(top)

    # Both directories have the same last known path, which must not mix their cached attributes.
    for _ in range(2):
        for listed, other, size in [(f"{top}/run/sub", "sub", 3), ("sub", f"{top}/run/sub", 5)]:
            for entry in os.listdir(listed):
                os.lstat(f"{listed}/{entry}")
                assert entry == "deep" or os.lstat(f"{other}/{entry}").st_size == size, entry
    use(None)
    use(directory)
    assert (
        shell("cat state sub/f ../sibling; echo child >by-child; env pwd -P") == f"oldoldold{now}\n"
    )
    action = (os.POSIX_SPAWN_OPEN, 1, "by-spawn", os.O_WRONLY | os.O_CREAT, 0o644)
    assert (
        os.waitpid(os.posix_spawn("/bin/echo", ["echo"], os.environ, file_actions=[action]), 0)[1]
        == 0
    )
    assert (read(f"{now}/by-child"), read(f"{now}/by-spawn")) == ("child\n", "\n")
    assert os.getcwd() == os.readlink("/proc/self/cwd") == now
    assert os.readlink(f"/proc/self/fd/{directory}") == now
    assert shell("realpath down") == f"{now}/sub/deep\n"
    os.chdir("/")
    os.fchdir(directory)
    assert os.getcwd() == now
    if KIND == "mounted":
        assert shell("cat state", env={"PATH": os.environ["PATH"]}) == "old"

    shell(f"rm -r {now}; mkdir {now}", cwd="/")
    for at in [None, directory]:
        for path in ["state", "sub/f"]:
            fails(errno.ENOENT, write, path, "lost", at)
            fails(errno.ENOENT, os.stat, path, dir_fd=at)
            fails(errno.ENOENT, os.mkdir, path, dir_fd=at)
    fails(errno.ENOENT, os.getcwd)
    assert "No such file" in shell("touch state 2>&1 || true", stderr=subprocess.DEVNULL)
    assert os.listdir(now) == []
    assert snapshot(top) == before


def rename_elsewhere(old: str, new: str) -> None:
    shell(f"mv {old} {new}", cwd="/")


rotate("own", os.rename, False)
rotate("other", rename_elsewhere, False)
rotate("ancestor", rename_elsewhere, True)
print("done")
