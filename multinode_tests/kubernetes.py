"""A real Kubernetes on one host that is a set of namespaces of this machine, and its Job.

The host runs the control plane, CoreDNS, a kubelet and containerd. All pods are below its init, so
they end with the host. A kubelet expects to own its machine. Therefore, the host sees the files,
the kernel settings and the cgroups of the machine read-only, and the pods have no limits.

There is no registry. The images are almost empty, and containerd mounts Python and this repository
into each container. The GPUs are only a number in the status of the node.
"""

import hashlib
import json
import os
import secrets
import shutil
import subprocess
import sys
from collections.abc import Mapping
from typing import Any, NamedTuple

from multinode_tests.hosts import Network
from multinode_tests.processes import Command, environment
from multinode_tests.scheduled import SCRIPT, WAIT_S, Scheduler, documented
from tests.support import commands
from tests.support.warm import ROOT

PROGRAMS = ROOT / ".venv-kubernetes"
PATH = os.pathsep.join(
    [f"{PROGRAMS}/bin", f"{PROGRAMS}/usr/bin", os.path.dirname(sys.executable), os.environ["PATH"]]
)
JOB = "train-17"
GPUS_PER_POD = 8
CHANGES = {
    "--nproc-per-node=8": "--nproc-per-node=1",
    "cpu: 32, memory: 256Gi": "cpu: 100m, memory: 256Mi",
    "join_timeout=1800": "join_timeout=45,grow_delay=5",
}
"""The only differences between job.yaml and the Job of the tests. The documentation lists them."""

# The kubelet refuses to start unless it can write six settings, so it gets plain files for them.
# Without a cgroup namespace, a new mount of the cgroups would change their options for the machine.
_ISOLATE = """
mount --bind "$PWD" "$PWD"
for directory in /run /var/lib /var/log; do mount -t tmpfs none $directory; done
unshare --cgroup mount -t cgroup2 none /sys/fs/cgroup
for directory in /proc/sys/vm /proc/sys/kernel; do mount --bind $directory $directory; done
for directory in / /sys /sys/fs/cgroup /proc/sys/vm /proc/sys/kernel; do
    mount -o remount,bind,ro $directory
done
for setting in vm/overcommit_memory vm/panic_on_oom kernel/panic kernel/panic_on_oops \\
        kernel/keys/root_maxkeys kernel/keys/root_maxbytes; do
    echo 0 >/run/${setting##*/}
    mount --bind /run/${setting##*/} /proc/sys/$setting
done
mount --make-rshared /
"""
_CONTAINERD = """\
version = 2
disabled_plugins = ["io.containerd.internal.v1.opt"]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "registry.example.com/pause:1"
disable_cgroup = true
disable_apparmor = true
restrict_oom_score_adj = true
cni = {{bin_dir = "{programs}/usr/lib/cni", conf_dir = "{root}/cni"}}
[plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc]
runtime_type = "io.containerd.runc.v2"
base_runtime_spec = "{root}/container.json"
options = {{BinaryName = "{root}/crun-without-cgroups"}}
"""
_KUBELET = """\
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
featureGates: {{KubeletInUserNamespace: true}}
authentication: {{anonymous: {{enabled: true}}, webhook: {{enabled: false}}}}
authorization: {{mode: AlwaysAllow}}
cgroupsPerQOS: false
enforceNodeAllocatable: []
failSwapOn: false
makeIPTablesUtilChains: false
localStorageCapacityIsolation: false
evictionHard: {{memory.available: "0%"}}
imageGCHighThresholdPercent: 100
nodeStatusUpdateFrequency: 2s
clusterDNS: [{address}]
clusterDomain: cluster.local
resolvConf: ""
volumePluginDir: /run/volume-plugins
podLogsDir: {root}/pods
"""
_KUBECONFIG = """\
apiVersion: v1
kind: Config
current-context: test
contexts: [{{name: test, context: {{cluster: test, user: test}}}}]
clusters:
- {{name: test, cluster: {{server: "https://{address}:6443", insecure-skip-tls-verify: true}}}}
users: [{{name: test, user: {{token: "{token}"}}}}]
"""
_COREDNS = """\
. {{
    bind {address}
    kubernetes cluster.local {{
        kubeconfig {root}/kubeconfig test
    }}
}}
"""
_VOLUME = """\
---
apiVersion: v1
kind: PersistentVolume
metadata: {{name: {name}}}
spec:
  accessModes: [{mode}]
  capacity: {{storage: 1Ti}}
  hostPath: {{path: {path}, type: DirectoryOrCreate}}
"""


