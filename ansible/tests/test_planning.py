"""The decisions that protect an existing cluster and its keys."""

from typing import Any

import pytest
from surveys import situation, survey

from plugins.plugin_utils.planning import Situation, plan, problems


def sources(now: Situation) -> dict[str, tuple[str, bool]]:
    assert problems(now) == []
    return {t["name"]: (t["source"], "random_bytes" in t) for t in plan(now)["transfers"]}


def test_fresh_site_creates_a_cluster_and_both_keys() -> None:
    now = situation(None, None)
    assert sources(now) == {"munge": ("a", True), "cluster": ("a", True)}
    assert plan(now)["creates_cluster"]


def test_munge_key_of_a_client_is_adopted() -> None:
    now = situation(None, None, x={"fingerprints": {"munge": "site"}, "clock_offset": 0})
    assert sources(now)["munge"] == ("x", False)


def test_replaced_first_node_joins_with_the_existing_keys() -> None:
    now = situation("m", "k", a=survey(None, None, has_marker=True))
    now.selected = ["a"]
    assert sources(now) == {"munge": ("b", False), "cluster": ("b", False)}
    assert not plan(now)["creates_cluster"]


def test_cluster_is_not_created_from_some_of_its_servers() -> None:
    limited = situation(None, None)
    limited.selected = ["a"]
    assert "left out: b, c" in problems(limited)[0]
    assert "left out: c" in problems(situation(None, None, c=None))[0]


def test_key_is_not_created_while_its_holders_are_unreachable() -> None:
    now = situation("m", None, a=survey("m", None, has_marker=True), b=None, c=None)
    assert "no host that replied has a cluster key" in problems(now)[0]


@pytest.mark.parametrize(
    ("host", "message"),
    [
        (survey("other", "k"), "the munge keys differ: one is on a, c, x; another on b"),
        (survey("m", "other"), "the cluster keys differ"),
        (survey("m", "k", has_marker=False), "b: the cluster's backing file system is not mounted"),
        (survey("m", "k", auth="key"), "run shutdown.yml first"),
        (survey("m", "k", not_blank=["/dev/data0"]), "b: /dev/data0 contains data"),
        (survey("m", "k", unlisted_devices=["/dev/old"]), "replace_device.yml"),
        (survey("m", "k", missing_addresses=["192.0.2.2"]), "no interface has"),
        (survey("m", "k", unit_path="/etc/systemd/system/bbd.service"), "hides the packaged unit"),
        ({**survey("m", "k"), "clock_offset": 400}, "the clock of b is 400 s ahead"),
    ],
)
def test_unready_host_is_refused(host: dict[str, Any], message: str) -> None:
    [problem] = problems(situation("m", "k", b=host))
    assert message in problem


def test_reinstalled_host_may_keep_its_devices() -> None:
    host = survey(None, None, has_marker=True, not_blank=["/dev/log0", "/dev/data0"])
    assert problems(situation("m", "k", b=host)) == []


def test_given_munge_key_replaces_no_other() -> None:
    now = situation("m", "k")
    now.given_munge_key = "given"
    assert "another on burstbay_munge_key_file" in problems(now)[0]


def test_shutdown_tolerates_a_dead_server_but_no_limit() -> None:
    now = situation("m", "k", c=None)
    now.operation = "shutdown"
    assert problems(now) == []
    now.selected = ["a", "b"]
    assert "left out: c" in problems(now)[0]


def test_upgrade_needs_all_servers() -> None:
    now = situation("m", "k", c=None)
    now.operation = "upgrade"
    assert problems(now) == ["c is unreachable, so no server can stop"]
