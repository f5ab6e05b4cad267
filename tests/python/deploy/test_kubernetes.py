"""Deploys deploy/kubernetes.yaml with the commands of the manual, and takes it through a pod's life."""

import json
import re
import shlex
import shutil
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
from kubernetes import NAMESPACE, ControlPlane, Kubelet, get, kubectl
from machines import DEPLOY, ZMESH, Container, Network, blocks, eventually, run

PODS = ["zmesh-0", "zmesh-1", "zmesh-2"]


@pytest.fixture
def plane(network: Network, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[ControlPlane]:
    """The current directory is a copy of deploy/."""
    plane = ControlPlane(shutil.copytree(DEPLOY, tmp_path / "deploy", ignore=lambda *_: [".env"]))
    monkeypatch.chdir(plane.directory)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("KUBECONFIG", str(plane.kubeconfig))
    try:
        plane.start()
        yield plane
    finally:
        plane.close()


@pytest.fixture
def kubelet(network: Network, plane: ControlPlane) -> Kubelet:
    return Kubelet(network)


def roll_out(kubelet: Kubelet, *, running_min: int = 0, pods: int = 3) -> None:
    """Runs the kubelet until every pod is current and ready."""

    def is_done() -> bool:
        ready = kubelet.sync()
        if len(kubelet.containers) < running_min:
            pytest.fail(f"only {list(kubelet.containers)} run")
        return len(ready) == pods and "complete" in kubectl("rollout", "status", "sts/zmesh", "--watch=false")

    eventually(is_done)


def follow_the_manual(kubelet: Kubelet) -> str:
    """Returns the join token that it prints."""
    for line in blocks("install.md", "shell", "Kubernetes"):
        if line.startswith("kubectl rollout status"):
            roll_out(kubelet)
        if execution := re.fullmatch(r"kubectl exec (\S+) -- (.*?)(?: > (\S+))?", line):
            output = kubelet.containers[execution[1]].execute(*shlex.split(execution[2]))
            if execution[3]:
                Path(execution[3]).write_text(output)
            if "token create" in line:
                token = output.strip()
        else:
            run("bash", "-o", "pipefail", "-c", line)
    return token


def query(expression: str) -> list[str]:
    """Returns the instances for which Prometheus has a result."""
    found = run("curl", "-fsS", "--data-urlencode", f"query={expression}", "127.0.0.1:9090/api/v1/query")
    return sorted(it["metric"].get("instance", "") for it in json.loads(found)["data"]["result"])


def start_prometheus(plane: ControlPlane) -> None:
    """It runs outside the cluster, so it needs the kubeconfig."""
    config = Path("prometheus.yml")
    role = "      - role: pod\n"
    config.write_text(config.read_text().replace(role, f"{role}        kubeconfig_file: kubeconfig\n"))
    plane.spawn(
        "prometheus --config.file=prometheus.yml --storage.tsdb.path=tsdb --web.listen-address=127.0.0.1:9090"
    )


def evict(pod: str) -> subprocess.CompletedProcess[str]:
    eviction = json.dumps({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}})
    command = [
        "kubectl",
        "create",
        f"--raw=/api/v1/namespaces/{NAMESPACE}/pods/{pod}/eviction",
        "--filename=-",
    ]
    return subprocess.run(command, input=eviction, capture_output=True, text=True)


