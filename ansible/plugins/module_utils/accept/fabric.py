"""The rate of each rail (step 2), and the path that the payload takes (step 8)."""

import contextlib
import glob
import json
import re
import subprocess
import time
from typing import Dict, Iterator, List, NamedTuple

from ..host import POLL_SECONDS, Host, HostError, Json
from .machine import attribute
from .results import Results, SkipError, require

# Headers take about a tenth of a RoCE link with the smallest usual MTU.
LINK_SHARE_MIN = 0.8
# IP carries the cluster map and ssh. A rail with less than this share of its part is unused.
PAYLOAD_SHARE = 0.1
TOOL_SECONDS = "60"
CONNECT_SECONDS = 10
# Soft-RoCE counts only packets, which have at most this payload.
PACKET_BYTES = 4096
CLASSES = "/sys/class"


class Port(NamedTuple):
    adapter: str
    number: str

    def read(self, name: str) -> str:
        return attribute(f"{CLASSES}/infiniband/{self.adapter}/ports/{self.number}/{name}")

    def gigabits(self) -> float:
        return float(self.read("rate").partition(" ")[0] or 0)

    def counted_bytes(self, is_sent: bool) -> int:
        words = self.read("counters/port_xmit_data" if is_sent else "counters/port_rcv_data")
        packets = self.read("hw_counters/sent_pkts" if is_sent else "hw_counters/rcvd_pkts")
        return int(words) * 4 if words.isdigit() else int(packets or 0) * PACKET_BYTES


def port_of(interface: str) -> Port:
    """A RoCE port names its interfaces. The address of an IPoIB one ends with its port's GUID."""
    guid = attribute(f"{CLASSES}/net/{interface}/address").replace(":", "")[24:]
    for path in sorted(glob.glob(f"{CLASSES}/infiniband/*/ports/*")):
        adapter, _, number = path.split("/")[-3:]
        port = Port(adapter, number)
        names = map(attribute, glob.glob(f"{path}/gid_attrs/ndevs/*"))
        if (guid and port.read("gids/0").replace(":", "").endswith(guid)) or interface in names:
            return port
    raise HostError(f"the route to the rail uses {interface}, which has no RDMA port")


def port_towards(host: Host, address: str) -> Port:
    # Without fibmatch, the route to one of the host's own addresses names the loopback interface.
    route = json.loads(host.run("ip", "-json", "route", "get", "fibmatch", address))[0]
    return port_of(route.get("dev") or route["nexthops"][0]["dev"])


def require_tools(host: Host, link: Json) -> None:
    if link["protocol"] != "verbs":
        raise SkipError("the rail uses TCP")
    if not (host.find("rping") and host.find("ib_read_bw")):
        raise SkipError("install perftest and rdmacm-utils (RHEL: librdmacm-utils)")


def ping_command(link: Json, side: str) -> List[str]:
    return ["rping", side, "-V", "-C", "100", "-a", link["address"], "-p", str(link["port"])]


def read_command(link: Json, port: Port) -> List[str]:
    place = ["-d", port.adapter, "-i", port.number, "-p", str(link["port"] + 1)]
    return ["ib_read_bw", "-R", "-F", "-D", "4", "--report_gbits", *place]


def listen(host: Host, results: Results, link: Json) -> Json:
    """Starts the tools' servers, which exit after one client or at their time limit."""
    with results.check(2, link["address"]) as row:
        require_tools(host, link)
        port = port_towards(host, link["address"])
        row["detail"] = f"{port.adapter} port {port.number}, {port.read('rate')}"
        for command in (ping_command(link, "-s"), read_command(link, port)):
            subprocess.Popen(
                ["timeout", TOOL_SECONDS, *command],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                start_new_session=True,
            )
        return {"gigabits": port.gigabits()}
    return {}


def connect(host: Host, command: List[str]) -> str:
    """Runs a tool's client. Its server may not listen yet."""
    deadline = time.monotonic() + CONNECT_SECONDS
    while True:
        try:
            return host.run("timeout", TOOL_SECONDS, *command)
        except HostError as error:
            is_rejected = re.search("REJECTED|Unexpected CM event", str(error))
            if not is_rejected or time.monotonic() > deadline:
                raise
        time.sleep(POLL_SECONDS)


def average_gigabits(output: str) -> float:
    found = re.search(r"BW average\[Gb/sec\](?s:.*?)\n\s*\d+\s+\d+\s+[\d.]+\s+([\d.]+)", output)
    if found is None:
        raise HostError(f"ib_read_bw printed no rate: {output}")
    return float(found[1])


def measure(host: Host, results: Results, link: Json, listener: Json) -> None:
    if "gigabits" not in listener:
        return
    with results.check(2, f"{link['address']} of {link['server']}") as row:
        require_tools(host, link)
        port = port_towards(host, link["address"])
        connect(host, ping_command(link, "-c"))
        rate = average_gigabits(connect(host, [*read_command(link, port), link["address"]]))
        limit = min(port.gigabits(), listener["gigabits"])
        row["rates"][f"rail for {link['traffic']}"] = rate * 1e9 / 8
        row["detail"] = f"{rate:g} of {limit:g} Gb/s"
        require(rate >= LINK_SHARE_MIN * limit, row["detail"])


def counters(ports: List[Port], is_sent: bool) -> Dict[str, int]:
    lines = attribute("/proc/net/netstat").splitlines()
    names, values = (line.split() for line in lines if line.startswith("IpExt:"))
    found = {"/".join(port): port.counted_bytes(is_sent) for port in ports}
    return {**found, "IP": int(values[names.index("OutOctets" if is_sent else "InOctets")])}


def judge_path(carried: Dict[str, int], payload: int) -> str:
    amounts = ", ".join(f"{name} {count / 1e6:.1f} MB" for name, count in carried.items())
    rails = [count for name, count in carried.items() if name != "IP"]
    require(sum(rails) >= payload, f"the rails carried less than the payload: {amounts}")
    require(min(rails) >= PAYLOAD_SHARE * payload / len(rails), f"a rail is unused: {amounts}")
    require(carried["IP"] <= PAYLOAD_SHARE * payload, f"IP carried payload: {amounts}")
    return amounts


@contextlib.contextmanager
def watch_path(host: Host, results: Results, run: Json, is_sent: bool) -> Iterator[None]:
    """Judges a client's counters around a copy of the tree."""
    paths = (path.split("/") for path in glob.glob(f"{CLASSES}/infiniband/*/ports/*"))
    before = counters([Port(path[-3], path[-1]) for path in paths], is_sent)
    yield
    with results.check(8, "write" if is_sent else "read") as row:
        if not run["rails"]:
            raise SkipError("the cluster has no verbs rail for clients")
        after = counters([port_towards(host, address) for address in run["rails"]], is_sent)
        carried = {name: count - before.get(name, 0) for name, count in after.items()}
        row["detail"] = judge_path(carried, run["bytes"])
