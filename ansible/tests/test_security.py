"""The pinned key and the methods of authentication, in the files and during an upgrade."""

from typing import Any

import pytest
import tomllib
from sites import server, settings, site
from surveys import NEW, OLD, situation, survey

from plugins.plugin_utils.planning import Situation, plan, problems, server_key
from plugins.plugin_utils.render import describe_cluster, describe_host
from plugins.plugin_utils.validation import check_host

CONFIG, PIN = "/etc/burstbay/bb.conf", "/etc/burstbay/server.pub"


def files(role: str, **variables: Any) -> dict[str, str]:
    hosts = {**site(**variables), "x": settings(["client"], **variables)}
    name = {"server": "b", "client": "x"}[role]
    described = describe_host(name, hosts[name], describe_cluster(hosts))
    return {file["path"]: file["content"] for file in described[role]["files"]}


@pytest.mark.parametrize("role", ["server", "client"])
@pytest.mark.parametrize(
    ("variables", "expected"),
    [
        ({}, {"auth": "munge"}),
        ({"encryption": "required"}, {"auth": "munge", "encryption": "required"}),
        ({"encryption": "preferred"}, {"auth": "munge", "encryption": "preferred"}),
        ({"encryption": "off"}, {"auth": "munge", "encryption": "preferred"}),
        ({"auth": "none"}, {}),
    ],
)
def test_client_table_suits_both_releases(
    role: str, variables: dict[str, Any], expected: dict[str, str]
) -> None:
    config = tomllib.loads(files(role, **variables)[CONFIG])
    keys = ("auth", "encryption", "server_key_file")
    assert {key: value for key, value in config["client"].items() if key in keys} == expected
    if role == "server":
        assert config["auth"]["method"] == variables.get("auth", "munge")
        assert config["auth"].get("encryption") == variables.get("encryption")
    else:
        assert config.get("auth") == ({"method": "none"} if "auth" in variables else None)


@pytest.mark.parametrize("role", ["server", "client"])
@pytest.mark.parametrize(
    "variables", [{"auth": "none"}, {"encryption": "preferred"}, {"encryption": "off"}]
)
def test_pin_is_removed_before_a_weaker_setting(role: str, variables: dict[str, Any]) -> None:
    written = files(role, **variables)
    assert list(written)[:2] == [PIN, CONFIG]
    assert written[PIN] == ""
    assert server_key({**describe_cluster(site()), **variables}, dict.fromkeys("abc", NEW)) is None
    assert PIN not in {**files(role), **files(role, encryption="required")}


@pytest.mark.parametrize(
    ("variables", "needs_trust"),
    [
        ({}, True),
        ({"encryption": "required"}, True),
        ({"encryption": "preferred"}, False),
        ({"encryption": "off"}, False),
        ({"auth": "none"}, False),
    ],
)
def test_verbs_rail_needs_trust_as_in_bbd(variables: dict[str, str], *, needs_trust: bool) -> None:
    rail = {"address": "192.0.2.9"}
    found = list(check_host(server(1, rails=[rail], **variables)))
    assert ["`trusted: true`" in problem for problem in found] == [True] * needs_trust
    assert list(check_host(server(1, rails=[{**rail, "trusted": True}], **variables))) == []


def test_first_pin_waits_for_the_last_server() -> None:
    cluster, unpinned = describe_cluster(site()), {**NEW, "pinned_key": None}
    assert server_key(cluster, {"a": unpinned, "b": unpinned, "c": OLD}) is None
    assert server_key(cluster, {"a": unpinned, "b": unpinned}) is None
    assert server_key(cluster, dict.fromkeys("abc", unpinned)) == "public"


def test_pin_stays_while_a_server_is_down_but_not_if_one_is_old() -> None:
    assert server_key(describe_cluster(site()), {"b": NEW}) == "public"
    assert server_key(describe_cluster(site()), {"a": OLD, "b": NEW}) is None


