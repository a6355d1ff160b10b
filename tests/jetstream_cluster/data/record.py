"""Records store directories with a released server: record.py BINARY DIRECTORY. See README.md."""

import json
import socket
import subprocess
import sys
import tarfile
import tempfile
import time
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2] / "rig"))
from launcher import ServerProcess

HOUR = 3600 * 10**9
# Names and accounts are those of tests/support/src/harness/cluster.rs.
CONFIG = """
server_name: S{n}
listen: "127.0.0.1:{client}"
mqtt {{ listen: "127.0.0.1:{mqtt}" }}
jetstream {{ store_dir: "{store}", {jetstream} }}
accounts {{
  SYS {{ users: [{{ user: sys, password: p }}] }}
  A {{ jetstream: enabled, users: [{{ user: a, password: p }}] }}
}}
system_account: SYS
no_auth_user: a
"""
# The servers run ten years in the past, so that every ack wait is over whenever a test runs.
SECONDS_BACK = 10 * 365 * 86400
CLOCK = f"""
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>
int clock_gettime(clockid_t clock, struct timespec *now) {{
  int result = syscall(SYS_clock_gettime, clock, now);
  if (clock == CLOCK_REALTIME || clock == CLOCK_REALTIME_COARSE) now->tv_sec -= {SECONDS_BACK};
  return result;
}}
"""


def eventually(attempt):
    deadline = time.monotonic() + 30
    while True:
        try:
            return attempt()
        except (AssertionError, OSError):
            if time.monotonic() > deadline:
                raise
            time.sleep(0.1)


def free_port():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return listener.getsockname()[1]


class Servers:
    def __init__(self, binary, root, size, jetstream):
        self.binary, self.root, self.size, self.processes = binary, root, size, []
        subprocess.run(["cc", "-shared", "-fPIC", "-o", root / "clock.so", "-xc", "-"], input=CLOCK.encode(), check=True)
        self.environment = {"LD_PRELOAD": str(root / "clock.so")}
        routes = [f"127.0.0.1:{free_port()}" for _ in range(size)]
        for n in range(size):
            self.client, self.mqtt = free_port(), free_port()
            text = CONFIG.format(n=n, client=self.client, mqtt=self.mqtt, store=root / f"S{n}", jetstream=jetstream)
            if size > 1:
                urls = json.dumps([f"nats://{route}" for route in routes])
                text += f'cluster {{ name: C0, listen: "{routes[n]}", routes: {urls} }}'
            (root / f"{n}.conf").write_text(text)

    def start(self):
        options = {"binary": self.binary, "cwd": self.root, "env": self.environment}
        self.processes = [ServerProcess(["-c", f"{n}.conf"], self.root / f"{n}.log", **options) for n in range(self.size)]
        # A single server answers every request, however late. A cluster drops requests during elections.
        return eventually(lambda: Client(self.client, 60 if self.size == 1 else 8))

    def end(self, cleanly=False):
        for process in self.processes:
            process.send_signal(15 if cleanly else 9)
        for process in self.processes:
            process.wait()


class Client:
    def __init__(self, port, timeout):
        self.socket = socket.create_connection(("127.0.0.1", port), timeout=timeout)
        self.socket.sendall(b'CONNECT {"verbose":false,"headers":true,"no_responders":true}\r\n')
        self.requests = 0

    def request(self, subject, body="", header=""):
        """Returns the payload and the reply subject of the answer."""
        self.requests += 1
        sid, header = str(self.requests), header and f"NATS/1.0\r\n{header}\r\n\r\n"
        line = f"HPUB {subject} inbox.{sid} {len(header)}" if header else f"PUB {subject} inbox.{sid}"
        self.socket.sendall(f"SUB inbox.{sid} {sid}\r\n{line} {len(header + body)}\r\n{header}{body}\r\n".encode())
        while True:
            words = self.socket.makefile("rb", 0).readline().decode().split()
            if words[0] in ("MSG", "HMSG"):
                data = read(self.socket, int(words[-1]) + 2)[:-2].decode()
                if words[2] == sid:
                    assert not data.startswith("NATS/1.0 "), data
                    return data.split("\r\n\r\n")[-1], words[3]

    def publish(self, subject, body, header=""):
        response = json.loads(self.request(subject, body, header)[0])
        assert "error" not in response, response
        return response

    def api(self, call, **body):
        return eventually(lambda: self.publish(f"$JS.API.{call}", json.dumps(body) if body else ""))

    def take(self, consumer, expected, answer=None):
        pull = json.dumps({"batch": 1, "expires": 10**9})
        payload, reply = eventually(lambda: self.request(f"$JS.API.CONSUMER.MSG.NEXT.{consumer}", pull))
        assert payload == expected, (consumer, payload, expected)
        if answer:
            self.request(reply, answer)

    def wait_for_messages(self, stream, count):
        def check():
            assert self.api(f"STREAM.INFO.{stream}")["state"]["messages"] == count, stream

        eventually(check)


def read(connection, count):
    data = b""
    while len(data) < count and (chunk := connection.recv(count - len(data))):
        data += chunk
    return data


def text(value):
    return len(value).to_bytes(2, "big") + value.encode()


