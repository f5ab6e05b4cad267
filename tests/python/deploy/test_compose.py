"""Runs what docker-compose makes of deploy/compose.yaml, with the commands of the manual."""

import json
import os
import shlex
import shutil
import signal
import subprocess
from pathlib import Path
from typing import Any

from machines import DEPLOY, Container, Image, Network, blocks, eventually, run


def up(network: Network, services: dict[str, Any]) -> dict[str, Container]:
    """Acts as the engine for `docker compose up --wait`."""
    image, containers = Image.read(), {}
    for name, service in services.items():
        machine = network.add(service["hostname"])
        for volume in service["volumes"]:
            directory = network.directory / volume["source"]
            directory.mkdir(0o700)
            os.chown(directory, image.user, image.user)
            machine.mounts[volume["target"]] = (directory, True)
        containers[name] = Container(machine, image.entry_point + service["command"], service["environment"])
        network.resolve({name: it.machine.address for name, it in containers.items()})
    eventually(lambda: all(is_healthy(containers[name], service) for name, service in services.items()))
    return containers


def is_healthy(container: Container, service: dict[str, Any]) -> bool:
    kind, *command = service["healthcheck"]["test"]
    assert kind == "CMD"
    try:
        container.execute(*command)
    except AssertionError:
        return False
    return True


def test_compose_refuses_to_start_without_a_secret(tmp_path: Path) -> None:
    shutil.copy(DEPLOY / "compose.yaml", tmp_path)
    done = subprocess.run(["docker-compose", "config"], cwd=tmp_path, capture_output=True, text=True)
    assert done.returncode != 0 and "deploy/.env" in done.stderr


def test_compose_forms_a_cluster_that_survives_a_restart_of_all(network: Network, tmp_path: Path) -> None:
    shutil.copy(DEPLOY / "compose.yaml", tmp_path)
    for line in blocks("install.md", "shell", "Docker Compose"):
        if line == "docker compose up --wait":
            services = json.loads(run("docker-compose", "config", "--format", "json", cwd=tmp_path))[
                "services"
            ]
            containers = up(network, services)
        elif line.startswith("docker compose exec "):
            name, *command = shlex.split(line)[3:]
            output = containers[name].execute(*command)
        else:
            run("bash", "-c", line, cwd=tmp_path)
    n1, n2, n3 = containers.values()
    url = f"http://{n1.machine.address}:{services['n1']['ports'][0]['target']}/v1/keys/colour"
    assert "green" in run("curl", "-fsS", "--oauth2-bearer", output.strip(), url)
    assert run("curl", "-s", "-o", "/dev/null", "-w", "%{http_code}", url) == "401"

    n2.stop()
    n3.stop(signal.SIGKILL)
    eventually(lambda: not is_healthy(n1, services["n1"]))
    n1.stop()
    for container in containers.values():
        container.start()
    eventually(lambda: is_healthy(n3, services["n3"]))
    assert n3.execute("zmesh", "kv", "get", "colour").strip() == "green"
