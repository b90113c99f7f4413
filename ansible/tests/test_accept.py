"""The decisions and the report of the playbook accept."""

import json
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from sites import server, settings

from plugins.module_utils.accept import copies, fabric, machine, servers
from plugins.module_utils.accept.results import Results
from plugins.module_utils.host import HostError, Json, Output
from plugins.plugin_utils import acceptance

PCI = {"pci": "0000:5e:00.0", "driver": "spdk", "namespace": 2}
EMPTY = {
    "health": "healthy",
    "problems": [],
    "nodes": [{"state": "active", "reachable": True}, {"state": "left", "reachable": False}],
    "bytes": {"dirty": 0, "pending": 0, "clean": 0, "deletable": 9},
    "unpublished_names": 0,
    "stranded": {"files": 0},
}


def plan(clients: str = "xy", *, is_new: bool = False, **variables: Any) -> Json:
    hosts = {name: server(number, **variables) for number, name in enumerate("abc", start=1)}
    hosts |= {name: settings(["client"]) for name in clients}
    return acceptance.plan(hosts, "run", creates_cluster=is_new)


def row(step: int, result: str = "passed", detail: str = "", **rates: float) -> Json:
    return {"step": step, "subject": "part", "result": result, "detail": detail, "rates": rates}


def test_destructive_steps_need_the_variable() -> None:
    with pytest.raises(ValueError, match="burstbay_accept_destructive"):
        plan(is_new=True)
    assert set(plan()["skips"]) == {"fabric", "devices", "process failure"}
    assert set(plan(accept_destructive=True)["skips"]) == {"fabric", "devices"}
    assert set(plan(is_new=True, accept_destructive=True)["skips"]) == {"fabric"}
    assert "process failure" in plan(accept_destructive=True, geometry="1+0")["skips"]


def test_each_client_reads_the_tree_of_another() -> None:
    assert plan("xyz")["writers"] == {"x": "z", "y": "x", "z": "y"}
    with pytest.raises(ValueError, match="burstbay_clients"):
        plan("")


def test_links_cover_every_rail_and_client() -> None:
    rails = [{"address": "198.51.100.1"}, {"address": "203.0.113.1", "traffic": "servers"}]
    planned = plan("wxyz", rails=rails)
    pairs = [link["server"] + link["peer"] for link in planned["links"]]
    assert pairs == ["aw", "ab", "bx", "bc", "cy", "ca", "az"]
    assert planned["run"]["rails"] == ["198.51.100.1"]


@pytest.mark.parametrize(
    "change",
    [
        *({"bytes": {**EMPTY["bytes"], kind: 1}} for kind in ("dirty", "pending", "clean")),
        {"unpublished_names": 1},
        {"stranded": {"files": 1}},
        {"health": None, "nodes": []},
        {"nodes": [{"state": "active", "reachable": False}]},
    ],
)
def test_cluster_that_may_hold_data_is_refused(change: Json) -> None:
    assert servers.obstacle(EMPTY) is None
    assert servers.obstacle(EMPTY | change)


@pytest.mark.parametrize(("provider", "celsius"), [("vfio", 40), ("spdk", None), ("spdk", -273)])
def test_wrong_provider_or_temperature_fails(provider: str, celsius: int) -> None:
    assert servers.judge_device(PCI, "spdk", {"temperature_celsius": 40}) == "spdk, 40 C"
    with pytest.raises(HostError):
        servers.judge_device(PCI, provider, {"temperature_celsius": celsius})


