#!/usr/bin/env python3
"""Persistent MQTT sessions on three servers, each with a QoS 1 subscription: their creation and their idle cost.

    benches/many_sessions.py target/release/nats-server 15000

The cost is measured with the clients connected, and again when they have gone. In between, each must receive a message.
Three figures with slashes are those of the three servers.
"""

import argparse
import concurrent.futures
import resource
import socket
import sys
import time

import servers

CONNECT, CONNACK, PUBLISH_QOS_1, PUBACK, SUBSCRIBE, SUBACK = 0x10, 0x20, 0x32, 0x40, 0x82, 0x90
PROGRESS_SECONDS = 10
PACKET_ID = b"\0\1"
REPLY_SECONDS = 60
ATTEMPTS = 5


def text(string):
    return len(string).to_bytes(2, "big") + string.encode()


class Session:
    """A client of MQTT 3.1.1. All packets here are shorter than 128 bytes, so their length is one byte."""

    def __init__(self, number, address):
        self.number, self.address, self.topic = number, address, text(f"devices/{number}")
        self.socket, self.refusals = None, 0

    def send(self, kind, body):
        self.socket.sendall(bytes([kind, len(body)]) + body)

    def read(self, count):
        data = b""
        while len(data) < count:
            if not (more := self.socket.recv(count - len(data))):
                raise ConnectionError("the server has closed the connection")
            data += more
        return data

    def receive(self):
        kind, length = self.read(2)
        return kind, self.read(length)

    def expect(self, kind, last_byte):
        packet = self.receive()
        if (packet[0], packet[1][-1]) != (kind, last_byte):
            raise ConnectionError(f"refused with {packet}")

    def open(self):
        """A busy server may refuse, and then a device would try again."""
        while True:
            try:
                self.socket = socket.create_connection(self.address.split(":"), REPLY_SECONDS)
                self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                # No flags, so the session is kept; no keep-alive, so the client need not ping.
                self.send(CONNECT, text("MQTT") + b"\4\0\0\0" + text(f"device{self.number}"))
                self.expect(CONNACK, 0)
                self.send(SUBSCRIBE, PACKET_ID + self.topic + b"\1")
                return self.expect(SUBACK, 1)
            except OSError:
                self.refusals += 1
                if self.refusals == ATTEMPTS:
                    raise
                time.sleep(1)

    def deliver(self):
        self.send(PUBLISH_QOS_1, self.topic + PACKET_ID + b"hello")
        packets = dict(self.receive() for _ in range(2))
        if PUBACK not in packets or not packets.get(PUBLISH_QOS_1, b"").endswith(b"hello"):
            raise ConnectionError(f"got {packets} for its message")
        self.send(PUBACK, packets[PUBLISH_QOS_1][len(self.topic) :][:2])


def for_each(what, sessions, job, in_flight):
    """Returns the seconds that this took."""
    began = reported = time.monotonic()
    pool, done = concurrent.futures.ThreadPoolExecutor(in_flight), 0
    try:
        for done, _ in enumerate(pool.map(job, sessions), 1):
            if time.monotonic() - reported > PROGRESS_SECONDS:
                reported = time.monotonic()
                print(f"  {what}: {done} of {len(sessions)} after {reported - began:.0f} s")
    except OSError as error:
        raise SystemExit(f"FAILED {what}: session {sessions[done].number}: {error}") from error
    finally:
        pool.shutdown(cancel_futures=True)
    return time.monotonic() - began


def measure(running, options):
    sessions = [Session(number, running.mqtt_ports[number % 3]) for number in range(options.count)]
    # The first session of each server also makes it create or find the streams of MQTT.
    for_each("created", sessions[:3], Session.open, 1)
    cpu, others = running.cpu_seconds(), sessions[3:]
    seconds = for_each("created", others, Session.open, options.in_flight)
    print(f"3 and then {len(others)} sessions created in {seconds:.1f} s, {len(others) / seconds:.0f} a second, "
          f"with {running.cpu_seconds() - cpu:.1f} s of CPU; {sum(it.refusals for it in sessions)} attempts repeated")
    print(f"idle, connected: {running.idle_cost(options.idle_seconds)}")
    print(f"each has received a message, in {for_each('delivered', sessions, Session.deliver, options.in_flight):.1f} s")
    for session in sessions:
        session.socket.close()
    print(f"idle, disconnected: {running.idle_cost(options.idle_seconds)}")


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("server")
    parser.add_argument("count", type=int)
    parser.add_argument("--in-flight", type=int, default=64, help="clients that connect at once (64)")
    parser.add_argument("--idle-seconds", type=float, default=10, help="to settle, and again to measure (10)")
    options = parser.parse_args()
    sys.stdout.reconfigure(line_buffering=True)
    files = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    if files < options.count + 100:
        parser.error(f"each session needs a socket, and the limit of open files is {files}")
    resource.setrlimit(resource.RLIMIT_NOFILE, (files, files))
    with servers.start(options.server, "mqtt3") as running:
        try:
            measure(running, options)
        finally:
            running.print_warnings()


if __name__ == "__main__":
    main()
