"""Fixtures for the cluster that testing/system/tests/real_server/python.rs starts.

The environment describes that cluster.
"""

import contextlib
import os
import pathlib
import signal
import subprocess
import sys
import uuid

import pytest

import burstbay


@pytest.fixture(scope="session")
def fs():
    return burstbay.FileSystem()


@pytest.fixture
def here(fs):
    """A new directory in the buffer."""
    path = f"/{uuid.uuid4().hex}"
    fs.mkdir(path)
    return path


@pytest.fixture
def backing(here):
    """That directory on the backing file system."""
    return pathlib.Path(os.environ["BB_TEST_BACKING"] + here)


@pytest.fixture
def servers():
    return [int(pid) for pid in os.environ["BB_TEST_SERVERS"].split()]


@pytest.fixture
def frozen(servers):
    """A context in which no server replies."""

    @contextlib.contextmanager
    def context():
        try:
            for pid in servers:
                os.kill(pid, signal.SIGSTOP)
            yield
        finally:
            for pid in servers:
                os.kill(pid, signal.SIGCONT)

    return context


@pytest.fixture
def program():
    """Runs Python code in a new process, with `fs` defined."""

    def run(code, **options):
        # Python warns about a fork if the process has a thread, as the client does.
        words = [sys.executable, "-Wignore:This process:DeprecationWarning"]
        words += ["-c", f"import burstbay\nfs = burstbay.FileSystem()\n{code}"]
        return subprocess.run(words, capture_output=True, text=True, check=False, **options)

    return run
