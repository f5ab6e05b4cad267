"""A real Kubernetes control plane on loopback, and a stand-in for the kubelet and the cluster's DNS."""

import base64
import json
import os
import secrets
import subprocess
from pathlib import Path
from typing import Any

from machines import BRIDGE, Container, Network, eventually, run

NAMESPACE = "shop"
CONTROLLERS = "disruption,endpointslice,serviceaccount,statefulset"


def kubectl(*arguments: str, **options: Any) -> str:
    return run("kubectl", *arguments, **options)


def get(*what: str) -> Any:
    return json.loads(kubectl("get", *what, "--output=json"))


class ControlPlane:
    """etcd, the API server and the controllers. `kubeconfig` selects a restricted namespace."""

    def __init__(self, directory: Path) -> None:
        self.directory, self.kubeconfig = directory, directory / "kubeconfig"
        self.processes: list[subprocess.Popen[bytes]] = []

    def start(self) -> None:
        token = secrets.token_hex()
        (self.directory / "tokens").write_text(f"{token},admin,admin,system:masters\n")
        run("openssl", "genrsa", "-out", self.directory / "accounts.key")
        cluster = {"server": "https://127.0.0.1:6443", "certificate-authority": "tls/apiserver.crt"}
        context = {"cluster": "test", "user": "admin", "namespace": NAMESPACE}
        config = {
            "clusters": [{"name": "test", "cluster": cluster}],
            "users": [{"name": "admin", "user": {"token": token}}],
            "contexts": [{"name": "test", "context": context}],
            "current-context": "test",
        }
        self.kubeconfig.write_text(json.dumps(config))
        self.spawn("etcd --unsafe-no-fsync --log-level=warn")
        self.spawn(
            "kube-apiserver --etcd-servers=http://127.0.0.1:2379 --cert-dir=tls --token-auth-file=tokens"
            f" --bind-address=127.0.0.1 --advertise-address={BRIDGE} --endpoint-reconciler-type=none"
            " --authorization-mode=RBAC --service-cluster-ip-range=10.96.0.0/24"
            " --service-account-issuer=test --service-account-key-file=accounts.key"
            " --service-account-signing-key-file=accounts.key"
        )
        # Without the certificate, kubectl would ignore the configuration.
        eventually((self.directory / "tls/apiserver.crt").exists)
        eventually(lambda: kubectl("get", "--raw=/readyz"))
        self.spawn(
            "kube-controller-manager --kubeconfig=kubeconfig --leader-elect=false --secure-port=0"
            f" --controllers={CONTROLLERS}"
        )
        kubectl("create", "namespace", NAMESPACE)
        levels = [f"pod-security.kubernetes.io/{mode}=restricted" for mode in ("enforce", "warn")]
        kubectl("label", "namespace", NAMESPACE, *levels)

    def spawn(self, command: str) -> None:
        """Starts a server that ends with the control plane."""
        with (self.directory / f"{command.split()[0]}.log").open("w") as log:
            self.processes.append(
                subprocess.Popen(command.split(), cwd=self.directory, stdout=log, stderr=log)
            )

    def close(self) -> None:
        for process in self.processes:
            process.kill()
            process.wait()
        for log in self.directory.glob("*.log"):
            print(f"-- {log.name}", *log.read_text().splitlines()[-5:], sep="\n")


