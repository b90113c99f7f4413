"""One connection per process for each set of settings."""

import multiprocessing
import multiprocessing.util
import os
import threading
from typing import Any

from . import _native

Settings = dict[str, str]

_all: dict[tuple[tuple[str, str], ...], _native.Connection] = {}
_connecting = threading.RLock()


def settings_of(options: dict[str, Any]) -> Settings:
    """Converts keyword arguments to client settings. Raises ValueError for an invalid one."""

    def text(value: Any) -> str:
        if isinstance(value, list | tuple):
            return ",".join(map(text, value))
        return str(int(value) if isinstance(value, bool) else value)

    settings = {name: text(value) for name, value in options.items() if value is not None}
    _native.environment(settings)
    return settings


def connection(settings: Settings) -> _native.Connection:
    """Returns the connection, and connects first if necessary."""
    key = tuple(settings.items())
    found = _all.get(key)
    if found is not None and found.is_usable:
        return found
    with _connecting:
        found = _all.get(key)
        if found is None or not found.is_usable:
            found = _all[key] = _native.Connection(settings)
            if multiprocessing.parent_process() is not None:
                # A forked worker ends with os._exit, and its session would have to expire.
                multiprocessing.util.Finalize(None, _native.end_sessions, exitpriority=-1000)
        return found


def _reset_after_fork() -> None:
    # A thread of the parent may hold the lock.
    global _connecting  # noqa: PLW0603
    _connecting = threading.RLock()


os.register_at_fork(after_in_child=_reset_after_fork)
