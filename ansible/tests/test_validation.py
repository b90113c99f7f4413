"""Mistakes in an inventory are named, before any host is contacted."""

from typing import Any

import pytest
from sites import server, settings, site

from plugins.plugin_utils.validation import check_cluster, check_host
from plugins.plugin_utils.values import endpoint, size_bytes
from plugins.plugin_utils.variables import resolve

FABRIC = "tcp://192.0.2.9:4420/nqn.2016-06.io.spdk:cnode1"


@pytest.mark.parametrize(
    ("variables", "message"),
    [
        ({"address": "0.0.0.0"}, "not the address of one machine"),
        ({"address": "192.0.2.1:7400"}, "without a port"),
        ({"address": "192.0.2.300"}, "is not an IP address"),
        ({"port": 70000}, "burstbay_port must be 1 to 65535"),
        ({"rails": [{"address": "ib0", "trusted": True}]}, "burstbay_rails[0].address"),
        ({"rails": [{"address": "192.0.2.7", "port": 0, "protocol": "tcp"}]}, "port must be 1 to"),
        ({"devices": []}, "burstbay_devices is empty"),
        ({"witness": True}, "a witness stores no data"),
        ({"devices": [{"path": "/dev/log0"}]}, "/dev/log0 is listed twice"),
        ({"devices": [{"pci": "0000:5E:00.0"}, {"pci": "0000:5e:00.0", "namespace": 1}]}, "twice"),
        ({"devices": [{"pci": 1080.0}]}, "in quotes"),
        ({"log": {"pci": "0000:01:00.0", "path": "/a"}}, "exactly one of"),
        ({"log": {"pci": "0000:01:00.0", "size": "1GiB"}}, "size applies only to path"),
        ({"log": {"path": "/a", "driver": "spdk"}}, "apply only to pci and nvmeof"),
        ({"log": {"nvmeof": FABRIC, "driver": "vfio"}}, "needs the driver spdk"),
        ({"log": {"path": "/a", "size": "1MiB"}}, "at least 64 MiB"),
        ({"log": {"path": "log"}}, "must be an absolute path"),
        ({"log": {"path": "/a\n[auth]"}}, "control character"),
        ({"bfs_path": "/scratch/"}, "a final '/'"),
        ({"buffers": "plenty"}, "is not a size"),
        ({"buffers": "64MiB", "shards": 1, "reactors": 4}, "at least 128 MiB"),
        ({"buffers": "128MiB", "shards": 3}, "at least 192 MiB"),
        ({"huge_pages": "128MiB"}, "burstbay_huge_pages must be at least 256 MiB"),
        ({"geometry": "17+1"}, "from 1+0 to 16+4"),
        ({"region": "64MB"}, "power of two"),
        ({"fence_delay": "20s"}, "need burstbay_fence_command"),
        ({"log_level": "verbose"}, "burstbay_log_level"),
        ({"auth": "none", "encryption": "required"}, "required needs munge"),
        ({"encryption": "required", "rails": [{"address": "192.0.2.9"}]}, "never encrypted"),
        ({"auth": "none", "admin_group": "wheel"}, "no effect without munge"),
        ({"server_environment": {"IM_STOP_ON_EJECTED": True}}, "a value in quotes"),
        ({"server_settings": {"restart": False}}, "must be a table of bb.conf"),
        ({"server_settings": {"device": {"path": "/a"}}}, "use burstbay_devices"),
        ({"server_settings": {"cluster": {"join": []}}}, "cluster.join is managed"),
        ({"server_settings": {"auth": {"method": "none"}}}, "auth.method is managed"),
        ({"server_settings": {"node": {"a = 1 #": 1}}}, "needs a plain name"),
        ({"domain": "-rack"}, "burstbay_domain must be"),
        ({"slice": "a b"}, "burstbay_slice must be"),
        ({"quotas": {"climate": "plenty"}}, "burstbay_quotas.climate"),
        ({"quotas": {"climate": 0}}, "at least 1 MiB"),
        ({"qos_rules": [{"user": "a", "bandwidth": 200}]}, "entry 1: bandwidth must be at least"),
        ({"qos_rules": [{"user": "a", "bandwith": "1G"}]}, "unknown key 'bandwith'"),
        ({"qos_rules": [{"user": "a", "job": 1, "weight": 2}]}, "exactly one of"),
        ({"qos_rules": [{"user": ["a", "b"], "weight": 2}]}, "needs one name"),
        ({"qos_rules": [{"cluster": True, "weight": 2}]}, "only bfs_bandwidth"),
        ({"qos_rules": [{"default_job": True}]}, "needs a limit or a weight"),
        ({"version": "0.1.0"}, "VERSION-RELEASE"),
    ],
)
def test_mistake_of_one_host_is_reported(variables: dict[str, Any], message: str) -> None:
    [problem] = check_host(server(1, **variables))
    assert message in problem


@pytest.mark.parametrize(
    ("variables", "message"),
    [
        ({"address": "192.0.2.1"}, "192.0.2.1:7400 is used more than once: by a and b"),
        ({"rails": [{"address": "192.0.2.2", "protocol": "tcp"}]}, "used more than once"),
        ({"bfs_path": "/lustre"}, "a has /scratch, b has /lustre"),
        ({"server_settings": {"cluster": {"sync_threshold": 9}}}, "cluster must be the same"),
        ({"auth": "none"}, "burstbay_auth must be the same"),
        ({"quotas": {"climate": "1TB"}}, "burstbay_quotas must be the same"),
    ],
)
def test_conflict_between_hosts_is_reported(variables: dict[str, Any], message: str) -> None:
    [problem] = check_cluster(site(**variables))
    assert message in problem


def test_valid_site_has_no_problems() -> None:
    rail = {"address": "2001:db8::2", "trusted": True}
    hosts = site(address="2001:db8::2", rails=[rail], log={"nvmeof": FABRIC})
    assert [problem for host in hosts.values() for problem in check_host(host)] == []
    assert list(check_cluster(hosts)) == []


def test_cluster_needs_devices_for_its_parity() -> None:
    assert "no host with data devices" in next(check_cluster({"x": settings(["client"])}))
    assert "at least 2 data devices" in next(check_cluster({"a": server(1)}))


def test_slice_of_a_client_needs_a_server() -> None:
    hosts = {**site(slice="gpu"), "x": settings(["client"], slice="cpu")}
    assert list(check_cluster(hosts)) == [
        "x: no server with data devices has the burstbay_slice cpu"
    ]


def test_mount_must_not_be_within_the_backing_file_system() -> None:
    hosts = {**site(), "x": settings(["client"], mount_point="/scratch/bb")}
    assert "overlaps" in next(check_cluster(hosts))


def test_only_a_client_may_mount_over_the_backing_file_system() -> None:
    hosts = {**site(), "x": settings(["client"], mount_point="/scratch")}
    assert not list(check_cluster(hosts))
    server = next(host for host in hosts.values() if "server" in host["roles"])
    server["mount_point"] = "/scratch"
    assert "a server must see" in next(check_cluster(hosts))


def test_unknown_variable_gets_a_suggestion() -> None:
    _, problems = resolve({"burstbay_mountpoint": "/bb"}, ["client"])
    assert "did you mean burstbay_mount_point?" in problems[0]


def test_values_have_the_servers_spelling() -> None:
    assert [size_bytes(text) for text in ("4096", "1.5 GiB", "2g", "1MB")] == [
        4096,
        3 << 29,
        2 << 30,
        10**6,
    ]
    assert endpoint("2001:DB8:0::B", 7400) == "[2001:db8::b]:7400"
