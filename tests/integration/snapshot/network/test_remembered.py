"""The addresses in one tree's own calls on its sockets."""

from __future__ import annotations

import struct
import subprocess
import sys
from contextlib import ExitStack, suppress

import pytest
from hypothesis import given, seed
from hypothesis import strategies as st

from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.kernel.bpf.btf import BtfError, KernelTypes
from cw_snapshot.snapshot.network.translation import ray_ports, remembered
from cw_snapshot.snapshot.network.translation.address_program import BIND, CONNECT, SEND, packed
from cw_snapshot.snapshot.network.translation.remembered import (
    TreeAddresses,
    entries_for,
    peer_entries,
    usable_targets,
)

A, B, C, D = (f"192.0.2.{n}" for n in range(1, 5))


def test_what_a_tree_may_dial_and_bind():
    targets = {A: C, f"tcp {A} 80": D, f"tcp {B} 0": D, f"tcp {C} 81": D, f"udp {B} 53": D}
    assert entries_for(targets, {D: C}, {C}, nat_has_ports=True) == {
        (packed(A), 0, SEND): packed(C),
        (packed(A), 0, CONNECT): packed(C),
        (packed(A), 80, CONNECT): packed(A),
        (packed(B), 0, CONNECT): packed(D),
        (packed(A), 0, BIND): packed(C),
        (packed(D), 0, BIND): packed(C),  # another tree has it now, so it is not for dialling
    }


def test_after_a_restore_single_ports_need_no_nat():
    assert entries_for({f"tcp {A} 80": D, f"udp {B} 53": D}, {}, {A}, nat_has_ports=False) == {
        (packed(A), 80, CONNECT): packed(D),
        (packed(B), 53, SEND): packed(D),
    }


def test_no_call_is_translated_twice():
    targets = {A: B, f"tcp {B} 80": C}
    assert usable_targets(targets) == {A: B, f"tcp {B} 80": C, f"tcp {A} 80": B}
    assert usable_targets({A: B, f"udp {B} 53": C}) == {A: B, f"udp {B} 53": C, f"udp {A} 53": B}


def types_of(body: bytes, names: bytes = b"\0task\0pid\0") -> KernelTypes:
    return KernelTypes(struct.pack("=HBBIIIII", 0xEB9F, 1, 0, 24, 0, len(body), len(body), 0) + body + names)


def test_a_member_of_an_anonymous_member():
    outer = struct.pack("=6I", 1, 4 << 24 | 1, 0, 0, 2, 64)
    union = struct.pack("=6I", 0, 5 << 24 | 1, 0, 6, 0, 32)
    assert types_of(outer + union).offset("task", "pid") == 12
    with pytest.raises(BtfError, match="no member tgid"):
        types_of(outer + union).offset("task", "tgid")


@seed(57)
@given(st.lists(st.sampled_from([0, 1, 2, 6, 64, 4 << 24 | 1, 5 << 24 | 2, 2**32 - 1]), max_size=24))
def test_damaged_types_give_only_our_error(words):
    with suppress(BtfError):
        types_of(struct.pack(f"={len(words)}I", *words)).offset("task", "pid")


PROBE = """
import socket, subprocess, sys
subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
print("ready", flush=True)
for line in sys.stdin:
    *prefix, call, address, port = line.split()
    program = '''
import socket, sys
call, address, port = sys.argv[1:]
family = socket.AF_INET6 if ":" in address else socket.AF_INET
server = socket.create_server(("::", int(port)), family=socket.AF_INET6, dualstack_ipv6=True)
s = socket.socket(family)
socket.setdefaulttimeout(60)
try:
    if call in ("sendto", "dial"):  # asks the old and then the real address, and prints who answers
        s = socket.socket(family, socket.SOCK_DGRAM)
        echo = socket.socket(family, socket.SOCK_DGRAM)
        real = address.replace("192.0.2.1", "127.0.0.5").replace("2001:db8", "")
        echo.bind((real, int(port)))
        sources = []
        for peer in ((address, int(port)), (real, int(port))):
            s.sendto(b"?", peer) if call == "sendto" else (s.connect(peer), s.send(b"?"))
            echo.sendto(b"!", echo.recvfrom(1)[1])
            sources.append(s.recvfrom(1)[1][0])
        sys.exit(print(*sources))
    s.bind((address, 0)) if call == "bind" else s.connect((address, int(port)))
    print((s.getsockname() if call == "bind" else s.getpeername())[0])
except OSError:
    print("fails")
'''
    subprocess.run([*prefix, sys.executable, "-IS", "-c", program, call, address, port])
"""


def start(stack, program=PROBE):
    command = ["unshare", "--net", "--pid", "--kill-child", sys.executable, "-IS", "-c", program]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True, "bufsize": 1}
    process = stack.enter_context(subprocess.Popen(command, **pipes))
    assert process.stdout.readline() == "ready\n"

    def ask(*words):
        print(*words, file=process.stdin)
        return process.stdout.readline().strip()

    return procfs.children(process.pid)[0], ask


