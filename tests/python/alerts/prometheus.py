"""A Prometheus that scrapes members, and evaluates the shipped rules on a compressed time scale."""

from __future__ import annotations

import json
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any
from urllib.parse import urlencode
from urllib.request import urlopen

import yaml
from members import DEADLINE, TOKEN, Lab, Member, eventually

RULES = Path(__file__).parents[3] / "deploy/alerts.yml"
ADDRESS = "127.0.0.1:9090"
INTERVAL = "500ms"
# A minute lasts a second, up to this many seconds.
RANGE_MAX = 15
# Every `for` lasts this long: a few scrapes, so that a busy machine may miss one.
HOLD = "3s"


def shipped_rules() -> list[dict[str, Any]]:
    return [rule for group in yaml.safe_load(RULES.read_text())["groups"] for rule in group["rules"]]


def compressed(rule: dict[str, Any]) -> dict[str, Any]:
    """Shortens the ranges and the `for` of a rule. Its thresholds stay."""

    def shorten(match: re.Match[str]) -> str:
        minutes = int(match["count"]) * {"m": 1, "h": 60}[match["unit"]]
        seconds = min(minutes, RANGE_MAX)
        # The horizon of a prediction keeps its proportion to the range.
        horizon = f", ({match['horizon']}) * {seconds} / {60 * minutes}" if match["horizon"] else ""
        return f"[{seconds}s]{horizon}"

    expression = re.sub(r"\[(?P<count>\d+)(?P<unit>[mh])\](, (?P<horizon>[\d *]+))?", shorten, rule["expr"])
    return rule | {"expr": expression} | ({"for": HOLD} if "for" in rule else {})


class Prometheus:
    def __init__(self, lab: Lab, *members: Member) -> None:
        """Returns when all members are scraped and no alert fires, so that a fault causes the next one."""
        self.targets = lab.directory / "targets.json"
        self.discover(*members)
        rules, config = lab.directory / "rules.yml", lab.directory / "prometheus.yml"
        group = {"name": "zmesh", "rules": [compressed(it) for it in shipped_rules()]}
        rules.write_text(yaml.safe_dump({"groups": [group]}))
        job = {
            "job_name": "zmesh",
            "authorization": {"credentials": TOKEN},
            "file_sd_configs": [{"files": [str(self.targets)]}],
        }
        intervals = {"scrape_interval": INTERVAL, "evaluation_interval": INTERVAL}
        settings = {"global": intervals, "rule_files": [str(rules)], "scrape_configs": [job]}
        config.write_text(yaml.safe_dump(settings))
        options = [f"--config.file={config}", f"--web.listen-address={ADDRESS}"]
        lab.spawn("prometheus", "prometheus", *options, f"--storage.tsdb.path={lab.disk('series')}")
        eventually("the first scrapes", lambda: sum(self.values("up")) == len(members))
        eventually("no alert", lambda: not self.firing())

    def discover(self, *members: Member) -> None:
        draft = self.targets.with_suffix(".new")
        draft.write_text(
            json.dumps([{"targets": [it.http], "labels": {"instance": it.name}} for it in members])
        )
        draft.replace(self.targets)

    def values(self, query: str) -> list[float]:
        return [float(it["value"][1]) for it in self._get("query", query=query)["result"]]

    def firing(self) -> list[dict[str, str]]:
        """Returns the labels and the annotations of each alert that fires."""
        alerts = self._get("alerts")["alerts"]
        return [it["labels"] | it["annotations"] for it in alerts if it["state"] == "firing"]

    def fires(
        self, name: str, during: Callable[[], object] = lambda: None, within: float = DEADLINE, **labels: str
    ) -> dict[str, str]:
        """Repeats `during` until the alert fires with these labels, and returns the alert."""
        found: list[dict[str, str]] = []
        wanted = (labels | {"alertname": name}).items()

        def has_fired() -> bool:
            during()
            found.extend(it for it in self.firing() if wanted <= it.items())
            return bool(found)

        eventually(f"{name} to fire with {labels}", has_fired, within)
        # An empty label leaves a gap in the text, and a faulty template an error.
        assert not re.search(r"^ |  | $|<error|<no value", found[0]["summary"]), found[0]
        return found[0]

    def ends(self, *names: str) -> None:
        """Waits until the alerts are neither firing nor pending, while all members are scraped."""
        active = f'ALERTS{{alertname=~"{"|".join(names)}"}} or min_over_time(up[2s]) == 0'
        eventually(f"{names} to end", lambda: not self.values(active))

    def _get(self, path: str, **parameters: str) -> Any:
        with urlopen(f"http://{ADDRESS}/api/v1/{path}?{urlencode(parameters)}", timeout=DEADLINE) as response:
            return json.load(response)["data"]


def fired() -> set[str]:
    """Returns the names of the alerts that have fired in this test."""
    query = urlencode({"query": 'count_over_time(ALERTS{alertstate="firing"}[1h])'})
    with urlopen(f"http://{ADDRESS}/api/v1/query?{query}", timeout=DEADLINE) as response:
        return {it["metric"]["alertname"] for it in json.load(response)["data"]["result"]}
