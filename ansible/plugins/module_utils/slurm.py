"""Edits the text of slurm.conf, and keeps the site's own settings."""

import re
from typing import Dict, List, Optional


def values(text: str, key: str) -> List[str]:
    """Returns the values that a key has outside comments."""
    pattern = rf"^[^#\n]*?(?<!\S){key}[ \t]*=[ \t]*\"?([^\s#\"]*)"
    return re.findall(pattern, text, re.IGNORECASE | re.MULTILINE)


def _with_value(text: str, included: str, key: str, value: Optional[str]) -> str:
    """Sets or removes a key. Raises ValueError."""
    found = values(text, key)
    line = re.compile(rf"^[ \t]*{key}[ \t]*=[ \t]*[^\s#]*[ \t]*(#.*)?$\n?", re.I | re.M)
    if values(included, key) or len(found) > 1 or len(line.findall(text)) != len(found):
        raise ValueError(f"{key} is in an included file, is repeated, or shares its line")

    def replacement(comment: Optional[str]) -> str:
        return f"{key}={value} {comment or ''}".rstrip() + "\n" if value else ""

    if found:
        return line.sub(lambda match: replacement(match.group(1)), text)
    return (text if text.endswith("\n") else text + "\n") + replacement(None)


def _with_licences(text: str, included: str, licences: Dict[str, int]) -> str:
    old = ",".join(values(f"{text}\n{included}", "Licenses"))
    entries = {entry.split(":")[0]: entry for entry in old.split(",") if entry}
    entries.update({name: f"{name}:{count}" for name, count in licences.items()})
    new = ",".join(entries.values())
    return text if new == old else _with_value(text, included, "Licenses", new)


def with_own_memlock(text: str, included: str) -> str:
    """Keeps the submitter's memlock limit from jobs, and no other limit. Raises ValueError."""
    only, excepted = "PropagateResourceLimits", "PropagateResourceLimitsExcept"
    memlock = {"MEMLOCK", "RLIMIT_MEMLOCK"}

    def limits(key: str) -> List[str]:
        return re.findall(r"\w+", ",".join(values(f"{text}\n{included}", key)))

    propagated, kept = limits(only), limits(excepted)
    # Slurm ignores the first key if the second is set.
    if not kept and propagated not in ([], ["ALL"]):
        rest = [name for name in propagated if name not in memlock]
        if rest == propagated:
            return text
        return _with_value(text, included, only, ",".join(rest) or "NONE")
    if kept == ["ALL"] or memlock.intersection(kept):
        return text
    kept = [name for name in kept if name != "NONE"]
    return _with_value(text, included, excepted, ",".join([*kept, "MEMLOCK"]))


def edited(text: str, included: str, staging: str, scripts: str, licences: Dict[str, int]) -> str:
    """Returns slurm.conf with Burstbay's settings. `included` is the text of the included files.

    Raises ValueError.
    """
    for key, own, method in [
        ("BurstBufferType", "burst_buffer/lua", "lua"),
        ("Prolog", f"{scripts}/prolog.sh", "prolog"),
        ("Epilog", f"{scripts}/epilog.sh", "prolog"),
    ]:
        found = [value for value in values(f"{text}\n{included}", key) if value]
        is_wanted = staging == method
        # With `none`, the plugin may serve a script of the site.
        if is_wanted == (own in found) or (staging, method) == ("none", "lua"):
            continue
        if is_wanted and found not in ([], ["burst_buffer/none"]):
            raise ValueError(f"{key} is already {found[0]}")
        text = _with_value(text, included, key, own if is_wanted else None)
    return _with_licences(text, included, licences)


def with_admire(
    text: str, included: str, scripts: str, has_hooks: bool, has_filter: Optional[bool]
) -> str:
    """Adds or removes the task hooks and the filter for sbatch. `None` leaves the filters alone.

    Raises ValueError.
    """
    for key, name in [("TaskProlog", "task-prolog.sh"), ("TaskEpilog", "task-epilog.sh")]:
        own = f"{scripts}/{name}"
        found = [value for value in values(f"{text}\n{included}", key) if value]
        if has_hooks == (own in found):
            continue
        if has_hooks and found:
            raise ValueError(f"{key} is already {found[0]}")
        text = _with_value(text, included, key, own if has_hooks else None)
    key = "CliFilterPlugins"
    plugins = [name for name in ",".join(values(f"{text}\n{included}", key)).split(",") if name]
    others = [name for name in plugins if name not in ("lua", "cli_filter/lua")]
    if has_filter is None or has_filter == (others != plugins):
        return text
    return _with_value(text, included, key, ",".join(others + ["lua"] * has_filter))
