"""Hosts on one machine: each has its own network, name, processes, and, if asked, clock.

The one idea: a host is what the kernel says it is. Its processes live in namespaces of their own
(network, host name, process numbers, mounts, optionally time), below an init whose end is theirs;
its cable goes to a switch, which is a bridge in one more network namespace. Nothing of this is in
the machine's own network, so runs side by side never meet, and may all use the same addresses.

A host knows the other ones by address only: its name is in nobody's `/etc/hosts`, and its name
server is an address that never answers, so that whoever asks for a name waits for long and in vain.
There is no default route.

As in a cluster, the hosts may have a second cable, to a switch that carries only the training.

Whatever happens to a test, nothing stays: init, and everything below it, is killed by the kernel
when the test's process dies; names of network namespaces that a dead process has left are swept
at the next start.
"""

import itertools
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path

from multinode_tests import enter
from tests.support.waiting import wait_until

MARK = "resilient-hosts"
SCRATCH = "/proc/1/cwd"
"""The directory of a host for temporary files, as its processes name it: init works there. The name
is short enough for Unix sockets. `resilient-run` uses /tmp where a name is too long, and a killed
host would leave its files there, on the machine."""
WAIT_S = 10.0
TRAINING = "eth1"
"""The second interface of a host."""
NOBODY = "02:00:00:00:00:00"
"""A hardware address without an owner: what is sent there is lost, and nobody says so."""
_INIT = """
hostname "$1" &&
mount --bind "$2" /etc/hosts &&
mount --bind "$3" /etc/resolv.conf &&
mount -t tmpfs shm /dev/shm &&
cd "$4" &&
echo ready || exit 1
trap '' CHLD
exec sleep infinity
"""
"""Of SIGCHLD ignored: the kernel reaps what is orphaned here."""

_numbers = itertools.count()


def run(*command: str, check: bool = True) -> subprocess.CompletedProcess[str]:
    """Raises RuntimeError with what the command said, if check."""
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if check and done.returncode != 0:
        raise RuntimeError(f"{' '.join(command)}: {done.stderr.strip() or done.returncode}")
    return done


@cache
def why_not() -> str:
    """Why there can be no hosts here; "": there can."""
    if os.geteuid() != 0:
        return "needs root, for network namespaces"
    for command in ("ip", "ss", "unshare", "nsenter", "mount", "hostname"):
        if shutil.which(command) is None:
            return f"needs the command {command}"
    try:
        with network() as net:
            net.add("trial")
    except (OSError, RuntimeError, AssertionError) as error:
        return f"hosts as namespaces are not possible here: {error}"
    return ""


@cache
def why_no_clocks() -> str:
    """Why hosts cannot have clocks of their own; "": they can."""
    done = run("unshare", "--time", "--monotonic", "1", "true", check=False)
    return "" if done.returncode == 0 else f"no time namespaces here: {done.stderr.strip()}"


# ---------------------------------------------------------------- whose a namespace is


