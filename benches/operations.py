#!/usr/bin/env python3
"""Times what operators and connecting clients wait for, on this server and on another one, and writes operations.csv.

    benches/operations.py /path/to/go/nats-server

Each operation runs on one server and on three, with a small and a large state. It needs the `nats` command, and takes
about five minutes. Both servers have `sync_interval: "2m"`.
"""

import argparse
import base64
import contextlib
import csv
import dataclasses
import functools
import itertools
import os
import pathlib
import shutil
import signal
import socket
import statistics
import subprocess
import time
from collections.abc import Callable, Iterator

import servers
from requester import Connection

HERE = pathlib.Path(__file__).resolve().parent
PATIENCE_SECONDS = 120
# An operation is repeated until it has taken this long, and its median counts.
REPEAT_SECONDS = 0.5
PAGES = ("varz", "healthz", "connz?subs=1", "subsz?subs=1", "routez?subs=1", "accountz", "accstatz", "jsz", "jsz?consumers=1&config=1")
COMMANDS = ("stream ls", "stream report", "stream info BIG", "stream subjects BIG", "consumer report S0", "kv ls K")

type Timings = Iterator[tuple[str, float]]


@dataclasses.dataclass(frozen=True)
class State:
    """Each stream has four consumers, each connection 20 subscriptions, and each message 1 KiB."""

    name: str
    streams: int
    connections: int
    messages: int
    keys: int
    # Those of the one client that subscribes and then closes.
    subscriptions: int


STATES = (State("small", 3, 10, 100, 10, 100), State("large", 150, 800, 60_000, 5_000, 100_000))


def seconds_of(action: Callable[[], object]) -> float:
    began = time.perf_counter()
    action()
    return time.perf_counter() - began


def median_of(action: Callable[[], object]) -> float:
    times = [seconds_of(action)]
    while sum(times) < REPEAT_SECONDS:
        times.append(seconds_of(action))
    return statistics.median(times)


def exchange(connection: socket.socket, request: bytes, is_complete: Callable[[bytearray], bool]) -> None:
    connection.sendall(request)
    reply = bytearray()
    while not is_complete(reply):
        if not (more := connection.recv(1 << 20)):
            raise SystemExit(f"the server has closed a connection after {bytes(reply[-200:])!r}")
        reply += more


def dial(address: str) -> socket.socket:
    host, port = address.split(":")
    connection = socket.create_connection((host, int(port)), PATIENCE_SECONDS)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return connection


def has_port(address: str) -> bool:
    with contextlib.suppress(ConnectionError), dial(address):
        return True
    return False


def nats_client(address: str, prefix: str = "", subscriptions: int = 0) -> socket.socket:
    connection = dial(address)
    commands = "".join(f"SUB sub.{prefix}.{sid} {sid}\r\n" for sid in range(subscriptions))
    exchange(connection, f'CONNECT {{"verbose":false}}\r\n{commands}PING\r\n'.encode(), lambda reply: b"PONG" in reply)
    return connection


def websocket_upgrade(address: str) -> None:
    key = base64.b64encode(os.urandom(16)).decode()
    fields = f"Host: {address}\r\nUpgrade: websocket\r\nConnection: Upgrade\r\nSec-WebSocket-Version: 13\r\nSec-WebSocket-Key: {key}"
    with dial(address) as connection:
        exchange(connection, f"GET / HTTP/1.1\r\n{fields}\r\n\r\n".encode(), lambda reply: b"INFO " in reply)


def mqtt_packet(kind: int, *parts: bytes | str) -> bytes:
    """A packet of MQTT 3.1.1 below 128 bytes. Each `str` gets its length."""
    body = b"".join(len(part).to_bytes(2) + part.encode() if isinstance(part, str) else part for part in parts)
    return bytes([kind, len(body)]) + body


def mqtt_client(address: str, name: str) -> socket.socket:
    connection = dial(address)
    exchange(connection, mqtt_packet(0x10, "MQTT", b"\x04\x02\0\0", name), lambda reply: reply == b"\x20\x02\0\0")
    return connection


def fill(running: servers.Servers, state: State) -> None:
    replicas = len(running.clients)
    with Connection(running.clients[0], PATIENCE_SECONDS) as client:
        streams: list[dict[str, object]] = [{"name": f"S{number}"} for number in range(state.streams)]
        streams += [{"name": "BIG", "subjects": ["big.*"]}, {"name": "KV_K", "subjects": ["$KV.K.>"], "max_msgs_per_subject": 1}]

        def create_stream(number: int) -> None:
            client.publish(f"$JS.API.STREAM.CREATE.{streams[number]['name']}", streams[number] | {"num_replicas": replicas}, number)

        def create_consumer(number: int) -> None:
            stream, name = f"S{number // 4}", f"c{number % 4}"
            request = {"stream_name": stream, "config": {"durable_name": name, "ack_policy": "explicit"}}
            client.publish(f"$JS.API.CONSUMER.CREATE.{stream}.{name}", request, number)

        client.for_each("streams", range(len(streams)), create_stream, in_flight=8)
        client.for_each("consumers", range(4 * state.streams), create_consumer, in_flight=8)
        client.for_each("messages", range(state.messages), lambda it: client.publish(f"big.{it % state.keys}", os.urandom(1024), it))
        client.for_each("keys", range(state.keys), lambda it: client.publish(f"$KV.K.{it}", b"value", it))


