"""Transfers between tiers. `bbctl` is their mover, so it also submits them."""

from __future__ import annotations

import errno
import os
import shutil
import subprocess
import sysconfig
import tempfile
from typing import IO, Any, TypedDict

from . import _native
from ._connections import Settings
from ._handles import Handle, Summary
from ._output import Output


class TransferReport(TypedDict):
    """The keys of a transfer that this module reads. docs/reference/json.md has the others."""

    id: str
    state: str
    files_done: int
    bytes_done: int
    reason: str | None


class Bbctl:
    """Runs `bbctl --json` with the settings of a file system."""

    def __init__(self, settings: Settings) -> None:
        # The wheel with the programs may be in an environment that was not activated.
        scripts = sysconfig.get_path("scripts")
        program = shutil.which("bbctl") or shutil.which("bbctl", path=scripts)
        if program is None:
            text = "transfers need Burstbay's client package; add its programs to PATH"
            raise FileNotFoundError(errno.ENOENT, text, "bbctl")
        variables = _native.environment(settings)
        if variables.keys() & {"BB_SERVERS", "IM_CLIENT_CFG_FILE"}:
            variables.setdefault("BB_INSTANCE", "")
        self._program, self._environment = program, {**os.environ, **variables}

    def start(self, *words: str) -> Command:
        return Command([self._program, "--json", *words], self._environment)

    def run(self, *words: str) -> Output:
        """Returns the command's output, or raises its error."""
        output = self.start(*words).output(None)
        assert output is not None
        if output.error is not None or not output.results:
            raise output.exception()
        return output


class Command:
    """A running command, which ends with this object."""

    def __init__(self, words: list[str], environment: dict[str, str]) -> None:
        self._process: subprocess.Popen[bytes] | None = None
        self._owner = os.getpid()
        # A mover may inherit the output, so a pipe would not end.
        self._stdout: IO[bytes] = tempfile.TemporaryFile()  # noqa: SIM115
        self._stderr: IO[bytes] = tempfile.TemporaryFile()  # noqa: SIM115
        self._process = subprocess.Popen(
            words,
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=self._stdout,
            stderr=self._stderr,
            # Ctrl-C ends a wait, and leaves the handle usable.
            process_group=0,
        )

    def output(self, seconds: float | None) -> Output | None:
        """Returns None if the command still runs after `seconds`."""
        assert self._process is not None
        try:
            self._process.wait(seconds)
        except subprocess.TimeoutExpired:
            return None
        self._stdout.seek(0)
        self._stderr.seek(0)
        return Output(self._stdout.read(), self._stderr.read())

    def __del__(self) -> None:
        if self._process is not None and self._owner == os.getpid():
            self._process.kill()
            self._process.wait()
        self._stdout.close()
        self._stderr.close()


class Transfer(Handle[Summary]):
    """A queued transfer, which outlives this process. `id` is its handle for `bbctl ops`."""

    def __init__(self, settings: Settings, names: list[str], options: dict[str, Any]) -> None:
        super().__init__()
        words = []
        for name, value in options.items():
            option = "--" + name.replace("_", "-")
            if name in ("wait", "check", "help", "server", "timeout", "net_if"):
                raise TypeError(f"transfer() does not take the option {name!r}")
            if value is not None and value is not False:
                words.append(option if value is True else f"{option}={value}")
        self._bbctl, self._waiter = Bbctl(settings), None
        output = self._bbctl.run("transfer", *words, "--", *names)
        submitted: TransferReport = output.result("transfer")
        self.id: str = submitted["id"]

    _waiter: Command | None

    def status(self) -> dict[str, Any]:
        """The state and the progress, as `bbctl --json ops show` prints them."""
        return dict(self._bbctl.run("ops", "show", self.id).result("transfer"))

    def cancel(self) -> None:
        self._bbctl.run("ops", "cancel", self.id)

    def _poll(self, seconds: float) -> Summary | OSError | None:
        self._waiter = self._waiter or self._bbctl.start("ops", "wait", self.id)
        output = self._waiter.output(seconds)
        if output is None:
            return None
        self._waiter = None
        # The command also reports an error if the transfer has failed, so the result comes first.
        listed: list[TransferReport] = output.result("transfers")
        found = next(iter(listed), None)
        if found is None or found["state"] not in ("done", "failed", "cancelled"):
            # The wait has failed, and the transfer may not have.
            raise output.exception()
        if found["state"] == "done":
            return Summary(found["files_done"], found["bytes_done"])
        number = errno.ECANCELED if found["state"] == "cancelled" else errno.EIO
        return OSError(number, f"transfer {self.id}: {found['reason'] or found['state']}")
