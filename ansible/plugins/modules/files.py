"""Writes or removes several files and creates directories, in one task."""

import os
import stat
from typing import List

from ..module_utils import atomic
from ..module_utils.host import Host, Json, run_module

OPTIONS: Json = {
    "directories": {"type": "list", "elements": "str", "default": []},
    "files": {
        "type": "list",
        "elements": "dict",
        "required": True,
        "options": {
            "path": {"type": "str", "required": True},
            # The file is removed if it has no content.
            "content": {"type": "str"},
            # A command that receives the new file as its last argument.
            "validate": {"type": "list", "elements": "str", "default": []},
            # Whether all users must be able to read it. Otherwise an existing file keeps its mode.
            "public": {"type": "bool", "default": False},
        },
    },
}


def exists(directory: str) -> bool:
    """Asks the parent, because a mount point does not reply while its cluster is down."""
    parent, name = os.path.split(directory)
    return not name or (os.path.isdir(parent) and name in os.listdir(parent))


def write(host: Host, file: Json) -> None:
    if not file["content"]:
        os.unlink(file["path"])
        return
    atomic.replace(host, file["path"], file["content"], file["validate"])
    if file["public"]:
        os.chmod(file["path"], 0o644)


def apply(host: Host) -> Json:
    changed = [path for path in host.params["directories"] if not exists(path)]
    if not host.check_mode:
        for path in changed:
            atomic.make_directory(path)
    diff: List[Json] = []
    for file in host.params["files"]:
        path, new = file["path"], file["content"] or None
        old = atomic.read(path)
        is_hidden = old and file["public"] and not os.stat(path).st_mode & stat.S_IROTH
        if old == new and not is_hidden:
            continue
        changed.append(path)
        headers = {"before_header": path, "after_header": path}
        diff.append({"before": old or "", "after": new or "", **headers})
        if not host.check_mode:
            write(host, file)
    return {"changed": bool(changed), "paths": changed, "diff": diff}


if __name__ == "__main__":
    run_module(OPTIONS, apply)