def mqtt(port, name, flags, packets):
    """Connects, sends each packet and checks the end of its answer, and leaves."""
    hello = (0x10, text("MQTT") + bytes([4, flags, 0, 0]) + text(name), 0)
    with socket.create_connection(("127.0.0.1", port), timeout=30) as device:
        for first, body, last in [hello, *packets]:
            device.sendall(bytes([first, len(body)]) + body)
            assert read(device, read(device, 2)[1])[-1] == last
        device.sendall(b"\xe0\0")
        device.recv(1)


def create(client, replicas):
    def stream(name, **config):
        client.api(f"STREAM.CREATE.{name}", name=name, num_replicas=replicas, **config)

    def consumer(stream, name, **config):
        config.update(durable_name=name, ack_policy="explicit", ack_wait=HOUR)
        client.api(f"CONSUMER.CREATE.{stream}.{name}", stream_name=stream, config=config)

    stream("LOG", subjects=["log.*"], max_msgs=6)
    stream("JOBS", subjects=["jobs"], retention="workqueue")
    stream("DEAD", subjects=["dead"])
    stream("NEWS", subjects=["news"], retention="interest")
    stream("ORDERS", subjects=["orders.*"])
    stream("KV_B", subjects=["$KV.B.>"], max_msgs_per_subject=2, discard="new", allow_rollup_hdrs=True, allow_direct=True)
    stream("MIRROR", mirror={"name": "ORDERS"})
    stream("SOURCE", sources=[{"name": "ORDERS", "filter_subject": "orders.a"}])
    consumer("JOBS", "worker", metadata={"dead_letter_subject": "dead"})
    consumer("NEWS", "fast")
    consumer("NEWS", "slow")
    consumer("ORDERS", "keyed", metadata={"max_ack_pending_per_subject": "1"})

    for n in range(1, 8):
        client.publish("log.purged" if n == 5 else "log.kept", f"l{n}")
    for key, value in [("a", "a1"), ("a", "a2"), ("b", "b1"), ("c", "c1")]:
        client.publish(f"$KV.B.{key}", value)
    for n in range(1, 7):
        client.publish("jobs", f"j{n}")
    for n in range(1, 4):
        client.publish("news", f"n{n}")
    for order in ["a1", "a2", "b1"]:
        client.publish(f"orders.{order[0]}", order)


def use(client, mqtt_port):
    client.wait_for_messages("MIRROR", 3)
    client.wait_for_messages("SOURCE", 2)
    client.wait_for_messages("KV_B", 4)
    mqtt(mqtt_port, "device", 0, [(0x82, b"\0\1" + text("alerts/#") + b"\1", 1)])
    for answer, job in [("+ACK", 1), ("-NAK", 2), (None, 2), ("+TERM", 3), (None, 4), ("+ACK", 5)]:
        client.take("JOBS.worker", f"j{job}", answer)
    for consumer, item in [("fast", "n1"), ("fast", "n2"), ("slow", "n1")]:
        client.take(f"NEWS.{consumer}", item, "+ACK")
    client.take("ORDERS.keyed", "a1")
    client.take("ORDERS.keyed", "b1", "+ACK")
    client.api("STREAM.MSG.DELETE.LOG", seq=3, no_erase=True)
    client.api("STREAM.MSG.DELETE.LOG", seq=6)
    client.api("STREAM.PURGE.LOG", filter="log.purged")
    client.publish("$KV.B.b", "", "KV-Operation: DEL")
    client.publish("$KV.B.c", "", "KV-Operation: PURGE\r\nNats-Rollup: sub")
    queued, retained = text("alerts/1") + b"\0\1queued", text("state/1") + b"\0\2retained"
    mqtt(mqtt_port, "publisher", 2, [(0x32, queued, 1), (0x33, retained, 2)])
    for stream, count in [("JOBS", 3), ("NEWS", 2), ("$MQTT_rmsgs", 1), ("$MQTT_sess", 1)]:
        client.wait_for_messages(stream, count)


def anonymous(entry):
    entry.uid, entry.gid, entry.uname, entry.gname = 0, 0, "", ""
    entry.mtime -= SECONDS_BACK
    return entry


def record(binary, archive, size, end, jetstream=""):
    with tempfile.TemporaryDirectory() as directory:
        root = Path(directory)
        servers = Servers(binary, root, size, jetstream)
        try:
            create(servers.start(), size)
            # This leaves index files and snapshots, which are outdated at a crash.
            servers.end(cleanly=True)
            client = servers.start()
            use(client, servers.mqtt)
            blocks = [block for name in ("LOG", "KV_B") for block in root.glob(f"**/{name}/msgs/*.blk")]
            lengths = {block: block.stat().st_size for block in blocks}
            client.publish("log.kept", "l8")
            client.publish("$KV.B.a", "a3")
        finally:
            servers.end(cleanly=end == "stop")
        if end == "power loss":
            for block, length in lengths.items():
                block.write_bytes(block.read_bytes()[: length + 10])
        with tarfile.open(archive, "w:gz", format=tarfile.GNU_FORMAT) as tar:
            for n in range(size):
                tar.add(root / f"S{n}", f"S{n}", filter=anonymous)


if __name__ == "__main__":
    program, target = Path(sys.argv[1]).resolve(), Path(sys.argv[2])
    target.mkdir(exist_ok=True)
    record(program, target / "stopped.tar.gz", 1, "stop")
    record(program, target / "power-loss.tar.gz", 1, "power loss")
    record(program, target / "encrypted.tar.gz", 1, "power loss", "key: secret")
    record(program, target / "cluster.tar.gz", 3, "kill")
