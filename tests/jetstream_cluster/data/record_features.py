"""Records the formats of single features: record_features.py BINARY DIRECTORY [ARCHIVE]... See README.md."""

import json
import sys
import time
from collections.abc import Callable
from pathlib import Path

from observe import pull
from record import HOUR, Client, Servers, eventually, text
from record_formats import KEY, SIDE_FILE, require
from record_mqtt import CONNECT, Device
from workload import add_consumer, add_stream, pack, recording

# The recording's clock is ten years behind, and the ids must still count when a test runs.
CENTURY = 100 * 365 * 24 * HOUR
REMOTE = 'remote_storage { url: $BUCKET }'
REMOTE_MESSAGES = 40


def add_stream_with_small_blocks(client: Client, name: str, **config: object) -> None:
    """A small limit selects blocks of 32 kB, which stay after the limit is removed."""
    add_stream(client, name, max_bytes=100_000, **config)
    client.api(f"STREAM.UPDATE.{name}", name=name, subjects=[f"{name}.*"], **config)


def lose_a_value(servers: Servers) -> Client:
    client = servers.start()
    add_stream(client, "KEYS", max_msgs_per_subject=2)
    for key, value in (("role", "allowed"), ("role", "revoked"), ("other", "intact")):
        client.publish(f"KEYS.{key}", value)
    servers.end(cleanly=True)
    block = servers.root / "S0/jetstream/A/streams/KEYS/msgs/1.blk"
    block.write_bytes(block.read_bytes().replace(b"revoked", b"r?voked"))

    client = servers.start()
    assert "error" in json.loads(client.request("$JS.API.STREAM.MSG.GET.KEYS", '{"last_by_subj": "KEYS.role"}')[0])
    eventually(lambda: require(servers, "KEYS/**/lost-subjects.db", SIDE_FILE))
    return client


def features(servers: Servers) -> None:
    client = lose_a_value(servers)

    add_stream_with_small_blocks(client, "IDS", retention="workqueue", duplicate_window=CENTURY)
    add_consumer(client, "IDS", "worker")
    for n in range(1, 31):
        client.publish("IDS.job", "job " * 800, f"Nats-Msg-Id: job{n}")
        client.request(pull(client, "IDS.worker"), "+ACK")
    eventually(lambda: require(servers, "IDS/**/*.ids.db", SIDE_FILE))

    add_stream(client, "AGAIN")
    add_consumer(client, "AGAIN", "reader")
    for n in range(1, 4):
        client.publish("AGAIN.n", str(n))
        client.request(pull(client, "AGAIN.reader"), "+ACK")
    client.api("CONSUMER.REDELIVER.AGAIN.reader", seqs=[2])

    add_stream(client, "MISSED", max_msgs=2)
    add_consumer(client, "MISSED", "reader")
    for n in range(5):
        client.publish("MISSED.n", str(n))
    eventually(lambda: require(servers, "MISSED/**/lengths.db"))
    time.sleep(3)

    add_stream(client, "BATCH", allow_atomic=True)
    for n in (1, 2):
        client.socket.sendall(batch_message(n))
    client.publish("BATCH.n", "3", "Nats-Batch-Id: b\r\nNats-Batch-Sequence: 3\r\nNats-Batch-Commit: 1")


def batch_message(number: int) -> bytes:
    header = f"NATS/1.0\r\nNats-Batch-Id: b\r\nNats-Batch-Sequence: {number}\r\n\r\n"
    return f"HPUB BATCH.n {len(header)} {len(header) + 1}\r\n{header}{number}\r\n".encode()


def remote(servers: Servers) -> None:
    client = servers.start()
    add_stream_with_small_blocks(client, "OLD", metadata={"remote_after": "1s"})
    for n in range(1, REMOTE_MESSAGES + 1):
        client.publish(f"OLD.{n % 3}", f"{n:04} " * 800)
    client.api("STREAM.MSG.DELETE.OLD", seq=2, no_erase=True)

    def has_remote_blocks() -> None:
        info = client.api("STREAM.INFO.OLD")
        assert info.get("remote", {}).get("blocks", 0) >= 4, json.dumps(info)

    eventually(has_remote_blocks)
    require(servers, "OLD/remote.db", SIDE_FILE)


class DeviceWithWill(Device):
    """Has a keep-alive interval of two seconds, and the retained will `offline` with QoS 1."""

    def connect(self, name: str, properties: bytes) -> None:
        head = text("MQTT") + b"\5\x2e\0\2" + bytes([len(properties)]) + properties
        self.send(CONNECT, head + text(name) + b"\0" + text("status/sensor") + text("offline"))


def will(servers: Servers) -> None:
    servers.start()
    device = DeviceWithWill(servers.mqtt, "sensor")
    servers.end()
    device.socket.close()


# Each archive with its server's options, and what the server does before it is killed.
ARCHIVES: dict[str, tuple[str, Callable[[Servers], None]]] = {
    "features": ("", features),
    "remote": (REMOTE, remote),
    "remote-encrypted": (f"{REMOTE}, {KEY}", remote),
    "will": ("", will),
}


def main() -> None:
    binary, target = Path(sys.argv[1]).resolve(), Path(sys.argv[2])
    target.mkdir(exist_ok=True)
    for name in sys.argv[3:] or ARCHIVES:
        jetstream, scenario = ARCHIVES[name]
        with recording(binary, 1, jetstream) as servers:
            (servers.root / "bucket").mkdir()
            servers.environment["BUCKET"] = str(servers.root / "bucket")
            scenario(servers)
            servers.end()
            pack(target / f"{name}.tar.gz", servers.root, ["S0", "bucket"])


if __name__ == "__main__":
    main()
