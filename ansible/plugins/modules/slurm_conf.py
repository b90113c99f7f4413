"""Adds Burstbay's hooks, the licences and the memlock rule to slurm.conf."""

import difflib
import glob
import os
import re

from ..module_utils import atomic, slurm
from ..module_utils.host import Host, HostError, Json, run_module

OPTIONS: Json = {
    "path": {"type": "str", "required": True},
    "staging": {"type": "str", "required": True},
    "scripts": {"type": "str", "required": True},
    "licences": {"type": "dict", "required": True},
    "memlock": {"type": "bool", "default": False},
    "admire": {"type": "bool", "default": False},
    "cli_filter": {"type": "bool"},
}
INCLUDE_DEPTH_MAX = 8


def included(text: str, directory: str, depth: int = 0) -> str:
    """Returns the text of the files that `text` includes, directly or not."""
    names = re.findall(r"^[ \t]*include[ \t]+([^\s#]+)", text, re.IGNORECASE | re.MULTILINE)
    # %c stands for the cluster's name.
    patterns = [os.path.join(directory, name.replace("%c", "*")) for name in names]
    texts = [atomic.read(path) or "" for pattern in patterns for path in glob.glob(pattern)]
    nested = [included(each, directory, depth + 1) for each in texts if depth < INCLUDE_DEPTH_MAX]
    return "\n".join(texts + nested)


def apply(host: Host) -> Json:
    params, path = host.params, host.params["path"]
    advice = "edit it as docs/admin/slurm.md describes, and set burstbay_slurm_edit to false"
    old = atomic.read(path)
    if old is None:
        raise HostError(f"{path} does not exist; install Slurm, or correct burstbay_slurm_config")
    others = included(old, os.path.dirname(path))
    try:
        new = slurm.edited(old, others, params["staging"], params["scripts"], params["licences"])
        hooks = params["admire"], params["cli_filter"]
        new = slurm.with_admire(new, others, params["scripts"], *hooks)
        if params["memlock"]:
            advice = "exclude MEMLOCK by hand, or set burstbay_slurm_memlock to false"
            new = slurm.with_own_memlock(new, others)
    except ValueError as error:
        raise HostError(f"{path} cannot be edited: {error}; {advice}") from error
    if new != old and not host.check_mode:
        atomic.replace(host, path, new)
    # The other lines could contain the site's passwords, so the diff has no context.
    diff = difflib.unified_diff(old.splitlines(), new.splitlines(), path, path, n=0, lineterm="")
    return {"changed": new != old, "diff": {"prepared": "\n".join(diff)}}


if __name__ == "__main__":
    run_module(OPTIONS, apply)
