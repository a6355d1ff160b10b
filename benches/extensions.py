#!/usr/bin/env python3
"""What the extensions (docs/extensions.md) cost, off and on: the server's processor time for an operation.

    benches/extensions.py target/release/nats-server [publish|get|consume|login|http]...

Each figure is the median of three runs, with a new server each. It needs only Python and `openssl`.
SHORTEN=10 in the environment makes the runs a tenth as long.
"""

import base64
import glob
import json
import os
import re
import socket
import statistics
import subprocess
import sys
import tempfile
import time

BINARY = sys.argv[1]
SHORTEN = int(os.environ.get("SHORTEN", 1))
UNREACHED = 10**15


class Server:
    def __init__(self, directory, config):
        with open(f"{directory}/conf", "w") as file:
            file.write(f'listen: "127.0.0.1:-1"\njetstream {{ store_dir: "{directory}" }}\n{config}')
        self.process = subprocess.Popen([BINARY, "-c", f"{directory}/conf"], stderr=subprocess.PIPE, text=True)
        self.ports = {}
        for line in self.process.stderr:
            if found := re.search(r"Listening for (client|HTTP).*:(\d+)$", line):
                self.ports[found[1]] = int(found[2])
            if "Server is ready" in line:
                return
        raise RuntimeError(f"the server does not start with {config}")

    def cpu_seconds(self):
        threads = glob.glob(f"/proc/{self.process.pid}/task/*/schedstat")
        return sum(int(open(path).read().split()[0]) for path in threads) / 1e9

    def resident_mib(self):
        return int(open(f"/proc/{self.process.pid}/statm").read().split()[1]) / 256


class Client:
    def __init__(self, server, **credentials):
        self.socket = socket.create_connection(("127.0.0.1", server.ports["client"]))
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.reader = self.socket.makefile("rb")
        options = {"verbose": False, "pedantic": False, "headers": True, **(credentials or {"user": "u", "pass": "p"})}
        self.flush(f"CONNECT {json.dumps(options)}\r\nSUB inbox 1\r\n".encode())

    def flush(self, commands):
        self.socket.sendall(commands + b"PING\r\n")
        while (line := self.reader.readline()) != b"PONG\r\n":
            assert line.startswith((b"INFO", b"PING")), line

    def message(self):
        while (line := self.reader.readline()).startswith((b"INFO", b"PING")):
            self.socket.sendall(b"PONG\r\n")
        words = line.split()
        return words, self.reader.read(int(words[-1]) + 2)

    def api(self, call, body):
        self.socket.sendall(pub(f"$JS.API.{call}", json.dumps(body) if body else "", "inbox"))
        answer = json.loads(self.message()[1])
        assert "error" not in answer, answer
        return answer

    def stream(self, name, **config):
        self.api(f"STREAM.CREATE.{name}", {"name": name, "subjects": [f"{name}.>"], "storage": "memory", **config})


def pub(subject, body, reply=""):
    return f"PUB {subject} {reply} {len(body)}\r\n{body}\r\n".replace("  ", " ", 1).encode()


def user(settings="", rest=""):
    return f"authorization {{ users: [{{ user: u, password: p\n{settings} }}] }}\n{rest}"


def measure(name, config, scenario, *args):
    """A scenario prepares, yields, does the work that is measured, and yields the number of operations."""
    runs = []
    for _ in range(3):
        with tempfile.TemporaryDirectory() as directory:
            server = Server(directory, config)
            try:
                steps = scenario(server, *args)
                next(steps)
                cpu, memory = server.cpu_seconds(), server.resident_mib()
                operations = next(steps)
                runs.append(((server.cpu_seconds() - cpu) / operations * 1e6, server.resident_mib() - memory))
            finally:
                server.process.kill()
                server.process.wait()
    times, memory = zip(*runs)
    print(f"{name:58} {statistics.median(times):8.3f} µs ({min(times):.3f} to {max(times):.3f})",
          f"{statistics.median(memory):+.1f} MiB", flush=True)


