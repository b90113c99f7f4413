"""Plans a run of the acceptance procedure, and renders its report."""

from __future__ import annotations

import statistics
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence

from ..module_utils.accept.results import FAILED, PASSED, SKIPPED
from .render import Json
from .values import size_bytes
from .variables import Settings

STEPS = {
    2: "fabric",
    4: "devices",
    5: "cluster",
    6: "idle",
    7: "data",
    8: "path",
    10: "process failure",
    13: "sync",
}
NOT_REACHED = "not reached"
SLOW_SHARE = 0.8
# The default port of perftest. Consecutive links differ, because a failed one leaves its listeners.
FIRST_PORT = 18515
SERVERS_WITH_A_SPARE = 3


def links(servers: Mapping[str, Settings], clients: Sequence[str]) -> list[Json]:
    """Pairs the hosts, so that each rail of each server and each client is measured."""
    names = list(servers)
    found: list[Json] = []
    for at in range(max(len(names), len(clients))):
        server = names[at % len(names)]
        for rail in servers[server]["rails"]:
            is_internal = rail["traffic"] == "servers"
            if is_internal and at >= len(names):
                continue
            peer = server if is_internal else clients[at % len(clients)]
            if peer == server:
                peer = names[(at + 1) % len(names)]
            port = FIRST_PORT + 2 * (len(found) % 100)
            found.append({**rail, "server": server, "peer": peer, "port": port})
    return found


def plan(hosts: Mapping[str, Settings], name: str, *, creates_cluster: bool) -> Json:
    """Raises ValueError if the procedure must not run."""
    servers = {key: host for key, host in hosts.items() if "server" in host["roles"]}
    clients = [key for key, host in hosts.items() if "client" in host["roles"]]
    storing = [key for key, host in servers.items() if not host["witness"]]
    first = servers[storing[0]]
    is_allowed = all(host["accept_destructive"] for host in servers.values())
    if not clients:
        raise ValueError("the procedure needs a host of burstbay_clients")
    if creates_cluster and not is_allowed:
        raise ValueError(
            "steps 4 and 5 overwrite and format the devices; "
            "set burstbay_accept_destructive to true"
        )
    pairs = links(servers, clients)
    skips = {}
    if not pairs:
        skips["fabric"] = "the servers have no rails"
    if not creates_cluster:
        skips["devices"] = "the devices are already formatted"
    if not is_allowed:
        skips["process failure"] = "burstbay_accept_destructive is not set"
    elif len(servers) < SERVERS_WITH_A_SPARE or first["geometry"].endswith("+0"):
        skips["process failure"] = "it needs three servers and parity"
    rails = [r for r in first["rails"] if r["protocol"] == "verbs" and r["traffic"] != "servers"]
    size = first["accept_size"]
    return {
        "hosts": list(hosts),
        "server": storing[0],
        "links": pairs,
        "skips": skips,
        "writers": {client: clients[at - 1] for at, client in enumerate(clients)},
        "reports": first["accept_reports"] or ".",
        "run": {
            "name": name,
            "bytes": size_bytes(size) if size else 4 * size_bytes(first["buffers"]),
            "local": first["accept_directory"],
            "backing": f"{first['bfs_path']}/{name}",
            "stop_file": f"/run/{name}.stop",
            "rails": [rail["address"] for rail in rails],
            "idle_seconds": first["accept_idle_seconds"],
            "timeout": first["timeout"],
        },
    }


def summary(rows: Sequence[Json], skips: Mapping[str, str]) -> list[list[str]]:
    """Returns each step's title, its result, and the reasons for skipping any of it."""
    lines = []
    for number, name in STEPS.items():
        own = [row for row in rows if row["step"] == number]
        results = {row["result"] for row in own}
        reasons = sorted({row["detail"] for row in own if row["result"] == SKIPPED})
        if FAILED in results:
            result = FAILED
        elif PASSED in results:
            result = "partly run" if reasons else PASSED
        else:
            result = SKIPPED if reasons or name in skips else NOT_REACHED
        lines.append([f"{number}. {name}", result, skips.get(name, "; ".join(reasons))])
    return lines


def _rate(bytes_per_second: float) -> str:
    return f"{bytes_per_second / 1e6:.1f} MB/s"


def slow(rows: Sequence[Json]) -> list[list[str]]:
    """Returns the rates that are well below the median of their kind."""
    lines = []
    for kind in sorted({kind for row in rows for kind in row["rates"]}):
        alike = [row for row in rows if kind in row["rates"]]
        median = statistics.median_high(row["rates"][kind] for row in alike)
        lines += [
            [kind, row["host"], row["subject"], _rate(row["rates"][kind]), _rate(median)]
            for row in alike
            if row["rates"][kind] < SLOW_SHARE * median
        ]
    return lines


def _section(title: str, header: Sequence[str], lines: Sequence[Sequence[str]]) -> str:
    def line(cells: Iterable[str]) -> str:
        escaped = (" ".join(cell.split()).replace("|", r"\|") for cell in cells)
        return f"| {' | '.join(escaped)} |\n"

    table = "".join(map(line, [header, ["---"] * len(header), *lines])) if lines else "None.\n"
    return f"\n## {title}\n\n{table}"


def _checks(title: str, rows: Iterable[Json]) -> str:
    lines = []
    for row in sorted(rows, key=lambda row: (row["step"], row["host"])):
        rates = [f"{kind} {_rate(rate)}" for kind, rate in row["rates"].items()]
        detail = "; ".join(filter(None, [*rates, row["detail"]]))
        lines.append([str(row["step"]), row["host"], row["subject"], row["result"], detail])
    return _section(title, ["step", "host", "subject", "result", "details"], lines)


def report(
    planned: Json, outputs: Mapping[str, Sequence[Json]], remaining: Sequence[str]
) -> tuple[str, list[str]]:
    """Returns the report of each host's task results, and the parts that have not passed."""
    rows, hosts_with = [], defaultdict(set)
    for host, results in outputs.items():
        for result in results:
            rows += [{**row, "host": host} for row in result.get("rows", ())]
            for version in result.get("versions", ()):
                hosts_with[version].add(host)
    steps = summary(rows, planned["skips"])
    problems = [title for title, result, _ in steps if result in (FAILED, NOT_REACHED)]
    problems += [f"{host} dropped out" for host in planned["hosts"] if host not in remaining]
    verdict = f"Not passed: {', '.join(problems)}." if problems else "No step failed."
    versions = [[name, ", ".join(sorted(hosts_with[name]))] for name in sorted(hosts_with)]
    rates = ["kind", "host", "subject", "rate", "median"]
    parts = [
        f"# {planned['run']['name']}\n\n{verdict} Steps 1, 3, 9, 11, 12 and 14 are manual.\n",
        _section("Steps", ["step", "result", "reason for skipping"], steps),
        _checks("Failures", (row for row in rows if row["result"] == FAILED)),
        _section("Slow devices, rails and clients", rates, slow(rows)),
        _section("Versions", ["version", "hosts"], versions),
        _checks("All checks", rows),
    ]
    return "".join(parts), problems
