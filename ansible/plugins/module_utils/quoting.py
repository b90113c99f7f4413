"""Quotes text for TOML and for systemd, so that any path or name stays one value."""

import json
import re
from typing import Any, Mapping


def toml_value(value: Any) -> str:
    """Returns a string, number, flag or list as TOML. JSON's escapes are valid in TOML."""
    return json.dumps(value, ensure_ascii=False)


def toml_table(header: str, values: Mapping[str, Any]) -> str:
    """Returns a table without the keys whose value is None, or nothing if no key remains."""
    lines = [f"{key} = {toml_value(value)}" for key, value in values.items() if value is not None]
    return "\n".join(["", header, *lines, ""]) if lines else ""


def word(text: str) -> str:
    """Quotes one word of a list that systemd splits at spaces."""
    return '"' + re.sub(r'(["\\])', r"\\\1", text) + '"'


def unit_word(text: str) -> str:
    """Quotes one word in a unit file, in which a percent sign starts a specifier."""
    return word(text).replace("%", "%%")


def environment_file(variables: Mapping[str, Any]) -> str:
    """Returns the lines of a file for systemd's EnvironmentFile."""
    escaped = {name: re.sub(r'(["\\`$])', r"\\\1", str(text)) for name, text in variables.items()}
    return "".join(f'{name}="{text}"\n' for name, text in sorted(escaped.items()))


def unit_instance(path: str) -> str:
    """Returns what `systemd-escape --path` prints for a normalized absolute path."""
    escaped = re.sub(
        rb"^\.|[^A-Za-z0-9:_./]",
        lambda found: b"\\x%02x" % found.group()[0],
        path.strip("/").encode(),
    )
    return escaped.decode().replace("/", "-")
