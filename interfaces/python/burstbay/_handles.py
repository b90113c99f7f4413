"""Handles of work that continues in the background."""

from __future__ import annotations

import abc
import asyncio
import atexit
import dataclasses
import errno
import logging
import math
import multiprocessing
import multiprocessing.util
import os
import threading
import time
from collections.abc import Generator
from typing import Any, Generic, TypeVar

from . import _native

T = TypeVar("T")

# The longest delay of a signal handler, and of an awaiting task.
_SLICE_SECONDS = 0.05


@dataclasses.dataclass(frozen=True)
class Summary:
    """The files that an operation or a transfer has handled, and the bytes that it has moved."""

    files: int
    bytes: int


@dataclasses.dataclass(frozen=True)
class Residency:
    """The sums over some files. `size` and the four states are in bytes."""

    files: int = 0
    size: int = 0
    dirty: int = 0
    pending: int = 0
    clean: int = 0
    deletable: int = 0
    pinned_files: int = 0
    unpublished_names: int = 0


class Handle(abc.ABC, Generic[T]):
    """Work in progress. Call wait(), or await the handle."""

    def __init__(self) -> None:
        self._outcome: T | OSError | None = None
        self._polling = threading.Lock()

    @abc.abstractmethod
    def _poll(self, seconds: float) -> T | OSError | None:
        """Returns the outcome, or None after `seconds`."""

    @abc.abstractmethod
    def cancel(self) -> None:
        """Cancels the remaining work. Data that was moved stays. wait() then raises ECANCELED."""

    def _advance(self, seconds: float) -> bool:
        if self._outcome is None and self._polling.acquire(timeout=seconds):
            try:
                if self._outcome is None:
                    self._outcome = self._poll(seconds)
            finally:
                self._polling.release()
        return self._outcome is not None

    def done(self) -> bool:
        """True if the work has ended, with or without success."""
        return self._advance(0)

    def wait(self, timeout: float | None = None) -> T:
        """Returns the result, or raises the first failure.

        Raises TimeoutError after `timeout` seconds. The work then continues.
        """
        deadline = time.monotonic() + (math.inf if timeout is None else timeout)
        while not self._advance(max(0, min(_SLICE_SECONDS, deadline - time.monotonic()))):
            if time.monotonic() >= deadline:
                raise TimeoutError(f"the work has not ended after {timeout} s")
        if isinstance(self._outcome, OSError):
            raise self._outcome
        assert self._outcome is not None
        return self._outcome

    def __await__(self) -> Generator[Any, None, T]:
        pause = 0.001
        while not self.done():
            yield from asyncio.sleep(pause).__await__()
            pause = min(2 * pause, _SLICE_SECONDS)
        return self.wait()


def _counts(running: _native.Operation, seconds: float) -> dict[str, int] | OSError | None:
    """The counts of an operation that has ended, or its first failure with the others as notes."""
    outcome = running.poll(math.ceil(seconds * 1000))
    if outcome is None:
        return None
    counts, failures = outcome
    failed = counts.pop("failed", 0)
    if counts.pop("cancelled", 0):
        return OSError(errno.ECANCELED, "the operation was cancelled")
    if not failures:
        return counts
    for other in failures[1:]:
        failures[0].add_note(f"also failed: {other}")
    if failed > len(failures):
        failures[0].add_note(f"{failed - len(failures)} more files failed")
    return failures[0]


class Census(Handle[Residency]):
    """A count of the bytes in each state."""

    def __init__(self, running: _native.Operation) -> None:
        super().__init__()
        self._running = running

    def _poll(self, seconds: float) -> Residency | OSError | None:
        counts = _counts(self._running, seconds)
        return Residency(**counts) if isinstance(counts, dict) else counts

    def cancel(self) -> None:
        self._running.stop(True)


class Operation(Handle[Summary]):
    """A sync, prestage, purge, pin or unpin."""

    def __init__(self, running: _native.Operation) -> None:
        super().__init__()
        self._running = running
        self._is_detached = False
        _watch(self)

    def _poll(self, seconds: float) -> Summary | OSError | None:
        counts = _counts(self._running, seconds)
        if not isinstance(counts, dict):
            return counts
        return Summary(counts.get("files", 0), counts.get("bytes", 0))

    def wait(self, timeout: float | None = None) -> Summary:
        if self._is_detached:
            raise ValueError("the operation is detached; start it again to wait for it")
        try:
            return super().wait(timeout)
        except KeyboardInterrupt:
            _unfinished.discard(self)
            raise
        finally:
            if self._outcome is not None:
                _unfinished.discard(self)

    def cancel(self) -> None:
        self._running.stop(True)
        _unfinished.discard(self)

    def detach(self) -> None:
        """Returns when the servers have queued all files, so that the process may end.

        Raises the failures so far. The handle cannot wait afterwards.
        """
        self._running.stop(False)
        _unfinished.discard(self)
        self._is_detached = True
        super().wait()


# The operations whose outcome the program has not seen.
_unfinished: set[Operation] = set()


def _watch(operation: Operation) -> None:
    # At each power of two, so that the cost per operation stays constant.
    if len(_unfinished) >= 64 and len(_unfinished).bit_count() == 1:
        ended = [it for it in _unfinished.copy() if it.done()]
        _unfinished.difference_update(it for it in ended if isinstance(it._outcome, Summary))
    if not _unfinished and multiprocessing.parent_process() is not None:
        _finalize_worker()
    _unfinished.add(operation)


def _finalize_worker() -> None:
    """A forked worker runs no atexit handlers."""
    global _worker_pid  # noqa: PLW0603
    if _worker_pid != os.getpid():
        _worker_pid = os.getpid()
        multiprocessing.util.Finalize(None, _detach_all, exitpriority=-999)


def _detach_all() -> None:
    for operation in _unfinished.copy():
        try:
            operation.detach()
        except OSError as error:
            logging.getLogger("burstbay").error("a background operation failed: %s", error)


_worker_pid = 0
atexit.register(_detach_all)
os.register_at_fork(after_in_child=_unfinished.clear)
