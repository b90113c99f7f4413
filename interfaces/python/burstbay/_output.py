"""Reads the output of `bbctl --json`, which docs/reference/json.md describes."""

from __future__ import annotations

import errno
import json
from typing import Any, NotRequired, TypedDict


class ErrorReport(TypedDict):
    """The value of the key `error`. An older `bbctl` prints no `kind`."""

    kind: NotRequired[str]
    message: str
    errno: str | None
    path: str | None


class Output:
    """The lines of a command that has ended."""

    def __init__(self, stdout: bytes, stderr: bytes) -> None:
        # The first error, which is the cause of any later one.
        self.error: ErrorReport | None = None
        # The lines that have more than an error: progress, and summaries.
        self.results: list[dict[str, Any]] = []
        self._stderr = stderr
        for line in stdout.split(b"\n"):
            if not line.startswith(b'{"'):
                continue
            printed: dict[str, Any] = json.loads(line)
            if self.error is None:
                self.error = printed.get("error")
            if printed.keys() != {"error"}:
                self.results.append(printed)

    def result(self, key: str) -> Any:
        """The value of the key that identifies the result. Raises `OSError` if no line has it."""
        for printed in reversed(self.results):
            if key in printed:
                return printed[key]
        raise self.exception()

    def exception(self) -> OSError:
        """The reason why the command has failed."""
        if self.error is None:
            text = " ".join(self._stderr.decode(errors="replace").split())
            return OSError(errno.EIO, f"bbctl ended without a result: {text}")
        path = [self.error["path"]] if self.error["path"] else []
        return OSError(_errno_of(self.error), self.error["message"], *path)


def _errno_of(error: ErrorReport) -> int:
    if error["errno"] is not None:
        return getattr(errno, error["errno"], errno.EIO)
    # Without a kind, the likeliest error that has no errno is a wrong option.
    return errno.EINVAL if error.get("kind", "usage") == "usage" else errno.EIO
