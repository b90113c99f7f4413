"""The site's Prometheus configuration survives the addition of the job."""

import pytest
import yaml

from plugins.module_utils.prometheus import with_entry

JOB = ["- job_name: burstbay", "  scrape_interval: 5s"]
SITES = [
    "",
    "global: {}",
    "scrape_configs: []\n",
    "scrape_configs: # jobs\n  # none yet\nrule_files:\n- a.yml\n",
    "scrape_configs:\n- job_name: node\n  params:\n    module:\n    - a\n# the end\n",
    "---\nscrape_configs:\n\n    - job_name: node # ours\nglobal:\n  scrape_interval: 1m\n",
]


@pytest.mark.parametrize("text", SITES)
def test_job_is_added_once_and_the_rest_is_kept(text: str) -> None:
    edited = with_entry(text, "scrape_configs", JOB)
    expected = yaml.safe_load(text) or {}
    job = {"job_name": "burstbay", "scrape_interval": "5s"}
    expected["scrape_configs"] = [job, *(expected.get("scrape_configs") or [])]
    assert yaml.safe_load(edited) == expected
    assert all(line in edited for line in text.splitlines() if "#" in line)
    assert with_entry(edited, "scrape_configs", JOB) == edited
    assert "5s" not in with_entry(edited, "scrape_configs", JOB[:1])


def test_list_on_one_line_is_refused() -> None:
    with pytest.raises(ValueError, match="one entry per line"):
        with_entry("rule_files: [a.yml]\n", "rule_files", ["- b.yml"])


def test_block_without_its_end_is_refused() -> None:
    edited = with_entry(SITES[4], "scrape_configs", JOB).replace("# END Burstbay", "")
    with pytest.raises(ValueError, match="is missing"):
        with_entry(edited, "scrape_configs", JOB)