def time_commands(running: servers.Servers, cli: str) -> Timings:
    def run(words: str) -> None:
        command = [cli, "--no-context", "--server", running.clients[0], "--timeout", "1m", *words.split()]
        if (ended := subprocess.run(command, check=False, capture_output=True, text=True)).returncode:
            raise SystemExit(f"nats {words}: {ended.stderr}")

    for words in COMMANDS:
        yield f"nats {words}", median_of(functools.partial(run, words))
    backup = running.directory / "backup"
    yield "nats backup stream", seconds_of(lambda: run(f"backup stream BIG {backup} --no-progress"))
    yield "nats stream rm", seconds_of(lambda: run("stream rm BIG --force"))
    yield "nats backup restore", seconds_of(lambda: run(f"backup restore stream {backup} --no-progress"))


def time_connections(running: servers.Servers, state: State) -> Timings:
    address, mqtt, names = running.clients[0], running.mqtt_ports[0], map(str, itertools.count())
    yield "connect", median_of(lambda: nats_client(address).close())
    yield "upgrade to WebSocket", median_of(lambda: websocket_upgrade(running.websocket_ports[0]))

    def subscribe_and_close() -> None:
        before = running.monitor(0, "varz")["subscriptions"]
        nats_client(address, "many", state.subscriptions).close()
        while running.monitor(0, "varz")["subscriptions"] > before + state.subscriptions // 2:
            time.sleep(0.001)

    yield "subscribe and close", median_of(subscribe_and_close)

    with mqtt_client(mqtt, "publisher") as publisher:
        retained = b"".join(mqtt_packet(0x33, f"kept/{it}", (it + 1).to_bytes(2), b"#") for it in range(state.keys))
        yield "MQTT: retain the keys", seconds_of(lambda: exchange(publisher, retained, lambda reply: len(reply) >= 4 * state.keys))
    yield "MQTT: connect", median_of(lambda: mqtt_client(mqtt, next(names)).close())

    def read_retained() -> None:
        with mqtt_client(mqtt, next(names)) as subscriber:
            exchange(subscriber, mqtt_packet(0x82, b"\0\x01", "kept/+", b"\0"), lambda reply: reply.count(b"kept/") >= state.keys)

    # The last retained messages may be confirmed before they are stored.
    time.sleep(1)
    yield "MQTT: read the retained", median_of(read_retained)


def time_process(running: servers.Servers, binary: str) -> Timings:
    numbers = range(len(running.clients))

    def reload() -> None:
        before = running.monitor(0, "varz")["config_load_time"]
        running.processes[0].send_signal(signal.SIGHUP)
        while running.monitor(0, "varz")["config_load_time"] == before:
            time.sleep(0.001)

    def stop(how: signal.Signals) -> None:
        for process in running.processes:
            process.send_signal(how)
        for process in running.processes:
            process.wait()

    def start() -> None:
        for number in numbers:
            running.launch(number, binary)
        for number in numbers:
            while running.processes[number].poll() is None and not has_port(running.clients[number]):
                time.sleep(0.001)
            running.wait_until_healthy(number, PATIENCE_SECONDS)

    yield "reload", median_of(reload)
    yield "check the configuration", median_of(lambda: subprocess.run([binary, "-t", "-c", running.directory / "0.conf"], check=True, capture_output=True))
    yield "stop", seconds_of(lambda: stop(signal.SIGTERM))
    yield "start", seconds_of(start)
    stop(signal.SIGKILL)
    yield "start after a kill", seconds_of(start)


def measure(binary: str, layout: str, state: State, cli: str) -> dict[str, float]:
    with servers.start(binary, layout, 'sync_interval: "2m"') as running, contextlib.ExitStack() as clients:
        fill(running, state)
        for number in range(state.connections):
            clients.enter_context(nats_client(running.clients[0], str(number), 20))
        os.sync()
        times = {f"/{page}": median_of(functools.partial(running.monitor, 0, page)) for page in PAGES}
        times.update(time_commands(running, cli))
        times.update(time_connections(running, state))
        times.update(time_process(running, binary))
        return times


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("other", type=os.path.abspath, help="the server to compare with")
    parser.add_argument("--ours", type=os.path.abspath, default=str(HERE.parent / "target/release/nats-server"), help="this server")
    parser.add_argument("--nats", default=shutil.which("nats"), required=not shutil.which("nats"), help="the `nats` command")
    parser.add_argument("--out", type=pathlib.Path, default=HERE / "operations.csv")
    options = parser.parse_args()

    rows = []
    for (count, layout), state in itertools.product(((1, "all"), (3, "all3")), STATES):
        ours, other = (measure(binary, layout, state, options.nats) for binary in (options.ours, options.other))
        for name in ours:
            rows.append([name, count, state.name, f"{ours[name] / other[name]:.2f}", f"{ours[name] * 1e3:.2f}", f"{other[name] * 1e3:.2f}"])
            print(*rows[-1], sep="\t", flush=True)
    with options.out.open("w", encoding="utf-8", newline="") as file:
        csv.writer(file, lineterminator="\n").writerows([["Operation", "Servers", "State", "Time", "ms", "The other's ms"], *rows])


if __name__ == "__main__":
    main()
