"""Finds out whether a server is old, and derives its public key.

A server is old if it is of release 0.5 or earlier. It then has neither a public key nor a token.
"""

import os

from . import atomic
from .host import CONFIG, SERVER_KEY_FILE, SERVER_UNIT, Host, Json


def is_bbd_old(host: Host, program: str = "bbd") -> bool:
    return "public-key" not in host.run(program, "--help")


def _runs_old_bbd(host: Host) -> bool:
    """A server keeps its program from before an upgrade until it restarts."""
    program = f"/proc/{host.unit(SERVER_UNIT)['MainPID']}/exe"
    try:
        is_replaced = os.readlink(program).endswith("bbd (deleted)")
    except (FileNotFoundError, ProcessLookupError):
        return False
    return is_replaced and is_bbd_old(host, program)


def server_identity(host: Host) -> Json:
    """Describes a server for `planning.server_key`. `problem` says why it has no public key."""
    pinned_key = (atomic.read(SERVER_KEY_FILE) or "").strip() or None
    identity = {"is_old": False, "public_key": None, "pinned_key": pinned_key, "problem": None}
    if host.find("bbd") is None:
        return {**identity, "problem": "bbd is not installed"}
    if is_bbd_old(host) or _runs_old_bbd(host):
        return {**identity, "is_old": True}
    output = host.attempt("bbd", "--config", CONFIG, "public-key")
    if output.status != 0:
        return {**identity, "problem": output.stderr.strip()}
    return {**identity, "public_key": output.stdout.strip()}
