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

CLONE_NEWNET = 0x40000000
TUNSETIFF = 0x400454CA
IFF_TUN_NO_PI = 0x1001
#: The last byte of each host's address. This program moves to CLIENT, whose links are never impaired.
MEMBERS = {"a": 11, "b": 12, "c": 13}
CLIENT = 14
#: A link drops the packets that would wait for longer, in seconds.
MAX_QUEUE = 0.2
libc = ctypes.CDLL(None)


class Network:
    def __init__(self):
        self.devices = {}
        self.namespaces = {}
        #: This is the time of a round trip between members, in seconds.
        self.round_trip = multiprocessing.RawValue("d")
        #: Each member can send this many bits a second. 0 means no limit.
        self.rate = multiprocessing.RawValue("d")
        #: This value of MEMBERS is cut off from the other members. 0 means none.
        self.isolated = multiprocessing.RawValue("d")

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
        """Forwards packets between the hosts for ever, in the router's process."""
        os.nice(-10)
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        hosts = {device: host for host, device in self.devices.items()}
        # For each member, this is the time at which its link will have sent all that waits.
        free_at = {}
        # This heap has the packets in flight, by the time of their arrival.
        packets = []
        while True:
            timeout = max(0, packets[0][0] - time.monotonic()) if packets else None
            readable, _, _ = select.select(hosts, [], [], timeout)
            for device in readable:
                packet = os.read(device, 65536)
                source = hosts[device]
                due = time.monotonic()
                is_ipv4 = packet[0] >> 4 == 4
                if not is_ipv4:
                    continue
                target = packet[19]  # This is the last byte of the destination address.
                if target not in self.devices:
                    continue

                if CLIENT not in (source, target):
                    is_partitioned = self.isolated.value in (source, target)
                    is_queue_full = free_at.get(source, 0) > due + MAX_QUEUE
                    if is_partitioned or is_queue_full:
                        continue
                    time_to_send = 8 * len(packet) / (self.rate.value or 1e12)
                    free_at[source] = max(due, free_at.get(source, 0)) + time_to_send
                    due = free_at[source] + self.round_trip.value / 2
                heapq.heappush(packets, (due, target, packet))

            while packets and packets[0][0] <= time.monotonic():
                _, target, packet = heapq.heappop(packets)
                with contextlib.suppress(OSError):
                    os.write(self.devices[target], packet)