def _started_ticks(pid: int) -> str:
    """When a process began; "": there is none."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[19]
    except OSError:
        return ""


def _owner() -> str:
    return f"{MARK}-{os.getpid()}-{_started_ticks(os.getpid())}-"


def namespaces(*, of_this_process: bool = True) -> list[str]:
    """Names of network namespaces that were made here; else: those that dead processes left."""
    try:
        names = sorted(name for name in os.listdir("/run/netns") if name.startswith(f"{MARK}-"))
    except OSError:
        return []
    if of_this_process:
        return [name for name in names if name.startswith(_owner())]
    return [name for name in names if _started_ticks(int(name.split("-")[2])) != name.split("-")[3]]


def sweep() -> list[str]:
    """Removes what dead processes have left; returns it. Their processes are gone: see init."""
    left = namespaces(of_this_process=False)
    for name in left:
        run("ip", "netns", "delete", name, check=False)
    for directory in Path(tempfile.gettempdir()).glob(f"{MARK}-*-*-*"):
        pid, started = directory.name.split("-")[2:4]
        if pid.isdigit() and _started_ticks(int(pid)) != started:
            shutil.rmtree(directory, ignore_errors=True)
    return left


# ---------------------------------------------------------------- a host


@dataclass
class Host:
    """One of them. `boot` and `kill` are its power switch; its network outlives both.

    Attributes:
        address: what others know it by.
        port: its cable's other end, at the switch.
        training_port: the same for its second cable; "": it has none.
        monotonic_shift_s: by which CLOCK_MONOTONIC is ahead of the machine's.
    """

    name: str
    address: str
    namespace: str
    port: str
    directory: Path
    monotonic_shift_s: int = 0
    training_port: str = ""
    init_pid: int = 0
    _holder: subprocess.Popen[bytes] | None = field(default=None, repr=False)

    @property
    def is_up(self) -> bool:
        return self._holder is not None

    def boot(self) -> None:
        """Starts its init; nothing else runs there."""
        assert self._holder is None, f"{self.name} is up"
        self.directory.mkdir(parents=True, exist_ok=True)
        hosts, resolver = self.directory / "hosts", self.directory / "resolv.conf"
        if not hosts.exists():
            hosts.write_text("127.0.0.1 localhost\n::1 localhost\n")
        scratch = self.directory / "tmp"
        scratch.mkdir(exist_ok=True)
        files = [str(hosts), str(resolver), str(scratch)]
        inside = ["ip", "netns", "exec", self.namespace]
        unshare = ["unshare", "--uts", "--ipc", "--pid", "--fork", "--kill-child", "--mount-proc"]
        if self.monotonic_shift_s:
            unshare += ["--time", "--monotonic", str(self.monotonic_shift_s)]
        self._holder = subprocess.Popen(
            [*inside, *unshare, "sh", "-c", _INIT, "init", self.name, *files],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            preexec_fn=enter.die_with_parent,
            start_new_session=True,
        )
        assert self._holder.stdout is not None
        said = self._holder.stdout.readline().decode()
        if said != "ready\n":
            self._holder.kill()
            said += self._holder.communicate()[0].decode()
            self._holder = None
            raise RuntimeError(f"{self.name} does not start: {said.strip()}")
        (self.init_pid,) = children_of(self._holder.pid)

    def kill(self) -> None:
        """SIGKILL for everything on it, at once; the kernel closes what they had open."""
        if self._holder is None:
            return
        holder, self._holder = self._holder, None
        if self.init_pid > 1 and _started_ticks(self.init_pid):
            os.kill(self.init_pid, signal.SIGKILL)
        wait_until(lambda: holder.poll() is not None, f"{self.name} is down", timeout_s=WAIT_S)
        assert holder.stdout is not None
        holder.stdout.close()
        self.init_pid = 0

    def freeze(self) -> None:
        """SIGSTOP for everything on it, until nothing runs that could start something."""
        self._signal_all(signal.SIGSTOP, lambda state: state in "TtZX")

    def thaw(self) -> None:
        """The other way round."""
        self._signal_all(signal.SIGCONT, lambda state: state not in "Tt")

    def pids(self) -> list[int]:
        """Of its living processes without init, as this process sees them."""
        if not self.is_up:
            return []
        mine = os.readlink(f"/proc/{self.init_pid}/ns/pid")
        found = []
        for pid in map(int, filter(str.isdigit, os.listdir("/proc"))):
            try:
                if os.readlink(f"/proc/{pid}/ns/pid") != mine or pid == self.init_pid:
                    continue
            except OSError:
                continue
            if _state_of(pid) not in ("", "Z", "X"):
                found.append(pid)
        return found

    def processes(self) -> list[str]:
        """The same, for people."""
        return [f"{pid} {_state_of(pid)} {_command_of(pid)}" for pid in self.pids()]

    def network_counters(self) -> dict[str, int]:
        """What its kernel has counted since it was added: "TcpAttemptFails", "UdpOutDatagrams"."""
        directory = Path(f"/proc/{self.init_pid}/net")
        rows = [row.split() for row in (directory / "snmp").read_text().splitlines()]
        found = {}
        for names, numbers in zip(rows[::2], rows[1::2], strict=True):
            protocol = names[0].rstrip(":")
            for name, number in zip(names[1:], numbers[1:], strict=True):
                found[f"{protocol}{name}"] = int(number)
        for row in (directory / "snmp6").read_text().splitlines():
            name, number = row.split()
            found[name] = int(number)
        return found

    def num_datagrams(self) -> int:
        """UDP datagrams that it has sent: questions for names, as nothing else here uses UDP."""
        counters = self.network_counters()
        return counters["UdpOutDatagrams"] + counters["Udp6OutDatagrams"]

    def is_connected_to(self, other: Host) -> bool:
        """Whether a process here has not yet closed a TCP connection to the other one."""
        command = ["ss", "-N", self.namespace, "-H", "-t", "-n", "dst", other.address]
        return bool(run(*command).stdout)

    def enter_command(self) -> list[str]:
        """What a command line begins with that is to run on it."""
        return [sys.executable, "-I", "-S", enter.__file__, str(self.init_pid)]

    def _signal_all(self, signum: int, is_done: Callable[[str], bool]) -> None:
        def are_all_done() -> bool:
            todo = [pid for pid in self.pids() if not is_done(_state_of(pid) or "X")]
            for pid in todo:
                try:
                    os.kill(pid, signum)
                except ProcessLookupError:
                    pass
            return not todo

        what = f"signal {signum} reaches every process on {self.name}"
        wait_until(are_all_done, what, self.processes, WAIT_S)


def children_of(pid: int) -> list[int]:
    """None of a process that has ended."""
    try:
        return list(map(int, Path(f"/proc/{pid}/task/{pid}/children").read_text().split()))
    except OSError:
        return []


def _state_of(pid: int) -> str:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
    except OSError:
        return ""


def _command_of(pid: int) -> str:
    try:
        command = Path(f"/proc/{pid}/cmdline").read_bytes().replace(b"\0", b" ").decode()
        return command.strip()[:60]
    except OSError:
        return ""


# ---------------------------------------------------------------- the network


class Network:
    """A switch, and hosts at it. Use as `with network() as net`.

    Attributes:
        observer: the switch's own address, which no fault concerns.
        two_interfaces: each host has a second interface, for the training.
    """

    def __init__(self, directory: Path, *, ipv6: bool, two_interfaces: bool) -> None:
        self.directory = directory
        self.ipv6, self.two_interfaces = ipv6, two_interfaces
        self.hosts: dict[str, Host] = {}
        self._mark = f"{_owner()}{next(_numbers)}-"
        self.switch = f"{self._mark}switch"
        self.observer = self._address(254)
        run("ip", "netns", "add", self.switch)
        self._ip(
            self.switch,
            "link set lo up",
            "link add bridge type bridge",
            f"addr add {self._with_length(self.observer)} dev bridge",
            "link set bridge up",
            *(("link add training type bridge", "link set training up") if two_interfaces else ()),
        )

    def _address(self, number: int, subnet: int = 77) -> str:
        return f"fd{subnet}::{number:x}" if self.ipv6 else f"10.{subnet}.0.{number}"

    def _with_length(self, address: str) -> str:
        return f"{address}/64 nodad" if self.ipv6 else f"{address}/24"

    def _ip(self, namespace: str, *commands: str) -> None:
        done = subprocess.run(
            ["ip", "-n", namespace, "-batch", "-"],
            input="\n".join(commands),
            capture_output=True,
            text=True,
            check=False,
        )
        if done.returncode != 0:
            raise RuntimeError(f"ip -n {namespace}: {'; '.join(commands)}: {done.stderr.strip()}")

    def add(self, name: str, *, monotonic_shift_s: int = 0, knows: Sequence[str] = ()) -> Host:
        """One more host, up. knows: lines for its /etc/hosts; else it knows no name but its own
        loopback's."""
        number = len(self.hosts) + 1
        namespace, port = f"{self._mark}{name}", f"port{number}"
        host = Host(
            name,
            self._address(number),
            namespace,
            port,
            self.directory / name,
            monotonic_shift_s,
        )
        run("ip", "netns", "add", namespace)
        self.hosts[name] = host
        self._ip(
            self.switch,
            f"link add {port} type veth peer name eth0 netns {namespace}",
            f"link set {port} master bridge up",
        )
        nowhere = self._address(250)
        self._ip(
            namespace,
            "link set lo up",
            f"addr add {self._with_length(host.address)} dev eth0",
            "link set eth0 up",
            f"neigh replace {nowhere} lladdr {NOBODY} nud permanent dev eth0",
        )
        if self.two_interfaces:
            host.training_port = f"training{number}"
            self._ip(
                self.switch,
                f"link add {host.training_port} type veth peer name {TRAINING} netns {namespace}",
                f"link set {host.training_port} master training up",
            )
            address = self._with_length(self._address(number, subnet=78))
            self._ip(namespace, f"addr add {address} dev {TRAINING}", f"link set {TRAINING} up")
        host.directory.mkdir(parents=True, exist_ok=True)
        (host.directory / "resolv.conf").write_text(f"nameserver {nowhere}\n")
        (host.directory / "hosts").write_text(
            "".join(f"{line}\n" for line in ("127.0.0.1 localhost", "::1 localhost", *knows))
        )
        host.boot()
        return host

    def close(self) -> None:
        """Kills everything, removes everything."""
        for host in self.hosts.values():
            host.kill()
        for namespace in [*(host.namespace for host in self.hosts.values()), self.switch]:
            run("ip", "netns", "delete", namespace, check=False)
        self.hosts.clear()

    def within[T](self, function: Callable[[], T]) -> T:
        """Calls it in a thread that is at the switch, so that it reaches every host."""

        def call() -> T:
            with open(f"/run/netns/{self.switch}") as file:
                enter.set_namespace(file.fileno(), enter.CLONE_NEWNET)
            return function()

        with ThreadPoolExecutor(1) as pool:
            return pool.submit(call).result()

    # ------------------------------------------------------------ cables and switch

    def plug(self, host: Host, *, is_in: bool) -> None:
        """The cable: out, the host itself sees that it has no carrier."""
        self._ip(self.switch, f"link set {host.port} {'up' if is_in else 'down'}")

    def forward(self, host: Host, *, is_on: bool) -> None:
        """Whether the switch passes on what comes from and goes to it; nobody is told."""
        self._ip(self.switch, f"link set {host.port} {'master bridge' if is_on else 'nomaster'}")

    def lose(self, source: Host, target: Host) -> None:
        """From now on what the source sends to the target is lost, and nobody is told."""
        self._ip(
            source.namespace,
            f"neigh replace {target.address} lladdr {NOBODY} nud permanent dev eth0",
        )

    def deliver(self, source: Host, target: Host) -> None:
        """Undoes `lose`."""
        run("ip", "-n", source.namespace, "neigh", "del", target.address, "dev", "eth0")

    def throttle(self, host: Host, kbit_per_s: int | None) -> None:
        """What the host sends goes this slowly, in order and without loss; None: as fast as it
        can."""
        command = ["tc", "-n", host.namespace, "qdisc"]
        if kbit_per_s is None:
            run(*command, "delete", "dev", "eth0", "root")
        else:
            shape = ["tbf", "rate", f"{kbit_per_s}kbit", "burst", "4kb", "limit", "4mb"]
            run(*command, "replace", "dev", "eth0", "root", *shape)

    # ------------------------------------------------------------ the network of the training

    def plug_training(self, host: Host, *, is_in: bool) -> None:
        """Do the same as `plug`, with the second cable."""
        self._ip(self.switch, f"link set {host.training_port} {'up' if is_in else 'down'}")

    def forward_training(self, host: Host, *, is_on: bool) -> None:
        """Do the same as `forward`, with the second cable."""
        master = "master training" if is_on else "nomaster"
        self._ip(self.switch, f"link set {host.training_port} {master}")

    def throttle_training(self, host: Host, kbit_per_s: int) -> None:
        """Let the switch deliver this slowly to the second interface, without loss."""
        shape = f"tbf rate {kbit_per_s}kbit burst 4kb limit 16mb"
        self._tc(f"qdisc add dev {host.training_port} root {shape}")

    def lose_training_packets(self, host: Host, one_in: int = 2) -> None:
        """Let the switch lose some of the IPv4 packets that the second interface sends.

        Not every kernel has netem. So bits of the checksum of the IP header choose the packets,
        which then go to the loopback of the switch. Large packets are cut first, as on a cable.

        Args:
            one_in: a power of two. Above 2, single packets are lost, chosen by their IP number.
        """
        chosen = "0 4 at 10" if one_in == 2 else f"1 {one_in - 1} at 4"
        self._ip(host.namespace, f"link set {TRAINING} gso_max_segs 1")
        self._tc(f"qdisc add dev {host.training_port} ingress")
        self._tc(
            f"filter add dev {host.training_port} ingress protocol ip u32 "
            f"match u16 {chosen} action mirred egress redirect dev lo"
        )

    def _tc(self, command: str) -> None:
        run("tc", "-n", self.switch, *command.split())


@contextmanager
def network(
    directory: Path | None = None, *, ipv6: bool = False, two_interfaces: bool = False
) -> Iterator[Network]:
    """directory: for files of the hosts; None: one that goes with the network."""
    own = tempfile.mkdtemp(prefix=_owner()) if directory is None else None
    net = None
    try:
        directory = Path(own) if own is not None else directory or Path()
        net = Network(directory, ipv6=ipv6, two_interfaces=two_interfaces)
        yield net
    finally:
        if net is not None:
            net.close()
        if own is not None:
            shutil.rmtree(own, ignore_errors=True)
