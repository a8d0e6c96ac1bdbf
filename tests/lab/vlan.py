"""802.1Q interfaces in a lab's containers, even on kernels that were built without VLAN devices.

With CONFIG_VLAN_8021Q this is ``ip link add ... type vlan``. Without it, a veth pair and two BPF
programs do the same. Frames sent by ``eth0.5`` arrive at the other end of the pair, get a tag and
leave by ``eth0``. Tagged frames that arrive at ``eth0`` lose the tag and go to that end::

    eth0.5 ══ vlan5 ──push tag, redirect──▶ eth0 ──▶ bridge
    eth0.5 ══ vlan5 ◀──pop tag, redirect─── eth0 ◀── bridge

GSO packets keep their offload metadata in both directions, as with a real VLAN device. The
programs, of ten instructions each, are assembled here by hand, since a machine may have no
compiler.

Ref: linux/bpf.h (bpf_insn, __sk_buff), linux/pkt_cls.h (TCA_BPF_*), bpf-helpers(7).
"""

from __future__ import annotations

import ctypes
import os
import platform
import socket
import struct
from typing import Final

from weftnet.base.errors import PlatformError
from weftnet.lab.container import Container
from weftnet.lab.node import Node
from weftnet.linux import uapi

_SYS_BPF: Final = {"x86_64": 321, "aarch64": 280, "riscv64": 280}

_SKB_VLAN_PRESENT: Final = 20
_SKB_VLAN_TCI: Final = 24

_NLM_REQUEST_ACK_CREATE_EXCL: Final = (
    uapi.NLM_F_REQUEST | uapi.NLM_F_ACK | uapi.NLM_F_CREATE | uapi.NLM_F_EXCL
)
_CLSACT_INGRESS: Final = uapi.TC_H_CLSACT & uapi.TC_H_MAJ_MASK | uapi.TC_H_MIN_INGRESS


def add_vlan(node: Container, vid: int, *addresses: str) -> str:
    """Add a VLAN interface with ``addresses`` (each with prefix length) and return its name.

    Raises:
        PlatformError: the kernel has neither VLAN devices nor BPF.
    """
    parent = node.interface
    name = f"{parent}.{vid}"
    try:
        node.ip(f"link add link {parent} name {name} type vlan id {vid}")
    except PlatformError:
        _add_by_bpf(node, parent, name, vid)
    lines = [f"addr add {address} dev {name}{_nodad(address)}" for address in addresses]
    node.ip(*lines, f"link set {name} up")
    return name


def _nodad(address: str) -> str:
    return " nodad" if ":" in address else ""


def _add_by_bpf(node: Node, parent: str, name: str, vid: int) -> None:
    mac = node.read(f"/sys/class/net/{parent}/address")
    mtu = node.mtu(parent)
    peer = f"vlan{vid}"
    node.ip(
        f"link add {name} mtu {mtu} address {mac} type veth peer name {peer} mtu {mtu}",
        f"link set {peer} up",
    )
    node.sysctl({f"net/ipv6/conf/{peer}/disable_ipv6": 1})
    parent_index = int(node.read(f"/sys/class/net/{parent}/ifindex"))
    peer_index = int(node.read(f"/sys/class/net/{peer}/ifindex"))

    def attach() -> None:
        _attach(peer_index, _push_program(vid, parent_index), f"push{vid}", priority=1)
        _attach(parent_index, _pop_program(vid, peer_index), f"pop{vid}", priority=vid)

    for device in (peer, parent):
        node.namespaces.tool(node.namespace, ["tc", "qdisc", "replace", "dev", device, "clsact"])
    try:
        node.call(attach)
    except OSError as err:
        raise PlatformError("attach BPF to", name, str(err), err.errno or 0) from err


def _instruction(code: int, dst: int = 0, src: int = 0, off: int = 0, imm: int = 0) -> bytes:
    return struct.pack("=BBhi", code, (src << 4) | dst, off, imm)


def _move(dst: int, imm: int) -> bytes:
    return _instruction(0xB7, dst, imm=imm)


def _copy(dst: int, src: int) -> bytes:
    return _instruction(0xBF, dst, src)


def _call(helper: int) -> bytes:
    return _instruction(0x85, imm=helper)


