"""The versions of a host, and its devices (step 4)."""

import glob
import json
import os
import re
from typing import List

from ..host import Host, Json
from ..stores import name_of
from .results import Results, SkipError, require

BENCHMARK = "/usr/lib/burstbay/device-benchmark"
RATIO_MIN = 0.9
IOMMU_FAULT = r"(?m)^.*(?:DMAR:.*\bfault|AMD-Vi:.*Event logged|IO_PAGE_FAULT).*$"


def attribute(path: str) -> str:
    """Reads a file of sysfs, in which an unused entry is missing or gives an error."""
    try:
        with open(path, encoding="utf-8", errors="replace") as file:
            return file.read().strip()
    except OSError:
        return ""


def versions(host: Host, _results: Results) -> Json:
    """Must run before the controllers are bound to vfio-pci, which hides their names."""
    found = [f"Linux {os.uname().release}"]
    found += re.findall(r'PRETTY_NAME="(.*)"', attribute("/etc/os-release"))
    for pattern, model, version in (
        ("dmi/id", "product_name", "bios_version"),
        ("nvme/*", "model", "firmware_rev"),
        ("infiniband/*", "board_id", "fw_ver"),
    ):
        for device in glob.glob(f"/sys/class/{pattern}"):
            name = attribute(f"{device}/{model}") or os.path.basename(device)
            found.append(f"{name}, firmware {attribute(f'{device}/{version}') or 'unknown'}")
    found += [host.run(name, "--version").strip() for name in ("bbd", "bbctl") if host.find(name)]
    query = ["dpkg-query", "--show"] if host.find("dpkg-query") else ["rpm", "--query"]
    for package in ("rdma-core", "perftest"):
        output = host.attempt(*query, package)
        if output.status == 0 and output.stdout.strip() != package:
            found.append(output.stdout.strip())
    return {"versions": found}


def benchmark(host: Host, store: Json, role: str, row: Json) -> None:
    if store.get("size") and not os.path.exists(store["path"]):
        raise SkipError("the file does not exist before the format")
    target = store.get("path") or store.get("pci") or store["nvmeof"]
    keys = ["namespace", "driver"] if store.get("pci") else ["namespace"]
    options = [f"--{key}={store[key]}" for key in keys if store.get(key)]
    # Without --force, the benchmark refuses a device that is not blank.
    report = json.loads(host.run(BENCHMARK, "--json", "--rounds=5", *options, target))
    own = [run for run in report["rows"] if run["contender"] != "spdk_nvme_perf"]
    for run in own:
        row["rates"][f"{role} {run['pattern']}"] = run["iops"]["median"] * run["bytes"]
    ratios = [run["ratio"]["median"] for run in own if run["ratio"]]
    if ratios:
        row["detail"] = f"{min(ratios):.2f} of the rate of spdk_nvme_perf"
        require(min(ratios) >= RATIO_MIN, row["detail"])
    elif not store.get("path"):
        raise SkipError("measured, but the ratio needs spdk_nvme_perf in PATH")


def devices(host: Host, results: Results, log: Json, data: List[Json]) -> None:
    for store in (log, *data):
        with results.check(4, name_of(store)) as row:
            benchmark(host, store, "log" if store is log else "device", row)
    with results.check(4, "IOMMU"):
        output = host.attempt("dmesg")
        if output.status != 0:
            raise SkipError(output.stderr.strip())
        faults = re.findall(IOMMU_FAULT, output.stdout)
        require(not faults, "; ".join(faults[:3]))