@pytest.mark.parametrize(
    ("ratio", "dmesg", "expected"),
    [
        ({"median": 0.9}, "DMAR: Default domain", ["passed", "passed"]),
        ({"median": 0.89}, "DMAR: DRHD: handling fault status reg 2", ["FAILED", "FAILED"]),
        (None, "AMD-Vi: Event logged [IO_PAGE_FAULT]", ["skipped", "FAILED"]),
    ],
)
def test_devices_are_judged_and_never_forced(ratio: Json, dmesg: str, expected: list[str]) -> None:
    own = {"contender": "spdk", "pattern": "write", "bytes": 4, "iops": {"median": 5}}
    reference = {**own, "contender": "spdk_nvme_perf", "iops": {"median": 6}, "ratio": None}
    host, results = Mock(), Results()
    host.run.return_value = json.dumps({"rows": [{**own, "ratio": ratio}, reference]})
    host.attempt.return_value = Output(0, dmesg, "")
    machine.devices(host, results, PCI, [])
    assert [line["result"] for line in results.rows] == expected
    assert results.rows[0]["rates"] == {"log write": 20}
    arguments = " ".join(host.run.call_args.args[1:])
    assert arguments == "--json --rounds=5 --namespace=2 --driver=spdk 0000:5e:00.0"


def test_ipoib_interface_leads_to_its_port(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name, text in {
        "net/ib1/address": "00:00:10:49:fe:80:00:00:00:00:00:00:00:02:c9:03:00:00:00:02",
        "net/eth0/address": "c9:03:00:00:00:02",
        "infiniband/mlx5_0/ports/1/gids/0": "fe80:0000:0000:0000:0002:c903:0000:0001",
        "infiniband/mlx5_1/ports/1/gids/0": "fe80:0000:0000:0000:0002:c903:0000:0002",
        "infiniband/mlx5_1/ports/1/counters/port_rcv_data": "25",
    }.items():
        (tmp_path / name).parent.mkdir(parents=True)
        (tmp_path / name).write_text(f"{text}\n")
    monkeypatch.setattr(fabric, "CLASSES", str(tmp_path))
    assert fabric.port_of("ib1").counted_bytes(is_sent=False) == 100
    with pytest.raises(HostError, match="no RDMA port"):
        fabric.port_of("eth0")


@pytest.mark.parametrize("change", [{"a": 49}, {"a": 100, "b": 1}, {"IP": 11}])
def test_payload_must_use_all_rails_and_not_ip(change: dict[str, int]) -> None:
    good = {"a": 50, "b": 50, "IP": 10}
    fabric.judge_path(good, 100)
    with pytest.raises(HostError):
        fabric.judge_path(good | change, 100)


def test_sync_detects_a_changed_and_a_missing_file(tmp_path: Path) -> None:
    copies.make_tree(tmp_path, 800)
    digest = copies.tree_digest(tmp_path)

    def result() -> str:
        results = Results()
        run = {"name": "run", "timeout": 1, "backing": tmp_path.parent}
        copies.sync(Mock(), results, run, tmp_path.name, digest)
        return results.rows[0]["result"]

    empty = tmp_path / str(copies.LARGE_FILES)
    empty.unlink()
    assert result() == "FAILED"
    empty.touch()
    assert result() == "passed"
    (tmp_path / "0").write_bytes(bytes(101))
    assert result() == "FAILED"


def test_report_has_failures_skips_slow_parts_and_missing_hosts() -> None:
    outputs = {
        "a": [{"rows": [row(5), row(6, "FAILED", "a|b\nc")]}, {"versions": ["bbd 1"]}],
        "b": [{"rows": [row(5, "skipped", "why"), row(6)]}, {"versions": ["bbd 1"]}],
        "x": [{"rows": [row(7, write=100e6, read=8e6), row(8)]}, {"skipped": True}],
        "y": [{"rows": [row(7, write=79e6, read=9e6)]}],
    }
    text, problems = acceptance.report(plan(), outputs, list(outputs))
    assert problems == ["6. idle", "13. sync", "c dropped out"]
    for line in (
        "| 4. devices | skipped | the devices are already formatted |",
        "| 5. cluster | partly run | why |",
        r"| 6 | a | part | FAILED | a\|b c |",
        "--- |\n| write | y | part | 79.0 MB/s | 100.0 MB/s |\n\n",
        "| bbd 1 | a, b |",
    ):
        assert line in text