def test_pin_is_not_dropped_if_no_server_can_derive_it() -> None:
    broken = {**NEW, "public_key": None, "problem": "the key is too short"}
    assert server_key(describe_cluster(site()), {"a": broken, "b": NEW}) == "public"
    with pytest.raises(ValueError, match="a: the key is too short"):
        server_key(describe_cluster(site()), {"a": broken})


def cluster(operation: str, key: str | None = "k", **state: Any) -> Situation:
    now = situation("m", key, **{name: survey("m", key, **state) for name in "abc"})
    now.operation = operation
    return now


@pytest.mark.parametrize("running", [True, False])
def test_upgrade_without_authentication_names_both_choices(*, running: bool) -> None:
    now = cluster("upgrade", None, identity=OLD, auth="none", has_marker=True, running=running)
    [problem] = problems(now)
    assert "set burstbay_auth: none" in problem
    assert "shutdown.yml -e burstbay_unmount=false" in problem


def test_upgrade_may_keep_running_without_authentication() -> None:
    now = cluster("upgrade", identity=OLD, auth="none")
    now.cluster["auth"] = "none"
    assert problems(now) == []
    assert not plan(now)["enables_munge"]


def test_deploy_gives_munge_and_a_key_to_stopped_servers() -> None:
    now = cluster("deploy", None, identity=OLD, auth="none", has_marker=True)
    assert problems(now) == []
    assert plan(now)["enables_munge"]
    assert [transfer["name"] for transfer in plan(now)["transfers"]] == ["cluster"]


@pytest.mark.parametrize(
    ("operation", "identity", "change", "message"),
    [
        ("upgrade", OLD, (None, None), None),
        ("upgrade", OLD, ("off", None), None),
        ("upgrade", OLD, ("required", "required"), None),
        ("upgrade", OLD, (None, "required"), "remove burstbay_encryption for this upgrade"),
        ("deploy", OLD, (None, None), None),
        ("deploy", OLD, (None, "required"), "preferred first"),
        ("deploy", OLD, ("required", None), "preferred first"),
        ("deploy", NEW, (None, "required"), None),
        ("deploy", NEW, ("required", None), None),
        ("deploy", NEW, (None, "off"), "preferred first"),
        ("deploy", NEW, ("off", None), "preferred first"),
        ("deploy", NEW, ("preferred", None), None),
    ],
)
def test_servers_must_reach_each_other_while_the_encryption_changes(
    operation: str, identity: dict[str, Any], change: tuple[str, str], message: str | None
) -> None:
    running, wanted = change
    now = cluster(operation, identity=identity, encryption=running)
    now.cluster["encryption"] = wanted
    found = problems(now)
    assert message in found[0] if message else found == []


def test_interrupted_upgrade_can_continue() -> None:
    now = cluster("upgrade", identity=OLD)
    now.servers["a"]["identity"] = NEW
    assert problems(now) == []


def test_upgrade_overwrites_no_file_that_was_written_by_hand() -> None:
    now = cluster("upgrade", identity=OLD)
    now.surveys["x"]["config"] = "manual"
    now.servers["b"].update(auth=None, running=False)
    [problem] = problems(now)
    assert "b, x. Run deploy.yml first" in problem


def test_client_can_be_upgraded_while_a_server_is_down() -> None:
    now = situation("m", "k", c=None)
    now.operation, now.selected = "upgrade", ["x"]
    assert problems(now) == []


def test_cluster_key_changes_only_while_the_servers_are_stopped() -> None:
    changed = {**NEW, "public_key": "other"}
    removed = cluster("deploy", None, running=True, has_marker=True)
    assert "while these servers ran" in problems(cluster("deploy", identity=changed))[0]
    assert "while these servers ran" in problems(removed)[0]
    # The servers are stopped, or were restarted by hand and no longer match the pin.
    for running in (False, True):
        now = cluster("deploy", identity=changed, running=running, matches_pin=False)
        assert problems(now) == []
        assert server_key(now.cluster, plan(now)["identities"]) == "other"