def test_kubernetes_cluster_keeps_its_data_whatever_happens_to_its_pods(
    network: Network, plane: ControlPlane, kubelet: Kubelet
) -> None:
    strict = ["apply", "--dry-run=server", "--validate=strict", "--warnings-as-errors", "--filename=-"]
    manifest = Path("kubernetes.yaml").read_text()
    kubectl(*strict, input=manifest)
    for good, bad in ("minReadySeconds", "minReadySecs"), ("drop: [ALL]", "drop: []"):
        with pytest.raises(AssertionError, match=r"unknown field|PodSecurity"):
            kubectl(*strict, input=manifest.replace(good, bad))

    token = follow_the_manual(kubelet)
    start_prometheus(plane)
    assert all(kubelet.passes(get("pod", "zmesh-0"), probe) for probe in ("startupProbe", "livenessProbe"))
    machine = network.add("orders")
    machine.mounts["/data"] = (machine.root / "tmp", False)
    client = Container(machine, ["true"], {"ZMESH_JOIN_TOKEN": token})

    def holds_its_data(pods: int = 3) -> None:
        roll_out(kubelet, pods=pods)
        eventually(lambda: kubelet.sync() and kubelet.containers["zmesh-0"].has_voters(pods))
        assert client.execute("zmesh", "kv", "get", "colour").strip() == "green"

    print("-- a container crashes, and restarts in its pod")
    kubelet.containers["zmesh-0"].stop(signal.SIGKILL)
    kubelet.containers["zmesh-0"].start()
    holds_its_data()

    print("-- Prometheus scrapes every pod")
    eventually(lambda: query('zmesh_replica_has_leader{job="zmesh",service="kv"} == 1') == PODS)

    print("-- one pod can be evicted, but not two")
    eventually(lambda: evict("zmesh-1").returncode == 0)
    assert "disruption budget" in evict("zmesh-2").stderr
    holds_its_data()

    print("-- a pod loses its volume")
    kubectl("patch", "pvc", "data-zmesh-0", "--type=merge", '--patch={"metadata":{"finalizers":null}}')
    kubectl("delete", "pvc/data-zmesh-0", "pod/zmesh-0")
    holds_its_data()

    print("-- a rolling update")
    before = set(kubelet.uids.values())
    kubectl("rollout", "restart", "statefulset/zmesh")
    roll_out(kubelet, running_min=2)
    assert before.isdisjoint(kubelet.uids.values())
    holds_its_data()

    print("-- all pods are replaced together")
    kubectl("delete", "pods", "--all")
    holds_its_data()
    kubelet.containers["zmesh-2"].execute("sh", "-ec", "zmesh dump | zmesh restore --merge --yes -")

    print("-- a fourth member")
    last = "zmesh-2@tcp://zmesh-2.$domain"
    longer = manifest.replace(last, f"{last},{last.replace('2', '3')}")
    kubectl("apply", "--filename=-", input=longer)
    holds_its_data()
    kubectl("apply", "--filename=-", input=longer.replace("replicas: 3", "replicas: 4"))
    holds_its_data(pods=4)

    print("-- and back to three")
    kubelet.containers["zmesh-0"].execute("zmesh", "member", "remove", "zmesh-3")
    kubectl("apply", "--filename=-", input=longer)
    holds_its_data()

    print("-- an alert notices when all pods vanish")
    kubectl("scale", "statefulset/zmesh", "--replicas=0")
    eventually(lambda: query('ALERTS{alertname="ZmeshNoTargets"}'))


def test_kubernetes_cluster_with_a_key_for_each_pod_keeps_its_keys(kubelet: Kubelet) -> None:
    files = Path("keys")
    files.mkdir()
    peers = []
    for pod in PODS:
        key = run(ZMESH, "key", "new", f"{pod}.key", cwd=files).strip()
        run(ZMESH, "key", "allow", pod, key, "--role=peer", "--allow-list=node.allow", cwd=files)
        peers.append(f"{pod}@tcp://{pod}.zmesh:7700#{key}\n")
    key = run(ZMESH, "key", "new", "ops.key").strip()
    run(ZMESH, "key", "allow", "ops", key, "--role=admin", "--allow-list=node.allow", cwd=files)
    (files / "peers").write_text("".join(peers))
    (files / "http.tokens").write_text("a-token-for-this-test\n")
    kubectl("create", "secret", "generic", "zmesh", f"--from-file={files}")
    kubectl("apply", "--filename=kubernetes.yaml")

    def request(*options: str) -> str:
        url = f"http://{kubelet.containers['zmesh-0'].machine.address}:7780/v1/keys/colour"
        return run("curl", "-fsS", "--oauth2-bearer", "a-token-for-this-test", *options, url)

    roll_out(kubelet)
    member = f"tcp://{kubelet.containers['zmesh-0'].machine.address}:7700#{peers[0].split('#')[1].strip()}"
    grant = ["access", "grant", "token-file-http", "read,write", "colour"]
    run(ZMESH, *grant, "--connect", member, "--key-file=ops.key", "--timeout=60s")
    request("-X", "PUT", "-H", "Content-Type: text/plain", "--data", "green")
    kubectl("delete", "pods", "--all")
    roll_out(kubelet)
    assert "green" in eventually(request)
