"""Leaves MQTT 5 sessions with held packet ids, and with the backlog of a shared subscription."""

import socket

from observe import Json
from record import read, text

CONNECT, PUBLISH, PUBREC, PUBREL, PUBCOMP, SUBSCRIBE, DISCONNECT = 0x10, 0x30, 0x50, 0x62, 0x70, 0x82, 0xE0
NEVER_EXPIRES = b"\x11\xff\xff\xff\xff"
USER_PROPERTY = b"\x26" + text("from") + text("shop")


class Device:
    """An MQTT 5 client for packets of less than 128 bytes."""

    def __init__(self, port: int, name: str, properties: bytes = NEVER_EXPIRES) -> None:
        self.socket = socket.create_connection(("127.0.0.1", port), timeout=30)
        self.connect(name, properties)
        assert self.receive()[1] == 0

    def connect(self, name: str, properties: bytes) -> None:
        self.send(CONNECT, text("MQTT") + b"\5\0\0\0" + bytes([len(properties)]) + properties + text(name))

    def send(self, first: int, body: bytes) -> None:
        self.socket.sendall(bytes([first, len(body)]) + body)

    def receive(self) -> bytes:
        return bytes(read(self.socket, read(self.socket, 2)[1]))

    def subscribe(self, topic: str, qos: int) -> None:
        self.send(SUBSCRIBE, b"\0\1\0" + text(topic) + bytes([qos]))
        assert self.receive()[-1] == qos

    def publish(self, topic: str, qos: int, payload: str) -> None:
        self.send(PUBLISH | qos << 1, text(topic) + b"\0\1" + bytes([len(USER_PROPERTY)]) + USER_PROPERTY + payload.encode())
        self.receive()
        if qos == 2:
            self.send(PUBREL, b"\0\1")
            self.receive()

    def take(self, payload: str) -> bytes:
        """Returns the packet id of the next message, which must have that payload."""
        body = self.receive()
        assert body.endswith(payload.encode()), body
        return body[2 + body[1] : 4 + body[1]]

    def leave(self) -> None:
        self.send(DISCONNECT, b"")
        while self.socket.recv(1):
            pass
        self.socket.close()


def leave_sessions(port: int) -> Json:
    """Returns the packet id of each message that the client `holder` has received and not answered."""
    for name in ("worker1", "worker2"):
        worker = Device(port, name)
        worker.subscribe("$share/workers/jobs/#", 1)
        worker.leave()
    holder, publisher = Device(port, "holder"), Device(port, "publisher", b"")
    holder.subscribe("exact/#", 2)
    for n in range(1, 4):
        publisher.publish("jobs/1", 1, f"job{n}")
    # The parent level has a consumer of its own.
    publisher.publish("jobs", 1, "parent")

    # The first message is completed, so that the held ids are not those with which a new session begins.
    publisher.publish("exact/1", 2, "done")
    packet_id = holder.take("done")
    holder.send(PUBREC, packet_id)
    assert holder.receive()[:2] == packet_id
    holder.send(PUBCOMP, packet_id)
    held = {}
    for payload in ("held1", "held2"):
        publisher.publish("exact/1", 2, payload)
        held[payload] = int.from_bytes(holder.take(payload))
    holder.leave()
    publisher.leave()
    return held
