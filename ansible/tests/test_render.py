"""The files of a host, and which changes make a server restart."""

from typing import Any

import pytest
import tomllib
from sites import server, settings, site

from plugins.module_utils import quoting, stores
from plugins.modules.prepare import page_count
from plugins.plugin_utils.render import describe_cluster, describe_host, package_names
from plugins.plugin_utils.variables import Settings


def rendered(hosts: dict[str, Settings], name: str = "b") -> dict[str, Any]:
    return describe_host(name, hosts[name], describe_cluster(hosts))["server"]


def drop_in(hosts: dict[str, Settings]) -> str:
    return rendered(hosts)["files"][2]["content"]


def test_any_path_stays_one_toml_value() -> None:
    path = '/srv/it\'s "a" \\ b # é 🚀'
    config = tomllib.loads(rendered(site(log={"path": path}))["config"])
    assert config["log"] == {"path": path}


def test_required_encryption_applies_to_servers_and_clients() -> None:
    config = tomllib.loads(rendered(site(encryption="required"))["config"])
    assert config["auth"]["encryption"] == config["client"]["encryption"] == "required"
    assert "encryption" not in rendered(site())["config"]


def test_fence_table_exists_only_with_a_command() -> None:
    assert "fence" not in tomllib.loads(rendered(site())["config"])
    command = ["/opt/power off", "{host}"]
    config = tomllib.loads(rendered(site(fence_command=command, fence_timeout="2m"))["config"])
    assert config["fence"] == {"command": command, "timeout": "2m"}


def test_only_the_founders_temporary_file_can_create_a_cluster() -> None:
    first = rendered(site(), "a")
    assert tomllib.loads(first["config"])["cluster"] == {
        "join": ["192.0.2.2:7400", "192.0.2.3:7400"]
    }
    assert tomllib.loads(first["founder_config"])["cluster"] == {
        "geometry": "2+1",
        "expected_nodes": 3,
    }


def test_expected_nodes_omit_witnesses_and_yield_to_variables() -> None:
    def expected(hosts: dict[str, Settings]) -> Any:
        return tomllib.loads(rendered(hosts)["founder_config"])["cluster"].get("expected_nodes")

    hosts = site()
    hosts["c"] = {**hosts["c"], "witness": True}
    assert expected(hosts) == 2
    assert expected(site(expected_nodes=110)) == 110
    assert expected(site(partitions=12)) is None


def test_domain_is_optional_and_a_change_restarts_the_server() -> None:
    without, named = rendered(site()), rendered(site(domain=7))
    assert "domain" not in without["config"]
    assert tomllib.loads(named["config"])["node"]["domain"] == "7"
    assert named["digest"] != without["digest"]


def test_slice_applies_to_the_server_and_its_tools_and_quotas_become_bytes() -> None:
    found = rendered(site(slice=2, quotas={"climate": "2GiB", "7": 5000000}))
    config = tomllib.loads(found["config"])
    assert config["node"]["slice"] == config["client"]["slice"] == "2"
    assert found["quotas"] == {"climate": 2 << 30, "7": 5000000}


def test_qos_rules_get_the_form_that_the_cluster_lists() -> None:
    entry = {"node": "Login1.site", "bandwidth": "2MiB/s", "operations": "2k", "weight": 3}
    entries = [entry, {"user": 0, "network": "unlimited"}]
    [rule, exemption] = rendered(site(qos_rules=entries))["qos_rules"]
    assert list(rule.values()) == ["node", "login1", 2 << 20, 2000, None, None, 3.0]
    assert (exemption["name"], exemption["network"]) == ("0", -1)


def test_further_keys_join_their_tables() -> None:
    cluster = {"cluster": {"sync_threshold": "never"}}
    found = rendered(site(server_settings={"node": {"restart": False}, "new": {"a": 1}, **cluster}))
    for name in ("config", "founder_config"):
        expected = tomllib.loads(rendered(site())[name])
        expected["node"]["restart"] = False
        expected["cluster"]["sync_threshold"] = "never"
        assert tomllib.loads(found[name]) == {**expected, "new": {"a": 1}}
    assert drop_in(site(server_settings=cluster)) == drop_in(site())


def test_connection_limits_reach_servers_and_clients() -> None:
    network = {"fallback": False, "idle_timeout": "1h", "queue_pairs": 60000}
    hosts = site(server_settings={"network": network})
    hosts["b"] = {**settings(["client"], client_settings={"connect_rate": 500000}), **hosts["b"]}
    config = tomllib.loads(rendered(hosts)["config"])
    assert (config["network"], config["client"]["connect_rate"]) == (network, 500000)


def test_munge_is_on_and_metrics_stay_local_by_default() -> None:
    config = tomllib.loads(rendered(site(metrics=True))["config"])
    assert config["auth"]["method"] == config["client"]["auth"] == "munge"
    assert config["metrics"] == {"enabled": True, "listen": "127.0.0.1:9740"}


@pytest.mark.parametrize(
    "variables",
    [
        {"buffers": "1GiB"},
        {"server_settings": {"node": {"restart": False}}},
        {"rails": [{"address": "192.0.2.7", "trusted": True}]},
        {"server_environment": {"A": "1"}},
    ],
)
def test_setting_that_is_read_at_start_needs_a_restart(variables: dict[str, Any]) -> None:
    assert drop_in(site(**variables)) != drop_in(site())


def test_new_node_device_or_log_level_needs_no_restart() -> None:
    hosts = site(log_level="debug", devices=[{"path": "/dev/data0"}, {"path": "/dev/data1"}])
    assert drop_in({**hosts, "d": server(4)}) == drop_in(site())


def test_only_user_space_drivers_get_huge_pages() -> None:
    assert rendered(site())["huge_page_bytes"] == 0
    assert rendered(site(log={"pci": "0000:01:00.0"}))["huge_page_bytes"] == 384 << 20


def test_nvme_over_rdma_needs_the_verbs_packages() -> None:
    for transport, is_needed in (("tcp", False), ("rdma", True)):
        host = server(1, log={"nvmeof": f"{transport}://192.0.2.9:4420/nqn.a"})
        assert ("verbs" in package_names(host, has_client_verbs=False)) == is_needed


def test_driver_gets_a_large_huge_page_of_its_own() -> None:
    server = rendered(site(log={"pci": "0000:01:00.0"}))
    sizes = server["huge_page_bytes"], server["driver_bytes"]
    assert [page_count(*sizes, mib << 20) for mib in (2, 512)] == [192, 2]


def test_systemd_quoting() -> None:
    assert quoting.unit_word('/a "b" 100%') == r'"/a \"b\" 100%%"'
    assert quoting.environment_file({"A": '$b "c"'}) == 'A="\\$b \\"c\\""\n'
    assert quoting.unit_instance("/.mnt/a-b é") == r"\x2emnt-a\x2db\x20\xc3\xa9"


def test_failed_device_is_replaced_in_its_slot() -> None:
    reported = [
        {"device": 1, "name": "/a", "given_up": True},
        {"device": 2, "name": "/b", "given_up": False},
        {"device": 3, "name": "0000:5e:00.0/ns2", "given_up": False, "provider": "vfio"},
    ]
    new, old = stores.compare(["/a", "/b"], reported)
    assert (new, [device["device"] for device in old]) == (["/a"], [1, 3])
    assert stores.table_of(old[1]) == {"pci": "0000:5e:00.0", "namespace": 2, "driver": "vfio"}
