"""Finds out what a host's programs support, and derives values from the cluster key.

A program is old if it is of release 0.5 or earlier. An old client rejects a bb.conf that has
`server_key_file` or `auth = "none"`, and an old server has neither a public key nor a token.
"""

import os
import tempfile
from typing import Optional

from . import atomic
from .host import SERVER_KEY_FILE, SERVER_UNIT, Host, Json


def is_client_old(host: Host) -> bool:
    """A host without the programs is in check mode, and would get new ones."""
    if host.find("bbctl") is None:
        return False
    # The host's own bb.conf may be missing, or invalid for this program.
    with tempfile.NamedTemporaryFile("w") as config:
        config.write("[client]\n")
        config.flush()
        return "server_key_file" not in host.attempt("bbctl", "settings", config=config.name).stdout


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


def pinned_key() -> Optional[str]:
    return (atomic.read(SERVER_KEY_FILE) or "").strip() or None


def server_identity(host: Host, config: str) -> Json:
    """Describes a server for `planning.server_key`. `problem` says why it has no public key."""
    identity = {"is_old": False, "public_key": None, "pinned_key": pinned_key(), "problem": None}
    if host.find("bbd") is None:
        return {**identity, "problem": "bbd is not installed"}
    if is_bbd_old(host) or _runs_old_bbd(host):
        return {**identity, "is_old": True}
    output = host.attempt("bbd", "--config", config, "public-key")
    if output.status != 0:
        return {**identity, "problem": output.stderr.strip()}
    return {**identity, "public_key": output.stdout.strip()}