def publishing(server, batches=400, limited_stream=False):
    client, batch = Client(server), pub("a", "x" * 16) * (10_000 // SHORTEN)
    if limited_stream:
        client.stream("S", metadata={"rate_limit_msgs": "1"})
    yield
    for _ in range(batches):
        client.socket.sendall(batch)
    client.flush(b"")
    yield batches * (10_000 // SHORTEN)


def publish():
    limit, permissions = f"rate_limit {{ msgs: {UNREACHED}, bytes: {UNREACHED} }}", 'permissions { subscribe: ">" }'
    measure("publish: all off", user(), publishing)
    measure("publish: user with permissions", user(permissions), publishing)
    measure("publish: the same with read_permissions", user(permissions, "read_permissions: true"), publishing)
    measure("publish: another stream has a rate limit", user(), publishing, 400, True)
    measure("publish: below a user's rate limit", user(limit), publishing)
    rate = 200_000 // SHORTEN
    measure(f"publish: slowed to {rate:,} a second", user(f"rate_limit {{ msgs: {rate} }}"), publishing, 80)


def getting(server):
    client = Client(server)
    client.stream("S", allow_direct=True)
    client.flush(pub("S.a", "x" * 128))
    yield
    for _ in range(100 // SHORTEN):
        client.socket.sendall(pub("$JS.API.DIRECT.GET.S", '{"last_by_subj":"S.a"}', "inbox") * 500)
        for _ in range(500):
            assert b"xxx" in client.message()[1]
    yield 100 // SHORTEN * 500


def get():
    for option in ("false", "true"):
        config = user('permissions { subscribe: ["inbox", "S.*"] }', f"read_permissions: {option}")
        measure(f"direct get: read_permissions {option}", config, getting)


def consuming(server, metadata, count, run, answer="+ACK"):
    """`count` messages, of which `run` in a row have the same subject."""
    client, count = Client(server), count // SHORTEN
    client.stream("S")
    client.stream("DEAD")
    for first in range(0, count, 1000):
        client.flush(b"".join(pub(f"S.{n // run}", "x" * 16) for n in range(first, first + 1000)))
    config = {"durable_name": "c", "ack_policy": "explicit", "deliver_subject": "out", "metadata": metadata}
    client.api("CONSUMER.CREATE.S.c", {"stream_name": "S", "config": config})
    yield
    client.socket.sendall(b"SUB out 2\r\n")
    acks = []
    for left in reversed(range(count)):
        acks.append(pub(client.message()[0][3].decode(), answer))
        # Near the end, the next message may wait for an acknowledgement that is still here.
        if len(acks) == 100 or left < 1000:
            client.socket.sendall(b"".join(acks))
            acks.clear()
    while client.api("CONSUMER.INFO.S.c", None)["num_ack_pending"]:
        time.sleep(0.01)
    yield count


def consume():
    order, dead = {"max_ack_pending_per_subject": "1"}, {"dead_letter_subject": "DEAD.s"}
    measure("deliver and ack: a key each, off", user(), consuming, {}, 1_000_000, 1)
    measure("deliver and ack: a key each, order per key", user(), consuming, order, 1_000_000, 1)
    measure("deliver and ack: each key twice, order per key", user(), consuming, order, 200_000, 2)
    measure("deliver and ack: dead letters on, none happens", user(), consuming, dead, 200_000, 1)
    measure("deliver and TERM: off", user(), consuming, {}, 100_000, 1, "+TERM")
    measure("deliver and TERM: stored as a dead letter", user(), consuming, dead, 100_000, 1, "+TERM")


def logging_in(server, credentials):
    yield
    for _ in range(1000 // SHORTEN):
        client = Client(server, **credentials)
        client.reader.close()
        client.socket.close()
    yield 1000 // SHORTEN


def login():
    def encoded(data):
        return base64.urlsafe_b64encode(data).rstrip(b"=").decode()

    def openssl(*args, data=None):
        return subprocess.run(["openssl", *args], input=data, capture_output=True, check=True).stdout

    with tempfile.TemporaryDirectory() as directory:
        key = f"{directory}/key.pem"
        openssl("genrsa", "-out", key, "2048")
        modulus = bytes.fromhex(openssl("rsa", "-in", key, "-noout", "-modulus").decode().split("=")[1])
        with open(f"{directory}/keys", "w") as file:
            json.dump({"keys": [{"kty": "RSA", "n": encoded(modulus), "e": "AQAB"}]}, file)
        parts = ({"alg": "RS256"}, {"iss": "id", "aud": "nats", "sub": "u", "exp": time.time() + 3600})
        signed = ".".join(encoded(json.dumps(part).encode()) for part in parts)
        token = f"{signed}.{encoded(openssl('dgst', '-sha256', '-sign', key, data=signed.encode()))}"
        rules = '[{ permissions { publish: "user.{{sub}}.>" } }]'
        config = f'authorization {{ oidc {{ issuer: id, audience: nats, jwks_file: "{directory}/keys", rules: {rules} }} }}'
        measure("connection: password", user(), logging_in, {})
        measure("connection: OIDC token, RS256", config, logging_in, {"auth_token": token})


def one_by_one(server, is_http):
    client = Client(server)
    connection = socket.create_connection(("127.0.0.1", server.ports["HTTP"]))
    request = b"POST /pub/a HTTP/1.1\r\nAuthorization: Basic dTpw\r\nContent-Length: 16\r\n\r\n" + b"x" * 16
    yield
    for _ in range(10_000 // SHORTEN):
        if is_http:
            connection.sendall(request)
            assert connection.recv(4096).startswith(b"HTTP/1.1 204")
        else:
            client.flush(pub("a", "x" * 16))
    yield 10_000 // SHORTEN


def http():
    config = user(rest='http_gateway { listen: "127.0.0.1:-1", no_tls: true }')
    measure("publish and wait: PUB and PING", config, one_by_one, False)
    measure("publish and wait: POST /pub, kept alive", config, one_by_one, True)


for group in (publish, get, consume, login, http):
    if group.__name__ in sys.argv[2:] or not sys.argv[2:]:
        group()