def why_not() -> str:
    """Return why there can be no cluster here, or ""."""
    programs = ("kube-apiserver", "kubelet", "kubectl", "coredns", "containerd", "crun", "gcc")
    missing = [name for name in programs if shutil.which(name, path=PATH) is None]
    return f"needs {', '.join(missing)}: run make test-kubernetes" if missing else ""


class Pod(NamedTuple):
    """A pod of the Job. The address and the exit code are "" as long as the pod has none."""

    name: str
    index: str
    phase: str
    address: str
    exit_code: str


_POD_FIELDS = (
    r"{.metadata.name},{.metadata.labels.batch\.kubernetes\.io/job-completion-index},"
    r"{.status.phase},{.status.podIP},{.status.containerStatuses[*].state.terminated.exitCode}"
)


class Kubernetes(Scheduler):
    """The cluster. The constructor returns when its node has room for four pods of the Job."""

    def __init__(self, net: Network) -> None:
        self.host, self.root = net.add("kube"), net.directory
        super().__init__(self.root / "shared" / JOB)
        self._env = {"PATH": PATH, "HOME": "/run", "TMPDIR": "/run"}
        self._env["KUBECONFIG"] = str(self.root / "kubeconfig")
        self._daemons: list[Command] = []
        self.ask(_ISOLATE)
        self._start_api_server()
        self._start_containerd()
        self._import_images()
        self._wait_succeeds("kubectl get --raw /readyz")
        self._start_node()
        volumes = [("shared", "ReadWriteMany", self.work.parent)]
        volumes += [(f"etcd-{n}", "ReadWriteOnce", f"/var/lib/etcd-{n}") for n in range(3)]
        text = "".join(_VOLUME.format(name=a, mode=b, path=c) for a, b, c in volumes)
        self.ask("kubectl apply -f -", text)
        self.make_room(num_pods=4)
        # A watch also sees the last state of a pod that is deleted, and costs less than polling.
        self._pods = self._watch("pods", "--selector=app=resilient", _POD_FIELDS)
        self._jobs = self._watch("jobs", "", '{.status.conditions[?(@.status=="True")].type}')

    # ------------------------------------------------------------ commands on the host

    def run(self, lines: str, stdin: str = "") -> subprocess.CompletedProcess[str]:
        """Run lines of the shell as the user, until one of them fails."""
        return commands.run(
            [*self.host.enter_command(), "bash", "-ec", lines],
            cwd=self.root,
            env=self._env,
            input=stdin,
            capture_output=True,
            text=True,
            timeout_s=WAIT_S,
        )

    def ask(self, lines: str, stdin: str = "") -> str:
        """Return the output of lines that must succeed."""
        done = self.run(lines, stdin)
        assert done.returncode == 0, f"{lines}: {done.stderr}{self.seen()}"
        return done.stdout.strip()

    def seen(self) -> str:
        daemons = [f"\n--- {its}\n{its.stdout[-1500:]}{its.stderr[-800:]}" for its in self._daemons]
        logs = sorted(self.root.glob("pods/*/*/*.log"))
        pods = [f"\n--- {path.parts[-3]}\n{path.read_text()[-2500:]}" for path in logs]
        return "".join(daemons + pods) + f"\n{self.steps()[-4:]}"

    def _wait_succeeds(self, line: str) -> None:
        def succeeds() -> bool:
            assert all(daemon.is_running for daemon in self._daemons), self.seen()
            return self.run(f"{line} || {{ sleep 0.5; false; }}").returncode == 0

        self.wait_until(succeeds, f"{line} succeeds")

    def _start(self, name: str, arguments: str, program: str = "") -> Command:
        command = ["bash", "-c", f"exec {program or name} {arguments}"]
        self._daemons.append(Command(self.host, name, command, self.root, env=self._env))
        return self._daemons[-1]

    def _watch(self, kind: str, options: str, fields: str) -> Command:
        output = f"""--output=jsonpath='{fields}{{"\\n"}}'"""
        return self._start(kind, f"get {kind} --watch {options} {output}", "kubectl")

    def _write(self, name: str, template: str, **values: str) -> None:
        values |= {"root": str(self.root), "address": self.host.address, "programs": str(PROGRAMS)}
        (self.root / name).write_text(template.format(**values))

    # ------------------------------------------------------------ the start of the cluster

    def _start_api_server(self) -> None:
        token = secrets.token_hex()
        self._write("kubeconfig", _KUBECONFIG, token=token)
        self._write("tokens", "{token},admin,1,system:masters\n", token=token)
        self.ask("openssl genrsa -out accounts.key 2048")
        self._start("etcd", "--data-dir=/var/lib/etcd")
        self._start(
            "kube-apiserver",
            f"--etcd-servers=http://127.0.0.1:2379 --advertise-address={self.host.address} "
            "--token-auth-file=tokens --service-cluster-ip-range=10.80.0.0/24 "
            "--service-account-issuer=test --service-account-key-file=accounts.key "
            "--service-account-signing-key-file=accounts.key "
            "--kubelet-preferred-address-types=InternalIP",
        )

    def _start_containerd(self) -> None:
        self._write("containerd.toml", _CONTAINERD)
        self._write("crun-without-cgroups", '#!/bin/sh\nexec crun --cgroup-manager=disabled "$@"\n')
        (self.root / "crun-without-cgroups").chmod(0o700)
        spec = json.loads(self.ask("ctr oci spec"))
        del spec["process"]["rlimits"], spec["linux"]["cgroupsPath"]
        packages = (path for path in sys.path if path.endswith("/site-packages"))
        for path in sorted({"/usr", sys.base_prefix, sys.prefix, str(ROOT), *packages}):
            mount = {"source": path, "destination": path, "type": "bind"}
            spec["mounts"].append({**mount, "options": ["rbind", "ro"]})
        (self.root / "container.json").write_text(json.dumps(spec))
        ipam = {"type": "host-local", "subnet": "10.79.0.0/24", "routes": [{"dst": "0.0.0.0/0"}]}
        cni = {"cniVersion": "0.4.0", "name": "pods", "plugins": [{"type": "ptp", "ipam": ipam}]}
        (self.root / "cni").mkdir()
        (self.root / "cni/pods.conflist").write_text(json.dumps(cni))
        self._start("containerd", "--config=containerd.toml")
        self._wait_succeeds("ctr version")

    def _import_images(self) -> None:
        """Give containerd three images, which have the same files in their only layer."""
        self.ask(f"""
            mkdir -p image/files/{{app,etc,tmp}}; cd image/files
            ln -s usr/bin usr/lib usr/lib64 .
            cp /etc/passwd /etc/ld.so.cache etc; cp {SCRIPT} app/train.py
            echo 'int pause(void); int main(void) {{ for (;;) pause(); }}' |
                gcc -static -x c -o pause -
            tar -cf ../layer.tar .
        """)
        image = self.root / "image"
        digest = hashlib.sha256((image / "layer.tar").read_bytes()).hexdigest()
        env = {**environment(), "PATH": PATH, "TMPDIR": "/tmp", "OUT": f"/shared/{JOB}"}
        config = {
            "architecture": self.ask("dpkg --print-architecture"),
            "os": "linux",
            "rootfs": {"type": "layers", "diff_ids": [f"sha256:{digest}"]},
            "config": {
                "Cmd": ["/pause"],
                "WorkingDir": "/app",
                "Env": [f"{name}={value}" for name, value in env.items()],
            },
        }
        tags = [f"registry.example.com/{name}" for name in ("pause:1", "etcd:1", "train:17")]
        manifest = {"Config": "config.json", "RepoTags": tags, "Layers": ["layer.tar"]}
        (image / "config.json").write_text(json.dumps(config))
        (image / "manifest.json").write_text(json.dumps([manifest]))
        self.ask("cd image; tar -c *.json layer.tar | ctr --namespace=k8s.io images import -")

    def _start_node(self) -> None:
        self._write("kubelet.yaml", _KUBELET)
        self._write("Corefile", _COREDNS)
        client = "--kubeconfig=kubeconfig"
        self._start(
            "kube-controller-manager",
            f"{client} --leader-elect=false --flex-volume-plugin-dir=/run/volume-plugins",
        )
        self._start("kube-scheduler", f"{client} --leader-elect=false")
        self._start("kubelet", f"{client} --config=kubelet.yaml --node-ip={self.host.address}")
        self._start("coredns", "-conf Corefile")
        self._wait_succeeds("kubectl wait --for=condition=Ready node/kube")
        self._wait_succeeds("kubectl get serviceaccount default")

    # ------------------------------------------------------------ the Job

    def submit(self, changes: Mapping[str, str] = CHANGES) -> None:
        """Run the commands of docs/operate/kubernetes.md on a copy of the manifests."""
        manifests = shutil.copytree(ROOT / "examples/kubernetes", self.root / "examples/kubernetes")
        text = (manifests / "job.yaml").read_text()
        for old, new in changes.items():
            assert old in text, f"job.yaml does not contain {old}"
            text = text.replace(old, new)
        (manifests / "job.yaml").write_text(text)
        self.ask(documented("kubernetes", "openssl"))

    def pods(self) -> list[Pod]:
        """Return the newest state of each pod that the Job has ever had, the oldest pod first."""
        states = [Pod(*line.split(",")) for line in self._pods.stdout.split("\n")[:-1]]
        return list({pod.name: pod for pod in states}.values())

    def newest_pod(self, index: int) -> Pod:
        return [pod for pod in self.pods() if pod.index == str(index)][-1]

    def exit_codes(self) -> dict[int, list[str]]:
        """Return the exit codes of all pods of each index, the oldest pod first."""
        pods = self.pods()
        return {n: [pod.exit_code for pod in pods if pod.index == str(n)] for n in range(4)}

    def conditions(self) -> list[str]:
        """Return the conditions of the Job that are true, such as "Complete"."""
        return ["", *self._jobs.stdout.split("\n")][-2].split()

    def status(self) -> dict[str, Any]:
        return json.loads(self.ask(f"kubectl get job {JOB} --output=json"))["status"]

    def wait_ended(self) -> str:
        """Return the final state of the Job, which is "Complete" or "Failed"."""
        final = {"Complete", "Failed"}
        (state,) = self.wait_until(lambda: final.intersection(self.conditions()), "the Job ends")
        return state

    # ------------------------------------------------------------ faults

    def make_room(self, num_pods: int) -> None:
        """Give the node GPUs for this number of pods. Running pods are not affected."""
        gpus = str(num_pods * GPUS_PER_POD)
        patch = json.dumps({"status": {"capacity": {"nvidia.com/gpu": gpus}}})
        self.ask(f"kubectl patch node kube --subresource=status --patch='{patch}'")
        allocatable = r"{.status.allocatable.nvidia\.com/gpu}"
        self._wait_succeeds(f"kubectl wait node/kube --for=jsonpath='{allocatable}'={gpus}")

    def evict(self, name: str) -> None:
        """Evict a pod in the way of `kubectl drain`."""
        eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name}}
        path = f"/api/v1/namespaces/default/pods/{name}/eviction"
        self.ask(f"kubectl create --raw {path} -f -", json.dumps(eviction))

    def cut_off(self, pod: Pod) -> None:
        """Drop all packets from and to this pod. Nobody is told."""
        self.ask(f"for way in from to; do ip rule add $way {pod.address} blackhole; done")

    def resize(self, num_pods: int) -> None:
        command = documented("kubernetes", "kubectl patch")
        self.ask(command.replace('"parallelism": 2', f'"parallelism": {num_pods}'))

    def suspend(self, *, is_suspended: bool) -> None:
        patch = json.dumps({"spec": {"suspend": is_suspended}})
        self.ask(f"kubectl patch job {JOB} --patch='{patch}'")
