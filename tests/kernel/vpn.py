"""This program is a minimal unencrypted VPN, which tunnels a TUN device's packets over UDP.

    python vpn.py DEVICE OWN_ADDRESS PEER_ADDRESS

It uses only the standard library.
"""

from __future__ import annotations

import fcntl
import os
import select
import struct
import sys
from socket import AF_INET, SOCK_DGRAM, socket

_PORT = 1194
_TUNSETIFF = 0x400454CA
_IFF_TUN, _IFF_NO_PI = 0x0001, 0x1000


def main(device: str, own_address: str, peer_address: str) -> None:
    """Carry packets until killed."""
    tun = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(tun, _TUNSETIFF, struct.pack("16sH22x", device.encode(), _IFF_TUN | _IFF_NO_PI))
    with socket(AF_INET, SOCK_DGRAM) as tunnel:
        tunnel.bind((own_address, _PORT))
        ends: list[int | socket] = [tun, tunnel]
        while True:
            readable, _, _ = select.select(ends, [], [])
            if tun in readable:
                tunnel.sendto(os.read(tun, 65535), (peer_address, _PORT))
            if tunnel in readable:
                os.write(tun, tunnel.recv(65535))


if __name__ == "__main__":
    main(*sys.argv[1:])
