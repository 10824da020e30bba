"""Network namespaces whose packets pass through a router with delay, a rate limit and partitions.

The router is a process that reads TUN devices, because some kernels lack netem. It needs root.
"""

import contextlib
import ctypes
import fcntl
import heapq
import multiprocessing
import os
import select
import signal
import struct
import subprocess
import time

CLONE_NEWNET, TUNSETIFF, IFF_TUN_NO_PI = 0x40000000, 0x400454CA, 0x1001
#: The last byte of each host's address. This program moves to CLIENT, whose links are never impaired.
MEMBERS, CLIENT = {"a": 11, "b": 12, "c": 13}, 14
#: A link drops the packets that would wait for longer, in seconds.
MAX_QUEUE = 0.2
libc = ctypes.CDLL(None)


class Network:
    def __init__(self):
        self.devices, self.namespaces = {}, {}
        #: In seconds; in bits a second from each member, or 0; and a value of MEMBERS, or 0.
        self.round_trip, self.rate, self.isolated = (
            multiprocessing.RawValue("d") for _ in range(3)
        )
        for host in *MEMBERS.values(), CLIENT:
            assert libc.unshare(CLONE_NEWNET) == 0, "network namespaces need root"
            self.namespaces[host] = os.open("/proc/thread-self/ns/net", os.O_RDONLY)
            self.devices[host] = os.open("/dev/net/tun", os.O_RDWR)
            fcntl.ioctl(
                self.devices[host], TUNSETIFF, struct.pack("16sH22x", b"wan", IFF_TUN_NO_PI)
            )
            subprocess.run(
                ["ip", "-batch", "-"],
                input=f"link set lo up\nlink set wan up\naddress add 10.77.0.{host}/24 dev wan\n",
                text=True,
                check=True,
            )
        multiprocessing.get_context("fork").Process(target=self.route, daemon=True).start()

    def host(self, name):
        return f"10.77.0.{MEMBERS[name]}"

    def prefix(self, name):
        """Returns the command that runs another one on a member's host."""
        return ["nsenter", f"--net=/proc/{os.getpid()}/fd/{self.namespaces[MEMBERS[name]]}"]

    def route(self):
        os.nice(-10)
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        hosts, free_at, packets = {device: host for host, device in self.devices.items()}, {}, []
        while True:
            for device in select.select(
                hosts, [], [], max(0, packets[0][0] - time.monotonic()) if packets else None
            )[0]:
                packet, source, due = os.read(device, 65536), hosts[device], time.monotonic()
                if packet[0] >> 4 != 4 or (target := packet[19]) not in self.devices:
                    continue
                if CLIENT not in (source, target):
                    if (
                        self.isolated.value in (source, target)
                        or free_at.get(source, 0) > due + MAX_QUEUE
                    ):
                        continue
                    free_at[source] = max(due, free_at.get(source, 0)) + 8 * len(packet) / (
                        self.rate.value or 1e12
                    )
                    due = free_at[source] + self.round_trip.value / 2
                heapq.heappush(packets, (due, target, packet))
            while packets and packets[0][0] <= time.monotonic():
                _, target, packet = heapq.heappop(packets)
                with contextlib.suppress(OSError):
                    os.write(self.devices[target], packet)