_EXIT: Final = _instruction(0x95)


def _redirect(ifindex: int) -> bytes:
    return _move(1, ifindex) + _move(2, 0) + _call(uapi.BPF_FUNC_redirect) + _EXIT


def _push_program(vid: int, ifindex: int) -> bytes:
    """Assemble the program that adds tag ``vid`` and sends out of ``ifindex`` (context in r1)."""
    tag = (
        _move(2, socket.htons(uapi.ETH_P_8021Q))
        + _move(3, vid)
        + _call(uapi.BPF_FUNC_skb_vlan_push)
    )
    return tag + _redirect(ifindex)


def _pop_program(vid: int, ifindex: int) -> bytes:
    """Assemble the program that sends frames of VLAN ``vid`` untagged out of ``ifindex``.

    Other frames pass unchanged. The context is in r1.
    """
    take = _copy(1, 6) + _call(uapi.BPF_FUNC_skb_vlan_pop) + _redirect(ifindex)
    skip = len(take) // 8
    test = (
        _copy(6, 1)
        + _instruction(0x61, 2, 1, _SKB_VLAN_PRESENT)  # r2 = skb->vlan_present
        + _instruction(0x15, 2, off=skip + 3)  # none: pass
        + _instruction(0x61, 2, 1, _SKB_VLAN_TCI)  # r2 = skb->vlan_tci
        + _instruction(0x57, 2, imm=0x0FFF)  # r2 &= VID mask
        + _instruction(0x55, 2, off=skip, imm=vid)  # another VLAN: pass
    )
    return test + take + _move(0, uapi.TC_ACT_UNSPEC) + _EXIT


def load_program(program: bytes, kind: int) -> int:
    """Load a BPF program and return its descriptor.

    Raises:
        OSError: the kernel refuses, or the number of bpf(2) on this architecture is unknown.
    """
    code = ctypes.create_string_buffer(program, len(program))
    licence = ctypes.create_string_buffer(b"GPL")
    attributes = struct.pack(
        "=IIQQ32x",
        kind,
        len(program) // 8,
        ctypes.addressof(code),
        ctypes.addressof(licence),
    )
    libc = ctypes.CDLL(None, use_errno=True)
    call_number = _SYS_BPF.get(platform.machine())
    if call_number is None:
        raise OSError(0, f"no BPF call number for {platform.machine()}")
    fd: int = libc.syscall(call_number, uapi.BPF_PROG_LOAD, attributes, len(attributes))
    if fd < 0:
        errno = ctypes.get_errno()
        raise OSError(errno, os.strerror(errno))
    return fd


def _attribute(kind: int, value: bytes) -> bytes:
    length = 4 + len(value)
    return struct.pack("=HH", length, kind) + value + bytes(-length % 4)


def _attach(ifindex: int, program: bytes, name: str, *, priority: int) -> None:
    """Attach ``program`` to the ingress of ``ifindex`` in the current namespace.

    Raises:
        OSError: the kernel refuses.
    """
    fd = load_program(program, uapi.BPF_PROG_TYPE_SCHED_CLS)
    try:
        options = (
            _attribute(uapi.TCA_BPF_FD, struct.pack("=I", fd))
            + _attribute(uapi.TCA_BPF_NAME, name.encode() + b"\0")
            + _attribute(uapi.TCA_BPF_FLAGS, struct.pack("=I", uapi.TCA_BPF_FLAG_ACT_DIRECT))
        )
        info = (priority << 16) | socket.htons(socket.ETH_P_ALL)
        body = struct.pack("=BxxxiIII", 0, ifindex, 0, _CLSACT_INGRESS, info)
        body += _attribute(uapi.TCA_KIND, b"bpf\0") + _attribute(uapi.TCA_OPTIONS, options)
        header = struct.pack(
            "=IHHII", 16 + len(body), uapi.RTM_NEWTFILTER, _NLM_REQUEST_ACK_CREATE_EXCL, 1, 0
        )
        with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, socket.NETLINK_ROUTE) as link:
            link.send(header + body)
            reply = link.recv(4096)
        (error,) = struct.unpack_from("=i", reply, 16)
        if error:
            raise OSError(-error, os.strerror(-error))
    finally:
        os.close(fd)
