"""Ranks that talk to each other, and to themselves, over every kind of socket.

    mesh.py FOLDER IPV4,IPV6 IPV4,IPV6 ...      one pair for each rank

All TCP connections carry numbered blocks all the time. When FOLDER/round-N appears, every rank dials every
rank again at its first address, keeps those connections, asks it over UDP, and creates FOLDER/done-N-RANK.
All ranks use the same ports, so only the address tells them apart.
"""

import itertools
import os
import socket
import sys
import threading
import time
import traceback
from pathlib import Path

PORT, FIXED_PORT = 7000, 7100
RANK = int(os.environ["NODE_RANK"])
FOLDER = Path(sys.argv[1])
RANKS = [pair.split(",") for pair in sys.argv[2:]]


def die(failure):
    traceback.print_exception(failure.exc_value)
    os._exit(1)


def start(work, *arguments):
    threading.Thread(target=work, args=arguments, daemon=True).start()


def echo(sock):
    sock.sendall(bytes([RANK]))
    while data := sock.recv(1 << 16):
        sock.sendall(data)


def accept(listener):
    while True:
        start(echo, listener.accept()[0])


def answer(sock):
    while True:
        data, sender = sock.recvfrom(1 << 16)
        sock.sendto(bytes([RANK]) + data, sender)


def family(address):
    return socket.AF_INET6 if ":" in address else socket.AF_INET


def dial(rank, address, source=None):
    sock = socket.create_connection((address, PORT), source_address=source)
    assert sock.recv(1) == bytes([rank]), f"{address} is not rank {rank}"
    return sock, sock.makefile("rb")


def ask(rank, address, connected, unconnected):
    print("asks", address)
    question = os.urandom(12000)  # in fragments
    connected.send(question)
    assert connected.recv(1 << 16) == bytes([rank]) + question
    unconnected.sendto(question, (address, PORT))
    data, sender = unconnected.recvfrom(1 << 16)
    assert (data[0], data[1:], sender[0]) == (rank, question, address), (data[0], sender)


def main():
    threading.excepthook = die
    start(accept, socket.create_server(("::", PORT), family=socket.AF_INET6, dualstack_ipv6=True))
    server = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM)
    server.bind(("::", PORT))
    start(answer, server)
    targets = [(rank, address) for rank, pair in enumerate(RANKS) for address in pair]
    datagrams = [[socket.socket(family(a), socket.SOCK_DGRAM) for _ in range(2)] for _, a in targets]
    for (_, address), (connected, _) in zip(targets, datagrams, strict=True):
        connected.connect((address, PORT))
    (FOLDER / f"done-0-{RANK}").touch()
    streams, turn = [], 1
    for step in itertools.count():
        asked = (FOLDER / f"round-{turn}").exists()
        if asked:
            print("round", turn)
            streams += [dial(*target) for target in targets]
            if turn == 1:
                streams.append(dial(0, f"::ffff:{RANKS[0][0]}", ("::", FIXED_PORT)))
            for target, pair in zip(targets, datagrams, strict=True):
                ask(*target, *pair)
        block = step.to_bytes(8, "big") * 500
        for sock, _ in streams:
            sock.sendall(block)
        for sock, reader in streams:
            assert reader.read(len(block)) == block, sock
        if asked:
            (FOLDER / f"done-{turn}-{RANK}").touch()
            turn += 1
        time.sleep(0.03)


main()
