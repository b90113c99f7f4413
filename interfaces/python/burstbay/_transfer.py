"""Transfers between tiers. `bbctl` is their mover, so it also submits them."""

from __future__ import annotations

import errno
import json
import os
import shutil
import subprocess
import sysconfig
import tempfile
from typing import IO, Any

from . import _native
from ._connections import Settings
from ._handles import Handle, Summary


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

    def run(self, *words: str) -> dict[str, Any]:
        """Returns the command's result, or raises its error."""
        result = self.start(*words).result(None)
        assert result is not None
        if isinstance(result.get("error"), dict):
            raise _error_of(result["error"])
        return result


class Command:
    """A running command, which ends with this object."""

    def __init__(self, words: list[str], environment: dict[str, str]) -> None:
        self._process: subprocess.Popen[bytes] | None = None
        self._owner = os.getpid()
        # A mover may inherit the output, so a pipe would not end.
        self._output: IO[bytes] = tempfile.TemporaryFile()  # noqa: SIM115
        self._process = subprocess.Popen(
            words,
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=self._output,
            stderr=self._output,
            # Ctrl-C ends a wait, and leaves the handle usable.
            process_group=0,
        )

    def result(self, seconds: float | None) -> dict[str, Any] | None:
        assert self._process is not None
        try:
            self._process.wait(seconds)
        except subprocess.TimeoutExpired:
            return None
        self._output.seek(0)
        lines = self._output.read().split(b"\n")
        objects: list[dict[str, Any]] = [json.loads(it) for it in lines if it.startswith(b'{"')]
        text = b" ".join(lines).decode(errors="replace").strip()
        if not objects:
            return {"error": {"errno": "EIO", "message": f"bbctl ended without a result: {text}"}}
        return {key: value for one in objects for key, value in one.items()}

    def __del__(self) -> None:
        if self._process is not None and self._owner == os.getpid():
            self._process.kill()
            self._process.wait()
        self._output.close()


def _error_of(error: dict[str, Any]) -> OSError:
    number = getattr(errno, error["errno"] or "EINVAL", errno.EIO)
    path = [error["path"]] if error.get("path") else []
    return OSError(number, error["message"], *path)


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
        self.id: str = self._bbctl.run("transfer", *words, "--", *names)["transfer"]["id"]

    _waiter: Command | None

    def status(self) -> dict[str, Any]:
        """The state and the progress, as `bbctl --json ops show` prints them."""
        return dict(self._bbctl.run("ops", "show", self.id)["transfer"])

    def cancel(self) -> None:
        self._bbctl.run("ops", "cancel", self.id)

    def _poll(self, seconds: float) -> Summary | OSError | None:
        self._waiter = self._waiter or self._bbctl.start("ops", "wait", self.id)
        result = self._waiter.result(seconds)
        if result is None:
            return None
        self._waiter = None
        found = next(iter(result.get("transfers", [])), None)
        if found is None or found["state"] not in ("done", "failed", "cancelled"):
            # The wait has failed, and the transfer may not have.
            raise _error_of(result["error"])
        if found["state"] == "done":
            return Summary(found["files_done"], found["bytes_done"])
        number = errno.ECANCELED if found["state"] == "cancelled" else errno.EIO
        return OSError(number, f"transfer {self.id}: {found['reason'] or found['state']}")
