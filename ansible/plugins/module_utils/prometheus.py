"""Adds entries to a Prometheus configuration as text, which keeps the site's comments and order."""

import re
from typing import List, Sequence

BEGIN = "# BEGIN Burstbay (managed by Ansible)"
END = "# END Burstbay"


def with_entry(text: str, key: str, entry: Sequence[str]) -> str:
    """Returns `text` with the lines `entry` in the top-level list `key`, between markers.

    Raises ValueError if the list is not in block style.
    """
    lines = text.splitlines(keepends=True)
    if lines and not lines[-1].endswith("\n"):
        lines[-1] += "\n"
    header = re.compile(rf"""["']?{key}["']?\s*:(.*)""")
    start = next((at for at, line in enumerate(lines) if header.match(line)), len(lines))
    if start == len(lines):
        lines.append(f"{key}:\n")
    value = lines[start].split(":", 1)[1].split("#")[0].strip()
    if value in ("[]", "null", "~"):
        lines[start] = f"{key}:\n"
    elif value:
        raise ValueError(f"{key} is not a list with one entry per line")
    first = start + 1
    end = next((at for at in range(first, len(lines)) if _is_top_level(lines[at])), len(lines))
    lines[first:end] = _with_block(lines[first:end], entry)
    return "".join(lines)


def _is_top_level(line: str) -> bool:
    return re.match(r"[^\s#-]|---", line) is not None


def _with_block(section: List[str], entry: Sequence[str]) -> List[str]:
    items = (re.match(r"( *)-\s", line) for line in section)
    indent = next((item.group(1) for item in items if item), "  ")
    block = [f"{indent}{line}\n" for line in (BEGIN, *entry, END)]
    stripped = [line.strip() for line in section]
    if BEGIN not in stripped:
        return block + section
    begin = stripped.index(BEGIN)
    if END not in stripped[begin:]:
        raise ValueError(f"the line '{END}' is missing")
    return section[:begin] + block + section[stripped.index(END, begin) + 1 :]
