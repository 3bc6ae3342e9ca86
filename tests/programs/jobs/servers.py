"""Servers under load. Usage: servers.py FUNCTION

The client is part of the job. It uses one connection from start to end, and a new one in every step. It never
retries, so one lost request fails the job.
"""

import os
import socket
import subprocess
import sys
import time
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from pathlib import Path

from steps import done, report, steps

HERE = Path(__file__).parent
PORT = 8000
ADDRESS = ("127.0.0.1", PORT)


def listens():
    with socket.socket() as probe:
        return probe.connect_ex(ADDRESS) == 0


@contextmanager
def serving(*command, ready=listens):
    server = subprocess.Popen([*map(str, command)])
    while not ready():
        assert server.poll() is None
        time.sleep(0.1)
    yield
    assert server.poll() is None
    server.terminate()
    assert server.wait() in (0, -15, 143)


def get(connection, number):
    connection.request("GET", f"/{number}")
    response = connection.getresponse()
    assert response.status == 200 and not response.will_close
    return response.read().decode()


def load_http(*command):
    with serving(*command), closing(HTTPConnection(*ADDRESS)) as kept:
        for step in steps():
            with closing(HTTPConnection(*ADDRESS)) as new:
                report(step, f"{get(kept, step)},{get(new, step)}")


def load_lines(command, first, each):
    def ask(connection, request):
        connection.sendall(f"{request}\r\n".encode())
        with connection.makefile() as answers:
            return answers.readline().strip(":\n")

    with serving(*command), socket.create_connection(ADDRESS) as kept:
        ask(kept, first)
        for step in steps():
            with socket.create_connection(ADDRESS) as new:
                report(step, ",".join(str(int(ask(c, f"{each} {step}"))) for c in (kept, new)))


def go():
    subprocess.run(["go", "build", "-o", "sum", HERE / "sum.go"], check=True)
    load_http("./sum")


def java():
    load_http("java", HERE / "Sum.java")


def node():
    load_http("node", HERE / "sum.js")


async def app(scope, receive, send):
    await send({"type": "http.response.start", "status": 200})
    await send({"type": "http.response.body", "body": b"%d" % int(scope["path"][1:]) ** 2})


def uvicorn():
    options = ["--workers=2", "--lifespan=off", "--no-access-log", "--timeout-keep-alive=600"]
    load_http("uvicorn", "servers:app", "--app-dir", HERE, *options)


def nginx():
    Path("html").mkdir()
    for digit in range(10):
        Path(f"html/{digit}").write_text(f"page-{digit}")
    Path("nginx.conf").write_bytes((HERE / "nginx.conf").read_bytes())
    load_http("nginx", "-p", Path.cwd(), "-c", "nginx.conf", "-e", "stderr")


def redis():
    load_lines(["redis-server", "--port", PORT, "--appendonly", "yes"], "set sum 0", "incrby sum")
    subprocess.run(["redis-check-aof", "appendonlydir/appendonly.aof.manifest"], check=True)


def memcached():
    load_lines(["memcached", "-p", PORT, "-u", "nobody"], "set sum 0 0 1\r\n0", "incr sum")


def postgresql():
    os.environ |= {"PGDATA": "data", "PGHOST": os.environ["TMPDIR"], "PGDATABASE": "postgres"}
    subprocess.run(["initdb", "--no-sync", "--data-checksums", "--auth=trust"], check=True)
    psql = ["psql", "-qAt", "-v", "ON_ERROR_STOP=1"]
    with serving("postgres", "-k", os.environ["PGHOST"], ready=lambda: not subprocess.call(["pg_isready"])):
        with subprocess.Popen(psql, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as kept:
            kept.stdin.write(b"create table t (n int primary key); begin;\n")
            for step in steps():
                commit = b"" if step % 7 else b"commit; begin;"
                kept.stdin.write(b"insert into t values (%d); %b select sum(n) from t;\n" % (step, commit))
                own = int(kept.stdout.readline())
                committed = int(subprocess.check_output([*psql, "-c", "select sum(n) from t"]))
                report(step, f"{own},{committed}")
        subprocess.run(["pg_amcheck", "--install-missing", "--heapallindexed"], check=True)
    subprocess.run(["pg_checksums"], check=True)


if __name__ == "__main__":
    globals()[sys.argv[1]]()
    done()
