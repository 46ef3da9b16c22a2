"""A link with delay between two network namespaces, for kernels without netem. It runs until its stdin ends.

python delay.py SECONDS NAME NAME    makes two TUN devices, prints a line, and passes each packet on after SECONDS
"""

import asyncio
import fcntl
import os
import struct
import sys
from collections import deque

TUNSETIFF = 0x400454CA
TUN_WITHOUT_HEADER = 0x1001


def device(name: str) -> int:
    descriptor = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    fcntl.ioctl(descriptor, TUNSETIFF, struct.pack("16sH", name.encode(), TUN_WITHOUT_HEADER))
    return descriptor


def forward(source: int, target: int, delay_s: float) -> None:
    loop = asyncio.get_running_loop()
    packets = deque[bytes]()

    def write() -> None:
        try:
            os.write(target, packets.popleft())
        except OSError:
            pass  # the other end is not up yet, and the packet is lost

    def read() -> None:
        packets.append(os.read(source, 2**16))
        loop.call_later(delay_s, write)

    loop.add_reader(source, read)


async def main(delay_s: float, one: str, other: str) -> None:
    ends = device(one), device(other)
    forward(ends[0], ends[1], delay_s)
    forward(ends[1], ends[0], delay_s)
    print("ready", flush=True)
    await asyncio.to_thread(sys.stdin.read)


if __name__ == "__main__":
    asyncio.run(main(float(sys.argv[1]), *sys.argv[2:]))
