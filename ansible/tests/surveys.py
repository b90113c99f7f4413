"""Builds the hosts' surveys for the unit tests."""

from typing import Any

from sites import site

from plugins.plugin_utils.planning import Situation
from plugins.plugin_utils.render import describe_cluster

# The identities of a server of release 0.5, and of a newer one.
OLD = {"is_old": True, "public_key": None, "pinned_key": None, "problem": None}
NEW = {"is_old": False, "public_key": "public", "pinned_key": "public", "problem": None}
ALL = ("a", "b", "c", "x")


def survey(munge: str | None, cluster: str | None, **server: Any) -> dict[str, Any]:
    state = {
        "running": cluster is not None,
        "has_marker": cluster is not None,
        "has_bfs": True,
        "auth": "munge",
        "encryption": None,
        "identity": NEW,
        "matches_pin": cluster is not None,
        "unit_path": "",
        "missing_addresses": [],
        "not_blank": [],
        "unlisted_devices": [],
    }
    keys = {"munge": munge, "cluster": cluster}
    return {
        "fingerprints": keys,
        "config": "managed",
        "clock_offset": 0,
        "server": {**state, **server},
    }


def situation(munge: str | None, cluster: str | None, **hosts: Any) -> Situation:
    """A host that is None does not reply."""
    client = {"fingerprints": {"munge": munge}, "config": "managed", "clock_offset": 0}
    surveys = {**{name: survey(munge, cluster) for name in "abc"}, "x": client, **hosts}
    surveys = {name: found for name, found in surveys.items() if found}
    return Situation("deploy", describe_cluster(site()), surveys, ALL)
