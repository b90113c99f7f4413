"""Threads, signals, forks and exits."""

import multiprocessing
import operator
import os
import pickle
import signal
import socket
import threading

import pytest

import burstbay

DATA = os.urandom(3 << 20)


def interrupted(call):
    """Sends SIGINT from a thread, which can run only if the call releases the GIL."""
    # A shell's background job starts with the signal ignored.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    timer = threading.Timer(0.1, os.kill, [os.getpid(), signal.SIGINT])
    with pytest.raises(KeyboardInterrupt):
        timer.start()
        call()
    timer.join()


def test_ctrl_c_interrupts_each_wait_and_the_client_recovers(fs, here, frozen):
    fs.pipe(f"{here}/f", DATA)
    reader, writer = fs.open(f"{here}/f"), fs.open(f"{here}/w", "wb")
    buffer, large = bytearray(len(DATA)), bytes(512 << 20)

    def write():
        with writer:
            writer.write(large)

    for call in [
        lambda: fs.exists(f"{here}/other"),
        lambda: fs.cat([f"{here}/f"]),
        lambda: fs.sync(here).wait(),
        lambda: reader.readinto(buffer),
        write,
    ]:
        with frozen():
            interrupted(call)
        # The servers renew their leases.
        fs.touch(f"{here}/alive")
    assert reader.read() == DATA and not any(buffer[-1000:])
    reader.close()
    fs.rm(here, recursive=True)


def test_ctrl_c_interrupts_connecting_and_a_timeout_is_no_missing_file():
    with socket.create_server(("127.0.0.1", 0)) as silent:
        address = f"127.0.0.1:{silent.getsockname()[1]}"
        unreachable = burstbay.FileSystem(servers=[address], init_timeout=1)
        interrupted(lambda: unreachable.ls("/"))
        with pytest.raises(OSError, match=f"cannot connect to {address}"):
            unreachable.exists("/f")


@pytest.mark.filterwarnings("ignore:This process")
@pytest.mark.parametrize("method", ["fork", "spawn"])
def test_workers_use_a_pickled_file_system(fs, here, method):
    fs.pipe(f"{here}/f", DATA)
    stop = threading.Event()

    def read():
        while not stop.is_set():
            fs.cat_file(f"{here}/f", 0, 100)

    busy = threading.Thread(target=read)
    busy.start()
    try:
        with multiprocessing.get_context(method).Pool(3) as pool:
            assert pool.map(operator.methodcaller("cat", f"{here}/f"), [fs] * 6) == [DATA] * 6
    finally:
        stop.set()
        busy.join()
    with fs.open(f"{here}/f") as file:
        file.seek(5)
        assert pickle.loads(pickle.dumps(file)).read() == DATA[5:]


def test_child_reopens_inherited_files(fs, here, program):
    fs.pipe(f"{here}/f", b"0123456789")
    ended = program(f"""
import os, sys
reader, writer = fs.open("{here}/f"), fs.open("{here}/w", "wb")
writer.write(b"parent")
reader.read(4)
fs.rm("{here}/f")
if os.fork() == 0:
    print(reader.read())
    sys.exit()
assert os.wait()[1] == 0
print(reader.read(2))
writer.write(b" again")
writer.close()
""")
    assert (ended.stdout, ended.stderr) == ("b'456789'\nb'45'\n", "")
    assert fs.cat(f"{here}/w") == b"parent again"


def test_files_that_are_open_at_exit_keep_their_data(fs, here, program):
    ended = program(f"""
import ctypes
text, leaked = fs.open("{here}/text", "w"), fs.open("{here}/leaked", "wb")
text.write("text")
leaked.write(b"leaked")
ctypes.pythonapi.Py_IncRef(ctypes.py_object(leaked))
""")
    assert (ended.returncode, ended.stderr) == (0, "")
    assert fs.cat(f"{here}/*") == {f"{here}/leaked": b"leaked", f"{here}/text": b"text"}


def test_daemon_threads_do_not_disturb_the_exit(fs, here, program):
    fs.pipe(f"{here}/f", b"x")
    ended = program(f"""
import threading
begun = threading.Semaphore(0)
def read():
    while fs.cat("{here}/f"):
        begun.release()
for _ in range(4):
    threading.Thread(target=read, daemon=True).start()
for _ in range(50):
    begun.acquire()
""")
    assert (ended.returncode, ended.stderr) == (0, "")


@pytest.mark.skipif(os.geteuid() != 0, reason="acting as another user needs root")
def test_unprivileged_user_has_its_own_rights(fs, here, program):
    fs.pipe(f"{here}/private/f", b"secret")
    fs.chmod(f"{here}/private", 0o700)
    fs.chmod(here, 0o777)
    ended = program(f"""
import os
os.setgroups([]), os.setgid(4711), os.setuid(4711), os.umask(0o027)
fs.pipe("{here}/own", b"own")
fs.sync("{here}/own").wait()
print(fs.glob("{here}/**/f"))
for call in [lambda: fs.cat("{here}/private/f"), lambda: fs.find("{here}")]:
    try:
        call()
    except PermissionError as error:
        print(error.filename)
""")
    assert ended.stdout.split() == ["[]", f"{here}/private/f", f"{here}/private"], ended.stderr
    own = fs.info(f"{here}/own")
    assert (own["uid"], own["mode"] & 0o777) == (4711, 0o640)


def test_pytorch_is_optional(program):
    assert program("import sys; print('torch' in sys.modules)").stdout == "False\n"
