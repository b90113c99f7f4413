"""Compares keys without revealing them."""

import hashlib


def fingerprint(key: bytes) -> str:
    """Returns 48 bits of a hash: enough to notice a wrong key, and too few to identify one."""
    return hashlib.sha256(b"burstbay key fingerprint" + key).hexdigest()[:12]
