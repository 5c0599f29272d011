"""What goes wrong: each fault is a function on hosts, and what undoes it.

Cuts are silent: packets are lost, nobody is told, as when a switch fails or a firewall drops. Only
`unplug` is seen by the host itself.
"""

import time
from collections.abc import Iterable

from multinode_tests.hosts import Host, Network


class Nemesis:
    """Faults in one network. What was cut is known, so that `heal` undoes it all."""

    def __init__(self, network: Network) -> None:
        self.network = network
        self._lost: set[tuple[str, str]] = set()
        self._apart: set[str] = set()
        self._unplugged: set[str] = set()
        self._throttled: set[str] = set()
        self._frozen: set[str] = set()

    # ------------------------------------------------------------ hosts

    def kill(self, host: Host) -> None:
        """Its processes, at once; the kernel still says good-bye for them."""
        self._frozen.discard(host.name)
        host.kill()

    def power_off(self, host: Host) -> None:
        """The same without a good-bye: nothing is heard of it any more."""
        self.isolate(host)
        self.kill(host)

    def power_on(self, host: Host) -> None:
        """After `kill` or `power_off`: nothing runs on it yet."""
        host.boot()
        self.rejoin(host)

    def freeze(self, host: Host) -> None:
        host.freeze()
        self._frozen.add(host.name)

    def thaw(self, host: Host) -> None:
        host.thaw()
        self._frozen.discard(host.name)

    # ------------------------------------------------------------ cables

    def isolate(self, host: Host) -> None:
        """From everybody, both ways."""
        if host.name not in self._apart:
            self.network.forward(host, is_on=False)
            self._apart.add(host.name)

    def rejoin(self, host: Host) -> None:
        if host.name in self._apart:
            self.network.forward(host, is_on=True)
            self._apart.discard(host.name)

    def unplug(self, host: Host) -> None:
        self.network.plug(host, is_in=False)
        self._unplugged.add(host.name)

    def plug(self, host: Host) -> None:
        self.network.plug(host, is_in=True)
        self._unplugged.discard(host.name)

    def lose(self, source: Host, target: Host) -> None:
        """One way: what the source sends to the target."""
        self.network.lose(source, target)
        self._lost.add((source.name, target.name))

    def cut(self, some: Iterable[Host], others: Iterable[Host]) -> None:
        """Both ways, each of the ones from each of the others."""
        others = list(others)
        for one in some:
            for other in others:
                if one is not other:
                    self.lose(one, other)
                    self.lose(other, one)

    def flap(self, host: Host, *, times: int, down_s: float, up_s: float) -> None:
        for _ in range(times):
            self.isolate(host)
            time.sleep(down_s)
            self.rejoin(host)
            time.sleep(up_s)

    def throttle(self, host: Host, kbit_per_s: int) -> None:
        self.network.throttle(host, kbit_per_s)
        self._throttled.add(host.name)

    def heal(self) -> None:
        """Everything but what was killed."""
        hosts = self.network.hosts
        for source, target in sorted(self._lost):
            self.network.deliver(hosts[source], hosts[target])
        self._lost.clear()
        for name in sorted(self._apart):
            self.rejoin(hosts[name])
        for name in sorted(self._unplugged):
            self.plug(hosts[name])
        for name in sorted(self._throttled):
            self.network.throttle(hosts[name], None)
        self._throttled.clear()
        for name in sorted(self._frozen):
            self.thaw(hosts[name])
