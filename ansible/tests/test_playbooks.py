"""Runs Ansible on the example inventory. No task here connects to a host."""

import json
import os
import subprocess
from pathlib import Path
from typing import Any

import pytest
from sites import site

from plugins.plugin_utils.render import describe_cluster, describe_host

COLLECTION = Path(__file__).parents[1]
EXAMPLE = COLLECTION / "inventories/ime140"
BBD = os.environ.get("BB_TEST_BBD", COLLECTION.parent / "target/debug/bbd")
RENDER = """
- import_playbook: burstbay.deploy.validate
- hosts: all
  gather_facts: false
  tasks:
    - debug:
        msg: "{{ bb.server }}"
"""


def run(*command: str | Path, **environment: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        command,
        env={**os.environ, **environment},
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        check=False,
    )


def test_built_collection_renders_files_that_bbd_parses(tmp_path: Path) -> None:
    home = {"ANSIBLE_HOME": str(tmp_path), "ANSIBLE_COLLECTIONS_PATH": str(tmp_path)}
    run("ansible-galaxy", "collection", "build", "--output-path", tmp_path, COLLECTION, **home)
    [archive] = tmp_path.glob("*.tar.gz")
    run("ansible-galaxy", "collection", "install", "--offline", archive, **home)
    playbook = tmp_path / "render.yml"
    playbook.write_text(RENDER)
    # `bbd check` must not probe this machine's /scratch. It also runs without a network.
    absent = json.dumps({"burstbay_bfs_path": str(tmp_path / "absent")})
    limit = "--limit=bb02.example.org"
    result = run("ansible-playbook", "-i", EXAMPLE, limit, "-e", absent, playbook, **home)
    assert result.returncode == 0, result.stdout + result.stderr
    printed = result.stdout.split("ok: [bb02.example.org] => ")[1]
    rendered = json.JSONDecoder().raw_decode(printed)[0]["msg"]
    for key in ("config", "founder_config"):
        config = tmp_path / key
        config.write_text(rendered[key])
        check = run(
            "unshare", "--map-root-user", "--net", BBD, "--json", "--config", config, "check"
        )
        report = json.loads(check.stdout)
        assert [finding for finding in report["findings"] if finding["subject"] == "syntax"] == []
        assert report["listen"] == "192.0.2.12:7400"
        assert [store["role"] for store in report["stores"]] == ["log"] + ["device"] * 10


@pytest.mark.parametrize(("key", "is_known"), [("sync_threshold", True), ("sync_treshold", False)])
def test_bbd_judges_further_keys(key: str, tmp_path: Path, *, is_known: bool) -> None:
    further = {"cluster": {key: 30}}
    hosts = site(auth="none", bfs_path=str(tmp_path / "absent"), server_settings=further)
    config = tmp_path / "bb.conf"
    config.write_text(describe_host("b", hosts["b"], describe_cluster(hosts))["server"]["config"])
    check = run("unshare", "--map-root-user", "--net", BBD, "--json", "--config", config, "check")
    mistakes = [f for f in json.loads(check.stdout)["findings"] if f["subject"] == "syntax"]
    assert mistakes == [] if is_known else key in str(mistakes)


@pytest.mark.parametrize(
    ("playbook", "variables", "messages"),
    [
        (
            "deploy",
            {"burstbay_bufers": "1GiB", "burstbay_reactors": "many"},
            ["did you mean burstbay_buffers?", "bb01.example.org and 9 more", "burstbay_reactors"],
        ),
        ("upgrade", {"burstbay_address": "192.0.2.1"}, ["192.0.2.1:7400 is used more than once"]),
        ("upgrade", {"burstbay_rails": [{"address": "192.0.2.1"}]}, ["Add `trusted: true`"]),
        ("replace_node", {"burstbay_node": "login1.example.org"}, ["a host of burstbay_servers"]),
    ],
)
def test_broken_inventory_ends_the_playbook_at_its_first_task(
    playbook: str, variables: dict[str, Any], messages: list[str], tmp_path: Path
) -> None:
    path = COLLECTION / f"playbooks/{playbook}.yml"
    # If the validation let the playbook continue, `false` would run in place of ssh.
    environment = {"ANSIBLE_HOME": str(tmp_path), "ANSIBLE_SSH_EXECUTABLE": "false"}
    result = run(
        "ansible-playbook", "-i", EXAMPLE, "-e", json.dumps(variables), path, **environment
    )
    assert result.returncode == 2, result.stdout + result.stderr
    assert result.stdout.count("TASK [") == 1
    assert [message for message in messages if message not in result.stdout] == []