@pytest.mark.root
def test_only_that_tree_is_led_elsewhere():
    with ExitStack() as stack:
        stack.callback(remembered.remove_ended)
        (init, job), (_, neighbour) = start(stack), start(stack)
        targets = {A: "127.0.0.5", f"tcp {A} 81": B, "2001:db8::1": "::1"}
        TreeAddresses(init).update(entries_for(targets, {}, {"127.0.0.5", "::1"}, nat_has_ports=True))
        remembered.remove_ended()
        for call in ("bind", "connect"):
            assert job(call, A, 80) == "127.0.0.5"
            assert job(call, f"::ffff:{A}", 80) == "::ffff:127.0.0.5"
            assert job(call, "2001:db8::1", 80) == "::1"
            assert job(call, "127.0.0.6", 80) == "127.0.0.6"
            assert neighbour(call, A, 80) == "fails"
        for call in ("sendto", "dial"):
            assert job(call, A, 80) == f"{A} 127.0.0.5"
            assert job(call, f"::ffff:{A}", 80) == f"::ffff:{A} ::ffff:127.0.0.5"
            assert job(call, "2001:db8::1", 80) == "2001:db8::1 ::1"
            assert neighbour(call, A, 80) == "fails"
        assert job("unshare", "--pid", "--fork", "connect", A, 80) == "127.0.0.5"
        assert job("connect", A, 81) == "fails", "that port is left to nftables"

        TreeAddresses(init).update(
            entries_for({B: "127.0.0.7"}, {}, (), nat_has_ports=True), in_migration=True
        )
        assert [job("connect", A, 80), job("connect", B, 80)] == ["fails", "127.0.0.7"]
        assert job("bind", A, 80) == "127.0.0.5"
        remembered.forget(init)
        assert job("bind", A, 80) == "fails"


@pytest.mark.root
def test_rays_new_workers_are_reached_at_an_address_that_another_tree_has_now():
    raylet = ["/ray/raylet", "--min_worker_port=10002", "--max_worker_port=19999"]
    ports = ray_ports.worker_ports([[], ["python", *raylet[1:]], raylet])
    assert not ray_ports.worker_ports([["python", *raylet[1:]], ["raylet", "--min_worker_port=0", raylet[2]]])
    with ExitStack() as stack:
        stack.callback(remembered.remove_ended)
        init, job = start(stack)
        shifted = {"127.0.0.5": "127.0.0.6", "127.0.0.6": A}
        assert not remembered.range_entries({"127.0.0.6": A}, ports)
        TreeAddresses(init).update(remembered.range_entries(shifted, ports))
        reached = [job("connect", "127.0.0.6", port) for port in (80, 10002, 19999, 29500)]
        assert reached == ["127.0.0.6", "127.0.0.5", "127.0.0.5", "127.0.0.6"]
        assert job("connect", "::ffff:127.0.0.6", 12000) == "::ffff:127.0.0.5"


SEEING = """
import os, socket, subprocess, sys

def seen(source):
    family = socket.AF_INET6 if ":" in source else socket.AF_INET
    server = socket.create_server(("", 0), family=family, dualstack_ipv6=":" in source)
    client = socket.create_connection((source, server.getsockname()[1]), source_address=(source, 0))
    accepted, (accepted_from, *_) = server.accept()
    assert accepted_from == accepted.getpeername()[0] == client.getpeername()[0]
    assert accepted.getsockname()[0] == source

    echo = socket.socket(family, socket.SOCK_DGRAM)
    echo.bind((source, 0))
    asker = socket.socket(family, socket.SOCK_DGRAM)
    asker.bind((source, 0))
    asker.sendto(b"?", echo.getsockname())
    assert echo.recvfrom(1)[1][0] == source
    print(accepted_from, flush=True)

if sys.argv[1:]:
    sys.exit(seen(sys.argv[1]))
subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
print("ready", flush=True)
for how, source in map(str.split, sys.stdin):
    if how == "itself":
        seen(source)
    elif os.fork():
        os.wait()
    elif how == "fork":
        os._exit(seen(source) or 0)
    else:
        os.execv(sys.executable, [*sys.orig_argv, source])
"""


@pytest.mark.root
def test_the_programs_that_have_moved_see_their_peers_at_first_addresses():
    with ExitStack() as stack:
        stack.callback(remembered.remove_ended)
        (init, job), (_, neighbour) = start(stack, SEEING), start(stack, SEEING)
        # Another tree has the first address of 127.0.0.6 now.
        first = {"127.0.0.5": A, "::1": "2001:db8::1", "127.0.0.6": "127.0.0.5"}
        entries = entries_for({A: "127.0.0.5", "2001:db8::1": "::1"}, {}, (), nat_has_ports=False)
        TreeAddresses(init).update(entries | peer_entries(first))
        for how in ("itself", "fork"):
            assert job(how, "127.0.0.5") == A
            assert job(how, "::ffff:127.0.0.5") == f"::ffff:{A}"
            assert job(how, "::1") == "2001:db8::1"
            assert job(how, "127.0.0.6") == "127.0.0.5"
            assert job(how, "127.0.0.7") == "127.0.0.7"
        assert job("exec", "127.0.0.5") == neighbour("itself", "127.0.0.5") == "127.0.0.5"

        changes = peer_entries({"127.0.0.7": B, "127.0.0.6": "127.0.0.6"})
        TreeAddresses(init).update(entries | changes, in_migration=True)
        seen = [job("itself", f"127.0.0.{number}") for number in (5, 6, 7)]
        assert seen == [A, "127.0.0.6", B]
        remembered.forget(init)
        assert job("itself", "127.0.0.5") == "127.0.0.5"


WITHOUT_MOUNT = """
import os, sys
from cw_snapshot.snapshot.kernel import cgroups
from cw_snapshot.snapshot.network.translation import cgroup_root
root = cgroup_root.open_root()
os.write(os.open("cgroup.procs", os.O_WRONLY, dir_fd=root), b"0")  # as on a node that uses only version 1
cgroups.hierarchies = lambda _: []
assert os.path.sameopenfile(cgroup_root.open_root(), root)
"""


@pytest.mark.root
def test_the_root_cgroup_need_not_be_mounted():
    subprocess.run([sys.executable, "-c", WITHOUT_MOUNT], check=True)
