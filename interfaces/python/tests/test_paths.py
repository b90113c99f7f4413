"""Runs the table of docs/reference/paths.md through every command and library."""

import errno
import itertools
import os
import pathlib
import shutil
import subprocess
import sys

import pytest

import burstbay

MANUAL = pathlib.Path(__file__).resolve().parents[3] / "docs/reference/paths.md"
BBCTL = shutil.which("bbctl")
SCRATCH = ["--scratch", "--memory=320MiB", "--time-limit=10m"]
NUMBERS = itertools.count()
READ_IN_C = """import ctypes, sys
library = ctypes.CDLL(sys.argv[1])
library.ime_native_init()
data = ctypes.create_string_buffer(9)
fd = library.ime_native_open(sys.argv[2].encode(), 0, 0)
assert library.ime_native_read(fd, data, ctypes.c_size_t(9)) >= 0
sys.stdout.buffer.write(data.value)"""


def rows():
    lines = MANUAL.read_text().split("\n\n")[2].splitlines()
    heading, _, *body = ([cell.strip(" `") for cell in line.split("|")[1:-1]] for line in lines)
    assert len(body) >= 10
    return [dict(zip(heading, cells, strict=True)) for cells in body]


@pytest.fixture(params=["site", "instance"])
def places(request, tmp_path, monkeypatch):
    """The mount points of the backing file system and of the buffer, and the home directory."""
    if not os.access("/dev/fuse", os.W_OK):
        pytest.skip("FUSE is not available")
    monkeypatch.setenv("HOME", str(tmp_path))
    bfs = pathlib.Path(os.environ["BB_TEST_BACKING"])
    mount = tmp_path / "mount"
    mount.mkdir()
    if request.param == "instance":
        bfs = tmp_path / "backing"
        bfs.mkdir()
        start = [BBCTL, "adhoc", "start", "--memory=320MiB", "--time-limit=10m", "--backing", bfs]
        subprocess.run(start, check=True)
        request.addfinalizer(lambda: subprocess.run([BBCTL, "adhoc", "stop"], check=True))
        monkeypatch.setenv("BB_INSTANCE", "default")
        # Only unsynced data tells a direct read from one through the buffer.
        subprocess.run(["bbadm", "cluster", "set", "sync-threshold", "50"], check=True)
    subprocess.run(["bbfs", mount], check=True)
    request.addfinalizer(lambda: subprocess.run(["umount", "--lazy", mount], check=True))
    (tmp_path / "bfs").symlink_to(bfs)
    (tmp_path / "bb").symlink_to(mount)
    return bfs, mount, tmp_path


def output(words, **options):
    """The output of a command, or None if it has failed."""
    done = subprocess.run(words, stdout=subprocess.PIPE, check=False, timeout=60, **options)
    return None if done.returncode else done.stdout


def syncs(interface, path):
    if interface == "Python":
        instance = {"instance": "default"} if "BB_INSTANCE" in os.environ else {}
        return burstbay.FileSystem(**instance).sync(path).wait().files == 1
    commands = {"bbctl": "bbctl sync", "IME's commands": "ime-sync -b", "ime-ctl": "ime-ctl -r -b"}
    return output([*commands[interface].split(), path], executable=BBCTL) is not None


def read(interface, path, mount, run):
    if interface in ("bbctl cp", "transfers"):
        command = ["cp"] if interface == "bbctl cp" else ["transfer", "--wait"]
        copied = output([BBCTL, *command, path, f"bb:/{run}/copy"])
        return None if copied is None else (mount / run / "copy").read_bytes()
    environment = {**os.environ, "BB_FUSE_MOUNT": str(mount), "BB_INSTANCE_MOUNT": str(mount)}
    if interface == "C API":
        words = [sys.executable, "-S", "-c", READ_IN_C, os.environ["BB_TEST_LIBRARY"], path]
        return output(words, env=environment)
    assert interface == "preload library"
    return output([BBCTL, "run", "--preload", "--", "cat", path], env=environment)


def result(row, interface, places, monkeypatch):
    bfs, mount, home = places
    run = f"run{next(NUMBERS)}"
    (mount / run).mkdir()
    (mount / run / "out").write_bytes(b"new")
    (mount / run / "link").symlink_to(mount / run / "out")

    def spell(text):
        text = text.replace("run", run).replace("/scratch", str(bfs))
        return text.replace("/mnt/bb", str(mount)).replace("~", str(home))

    monkeypatch.chdir(spell(row["working directory"] or "~"))
    if interface in ("bbctl", "IME's commands", "ime-ctl", "Python"):
        data = (bfs / run / "out").read_bytes() if syncs(interface, spell(row["path"])) else None
    else:
        data = read(interface, spell(row["path"]), mount, run)
    return {b"new": "yes", b"": "direct", None: "no"}[data]


def test_each_path_means_what_the_manual_says(places, monkeypatch):
    wrong = []
    for row in rows():
        for interface in list(row)[2:]:
            found = result(row, interface, places, monkeypatch)
            if found != row[interface]:
                wrong.append(f"{row['path']} in {interface}: {found}")
    assert not wrong, "; ".join(wrong)


def test_process_follows_an_instance_that_restarts(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    fs = burstbay.FileSystem(instance="again")
    start = [BBCTL, "adhoc", "start", "--name=again", *SCRATCH]
    for name in ["/first", "/second"]:
        subprocess.run(start, check=True)
        try:
            fs.pipe(name, b"data")
            assert fs.ls("/", detail=False) == [name]
        finally:
            subprocess.run([BBCTL, "adhoc", "stop", "again"], check=True)


def test_sync_fails_in_a_scratch_instance(tmp_path, monkeypatch):
    monkeypatch.setenv("BB_INSTANCE_HOME", str(tmp_path))
    subprocess.run([BBCTL, "adhoc", "start", "--name=lost", *SCRATCH], check=True)
    try:
        fs = burstbay.FileSystem(instance="lost")
        fs.pipe("/file", b"data")
        for path in ["/file", "/"]:
            with pytest.raises(OSError, match="--scratch") as raised:
                fs.sync(path).wait()
            assert raised.value.errno == errno.EOPNOTSUPP
    finally:
        subprocess.run([BBCTL, "adhoc", "stop", "lost"], check=True)


def test_new_key_of_an_instance_is_noticed_by_the_next_call(tmp_path, monkeypatch):
    monkeypatch.setenv("BB_INSTANCE_HOME", str(tmp_path))
    start = [BBCTL, "adhoc", "start", "--name=quick", *SCRATCH]
    subprocess.run(start, check=True)
    key, new, old = tmp_path / "quick/key", tmp_path / "new", tmp_path / "old"
    os.link(key, old)
    try:
        connection = burstbay.FileSystem(instance="quick")._connection
        new.write_bytes(key.read_bytes()[::-1])
        assert connection.is_usable
        new.rename(key)
        assert not connection.is_usable
    finally:
        old.rename(key)
        subprocess.run([BBCTL, "adhoc", "stop", "quick"], check=True)