class Kubelet:
    """Runs the pods that the controllers create. Each new pod has a new address."""

    def __init__(self, network: Network) -> None:
        self.network = network
        self.containers: dict[str, Container] = {}
        self.uids: dict[str, str] = {}

    def sync(self) -> list[str]:
        """Stops, starts and probes the pods, and publishes their names. Returns those that are ready."""
        pods = {pod["metadata"]["name"]: pod for pod in get("pods")["items"]}
        for name, uid in list(self.uids.items()):
            if name not in pods or pods[name]["metadata"]["uid"] != uid:
                self.containers[name].stop()
                self.containers.pop(name).machine.remove()
                del self.uids[name]
        for name in pods.keys() - self.uids.keys():
            self.containers[name], self.uids[name] = self._start(pods[name]), pods[name]["metadata"]["uid"]
        ready = [name for name, pod in pods.items() if self._report(pod)]
        self.network.resolve(self._names())
        return ready

    def volume(self, claim: str) -> Path:
        """Returns the directory of a claim. A claim that was recreated has a new one."""
        return self.network.directory / get("pvc", claim)["metadata"]["uid"]

    def _start(self, pod: Any) -> Container:
        spec, (container,) = pod["spec"], pod["spec"]["containers"]
        machine = self.network.add(spec["hostname"])
        group = spec["securityContext"]["fsGroup"]
        volumes = {volume["name"]: volume for volume in spec["volumes"]}
        for mount in container["volumeMounts"]:
            volume = volumes[mount["name"]]
            if "secret" in volume:
                directory = machine.root.with_suffix(".secret")
                project(volume["secret"], directory, group)
            else:
                directory = self.volume(volume["persistentVolumeClaim"]["claimName"])
                directory.mkdir(exist_ok=True)
                apply_group(directory, group)
            machine.mounts[mount["mountPath"]] = (directory, not mount.get("readOnly"))
        environment = {}
        for variable in container["env"]:
            field = variable.get("valueFrom", {}).get("fieldRef", {}).get("fieldPath", "")
            value = pod["metadata"][field.removeprefix("metadata.")] if field else variable["value"]
            environment[variable["name"]] = value
        started = Container(machine, container["command"] + container["args"], environment)
        user = spec["securityContext"]
        assert user["runAsUser"] == user["runAsGroup"] == group == started.image.user
        return started

    def passes(self, pod: Any, probe: str) -> bool:
        (container,) = pod["spec"]["containers"]
        request = container[probe]["httpGet"]
        port = next(it["containerPort"] for it in container["ports"] if it["name"] == request["port"])
        url = f"http://{self.containers[pod['metadata']['name']].machine.address}:{port}{request['path']}"
        timeout = str(container[probe]["timeoutSeconds"])
        return subprocess.run(["curl", "-fs", "-m", timeout, "-o", "/dev/null", url]).returncode == 0

    def _report(self, pod: Any) -> bool:
        """Updates the pod's status, and returns whether it is ready."""
        name = pod["metadata"]["name"]
        container = self.containers[name]
        if container.process.poll() is not None:
            raise ChildProcessError(f"the container of {name} has exited")
        ready = str(self.passes(pod, "readinessProbe"))
        if [it["status"] for it in pod["status"].get("conditions", [])] != [ready]:
            since = run("date", "--utc", "+%FT%TZ").strip()
            condition = {"type": "Ready", "status": ready, "lastTransitionTime": since}
            address = container.machine.address
            status = {"phase": "Running", "podIP": address, "podIPs": [{"ip": address}]}
            patch = {"metadata": {"uid": self.uids[name]}, "status": {**status, "conditions": [condition]}}
            kubectl(
                "patch", "pod", name, "--subresource=status", "--type=merge", f"--patch={json.dumps(patch)}"
            )
        return ready == "True"

    def _names(self) -> dict[str, str]:
        """Returns the DNS records of the headless Services, with the search path of their namespace."""
        names = {}
        for group in get("endpointslices", "--selector=service.kubernetes.io/headless")["items"]:
            service = group["metadata"]["labels"]["kubernetes.io/service-name"]
            for endpoint in group["endpoints"] or []:
                if endpoint["conditions"]["ready"]:
                    short = f"{endpoint['hostname']}.{service}"
                    names[short] = names[f"{short}.{NAMESPACE}.svc"] = endpoint["addresses"][0]
        return names


def project(source: Any, directory: Path, group: int) -> None:
    """Writes a secret volume: files of root behind two symbolic links."""
    (directory / "..version").mkdir(parents=True)
    (directory / "..data").symlink_to("..version")
    for name, value in get("secret", source["secretName"])["data"].items():
        file = directory / "..version" / name
        file.write_bytes(base64.b64decode(value))
        os.chown(file, 0, group)
        file.chmod(source["defaultMode"] | 0o440)
        (directory / name).symlink_to(f"..data/{name}")


def apply_group(volume: Path, group: int) -> None:
    """Applies `fsGroup` to every file, as storage drivers do that ignore `fsGroupChangePolicy`."""
    for path in volume, *volume.rglob("*"):
        os.chown(path, -1, group)
        path.chmod(path.stat().st_mode | (0o2770 if path.is_dir() else 0o660))
