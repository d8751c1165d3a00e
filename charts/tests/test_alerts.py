"""The chart's alerts: what promtool says of their times, and that each has its page."""

import shutil
import subprocess
from pathlib import Path

import pytest
import yaml
from helm import of_kind, render

HERE = Path(__file__).parent
RUNBOOKS = HERE.parent.parent / "docs" / "runbooks"


@pytest.fixture(scope="module")
def rules():
    (rule,) = of_kind(render("--set", "monitoring.enabled=true"), "PrometheusRule")
    return rule["spec"]


def names(rules):
    return {rule["alert"] for group in rules["groups"] for rule in group["rules"]}


def test_each_alert_fires_when_it_should_and_none_in_a_roll(rules, tmp_path):
    (tmp_path / "rules.yaml").write_text(yaml.safe_dump(rules))
    shutil.copy(HERE / "alerts.yaml", tmp_path)
    done = subprocess.run(
        ["promtool", "test", "rules", "alerts.yaml"],
        check=False,
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=300,
    )
    assert done.returncode == 0, done.stdout + done.stderr


def test_each_alert_is_tested_and_has_a_runbook(rules):
    tests = yaml.safe_load((HERE / "alerts.yaml").read_text())["tests"]
    fired = {case["alertname"] for test in tests for case in test.get("alert_rule_test", []) if case.get("exp_alerts")}
    assert fired == names(rules)
    assert {page.stem for page in RUNBOOKS.glob("*.md")} == names(rules)
    for group in rules["groups"]:
        for rule in group["rules"]:
            assert rule["annotations"]["runbook_url"].endswith(f"/docs/runbooks/{rule['alert']}.md")


def test_the_threshold_for_certificates_can_be_set(rules):
    values = "monitoring.enabled=true,monitoring.certificatePercentLeft=3"
    (changed,) = of_kind(render("--set", values), "PrometheusRule")
    before = [rule for group in rules["groups"] for rule in group["rules"]]
    (rule,) = (rule for group in changed["spec"]["groups"] for rule in group["rules"] if rule not in before)
    assert rule["alert"] == "CertificateExpires" and "< 3 / 100" in rule["expr"]
