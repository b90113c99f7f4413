"""Parses sizes and addresses as the server does."""

from __future__ import annotations

import ipaddress
import re
from fractions import Fraction

MIB = 1 << 20


def size_bytes(text: str) -> int:
    """Parses `4GiB`, `4G` (binary) or `4GB` (decimal). Raises ValueError."""
    found = re.fullmatch(r"(\d+(?:\.\d+)?) *(?:([kmgtp])(ib|b|)|b?)", text.strip().lower())
    if found is None:
        raise ValueError(f"'{text}' is not a size such as 512MiB or 1.5TB")
    number, prefix, unit = found.groups()
    power = "kmgtp".index(prefix) + 1 if prefix else 0
    return int(Fraction(number) * (1000 if unit == "b" else 1024) ** power)


def host_name(text: str, *, allow_name: bool = True) -> str:
    """Returns the usual spelling of one machine's address or name. Raises ValueError."""
    try:
        address = ipaddress.ip_address(text)
    except ValueError:
        is_name = re.fullmatch(r"(?![\d.]+$)\w([\w.-]*\w)?", text, re.ASCII)
        if allow_name and is_name:
            return text.lower()
        wanted = "an IP address or a host name" if allow_name else "an IP address"
        raise ValueError(f"'{text}' is not {wanted}, without a port") from None
    if address.is_unspecified or address.is_multicast:
        raise ValueError(f"{text} is not the address of one machine")
    return str(address)


def endpoint(host: str, port: int) -> str:
    """Returns HOST:PORT, with brackets around an IPv6 address."""
    name = host_name(host)
    return f"[{name}]:{port}" if ":" in name else f"{name}:{port}"
