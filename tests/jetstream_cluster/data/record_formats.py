"""Records every stored format of a released server: record_formats.py BINARY DIRECTORY [ARCHIVE]... See README.md."""

import base64
import itertools
import json
import shutil
import socket
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import record
from observe import Json, assert_same_messages, observe, opened, pull, settled, work, write_expected
from record import Client, Servers, eventually
from record_mqtt import leave_sessions
from workload import add_consumer, add_stream, change, create, pack, recording

KEY = "key: secret"
INTERVAL = 'sync_interval: "1h"'
SIDE_FILE = b"\xffSF\x01"
CHANGE_RECORD = b"\xffCH\x01"
CHECKSUM_MARK = b"\x80\x00CK"
STREAM_END_TAG, RUN_TAG, LOG_VERSION_TAG = 1, 2, 3


def require(servers: Servers, pattern: str, start: bytes = b"") -> list[bytes]:
    """Returns the files that match. There must be such files, and each must begin with `start`."""
    files = [path.read_bytes() for path in servers.root.glob(f"S?/**/{pattern}")]
    assert files, f"no {pattern}"
    assert all(file and file.startswith(start) for file in files), pattern
    return files


def varints(data: bytes) -> Iterator[int]:
    value = shift = 0
    for byte in data:
        value |= (byte & 0x7F) << shift
        shift += 7
        if byte < 0x80:
            yield value
            value = shift = 0


def tags(servers: Servers, consumer: str) -> dict[int, int]:
    """Returns the first value of each tag in an `o.dat` (jetstream/consumer/src/store/codec.rs)."""
    state = require(servers, f"{consumer}/o.dat", b"\x16\x02")[0]
    numbers = list(varints(state.partition(CHECKSUM_MARK)[0]))[6:]
    numbers = numbers[2 + 3 * numbers[0] :] if numbers[0] else numbers[1:]
    numbers = numbers[1 + 2 * numbers[0] :]
    found = {}
    while numbers:
        found[numbers[0]] = numbers[1]
        numbers = numbers[3 if numbers[0] == RUN_TAG else 2 :]
    return found


def last_logged_version(log: bytes) -> int:
    version = 0
    while log.startswith(CHANGE_RECORD):
        version = list(varints(log[8:28]))[1]
        log = log[16 + int.from_bytes(log[4:8], "little") :]
    return version


def prepare(servers: Servers) -> Client:
    """Writes the common streams, with a restart that leaves indexes, snapshots and a second epoch."""
    client: Client = servers.start()
    create(client, servers.size)
    change(client, 0)
    servers.end(cleanly=True)
    client = servers.start()
    settled(client)
    change(client, 1)
    return client


def kill(servers: Servers, client: Client) -> Json:
    before = observe(client)
    servers.end()
    return {"streams": before}


def files(servers: Servers) -> Json:
    client = prepare(servers)

    # This consumer's state records where the stream ended, and so it delivers both of the last values of EVENTS.3.
    add_consumer(client, "EVENTS", "latest", deliver_policy="last_per_subject", filter_subject="EVENTS.*")
    client.request(pull(client, "EVENTS.latest"), "+ACK")
    client.publish("EVENTS.3", "after the start")

    # A small limit selects blocks of 32 kB, and a stream with eight blocks has summaries.
    add_stream(client, "BLOCKS", max_bytes=100_000)
    client.api("STREAM.UPDATE.BLOCKS", name="BLOCKS", subjects=["BLOCKS.*"])
    for n in range(1, 81):
        client.publish(f"BLOCKS.{n % 13}", f"{n:04} " * 800, f"Nats-Msg-Id: {n}" if n < 20 else "")
        if n % 25 == 0:
            client.api("STREAM.MSG.DELETE.BLOCKS", seq=n - 20, no_erase=True)
    add_consumer(client, "BLOCKS", "filtered", filter_subject="BLOCKS.7")
    for summary in eventually(lambda: require(servers, "BLOCKS/msgs/5.summary.fss")):
        index_at = 8 + int.from_bytes(summary[:4], "little") + int.from_bytes(summary[4:8], "little")
        assert int.from_bytes(summary[index_at : index_at + 4], "little") > 0, "no block index"

    # The second file of changes follows when the first has 64 KiB.
    add_stream(client, "BUSY", retention="workqueue")
    add_consumer(client, "BUSY", "reader", max_ack_pending=-1)
    while not (servers.root / "S0/jetstream/A/streams/BUSY/obs/reader/changes.1").exists():
        log_many_deliveries(servers, client)

    before = observe(client)
    change_consumers_only(client)
    servers.end()
    require(servers, "EVENTS/obs/reader/changes.0", CHANGE_RECORD)
    require(servers, "BUSY/obs/reader/changes.1", CHANGE_RECORD)
    require(servers, "INTEREST/kept.db", SIDE_FILE)
    require(servers, "EVENTS/epochs.db", SIDE_FILE)
    return {"streams": before}


def log_many_deliveries(servers: Servers, client: Client) -> None:
    """Adds a long record to the log of BUSY's consumer, replaces `o.dat` by a purge, and adds a short record."""
    count = 4000
    client.socket.sendall(b"PUB BUSY.job 0\r\n\r\n" * count)
    assert client.publish("BUSY.job", "job")["seq"] < 50 * count
    with socket.create_connection(("127.0.0.1", servers.client), timeout=60) as worker:
        request = f"PUB $JS.API.CONSUMER.MSG.NEXT.BUSY.reader jobs {len(str(count))}\r\n{count}\r\n"
        worker.sendall(f'CONNECT {{"verbose":false}}\r\nSUB jobs 1\r\n{request}'.encode())
        lines = (line for line in worker.makefile("rb") if line.startswith(b"MSG"))
        assert len(list(itertools.islice(lines, count))) == count
        client.request(pull(client, "BUSY.reader"), "+ACK")
    client.api("STREAM.PURGE.BUSY")
    for _ in range(2):
        client.publish("BUSY.job", "job")
        client.request(pull(client, "BUSY.reader"), "+ACK")


def change_consumers_only(client: Client) -> None:
    """Leaves a delivery and an acknowledgement that `o.dat` does not have for another second."""
    pull(client, "EVENTS.reader")
    client.request(pull(client, "EVENTS.reader"), "+ACK")


def plain_files(servers: Servers) -> Json:
    expected = files(servers)
    assert STREAM_END_TAG in tags(servers, "EVENTS/obs/latest")
    assert RUN_TAG in tags(servers, "QUEUE/obs/reader")
    logged = last_logged_version(require(servers, "EVENTS/obs/reader/changes.0")[0])
    assert logged > tags(servers, "EVENTS/obs/reader")[LOG_VERSION_TAG], "o.dat has all changes"
    return expected


def interval(servers: Servers) -> Json:
    expected = kill(servers, prepare(servers))
    if servers.size == 1:
        require(servers, "EVENTS/reserved.db", SIDE_FILE)
    else:
        require(servers, "cache.idx", (servers.root / "boot_id").read_bytes().strip())
    return expected


def restart_until(servers: Servers, file: str, damage: Callable[[Path], None]) -> Json:
    """Damages EVENTS on the stopped server S0, and ends the next run as soon as S0 has written `file`."""
    before = settled(prepare(servers))
    servers.end(cleanly=True)
    damage(servers.root / "S0/jetstream/A/streams/EVENTS")
    servers.environment["KILL_AFTER"] = f"EVENTS/{file}"
    client = servers.start()
    servers.processes[0].wait(60)
    client.socket.close()
    servers.end()
    require(servers, f"EVENTS/{file}", SIDE_FILE)
    return {"streams": before}


def lost(servers: Servers) -> Json:
    def corrupt(stream: Path) -> None:
        block = stream / "msgs/1.blk"
        assert b"EVENTS 0 3" in block.read_bytes()
        block.write_bytes(block.read_bytes().replace(b"EVENTS 0 3", b"EVENTS ? ?"))

    return restart_until(servers, "lost.db", corrupt)


def refilling(servers: Servers) -> Json:
    return restart_until(servers, "refilling.db", shutil.rmtree)


def last_log(servers: Servers) -> Json:
    servers.environment["KILL_AFTER"] = "EVENTS/last-log"
    client = prepare(servers)
    before = settled(client)
    config = json.dumps(before["EVENTS"]["config"] | {"num_replicas": 1})
    client.socket.sendall(f"PUB $JS.API.STREAM.UPDATE.EVENTS reply {len(config)}\r\n{config}\r\n".encode())
    eventually(lambda: require(servers, "EVENTS/last-log", SIDE_FILE))
    servers.end()
    return {"streams": before}


def emptied(servers: Servers) -> Json:
    client = servers.start()
    add_stream(client, "EVENTS")
    client.publish("EVENTS.0", "lost with its files")
    servers.end(cleanly=True)
    shutil.rmtree(next(servers.root.glob("S?/jetstream/A/streams/EVENTS")))
    client = servers.start()
    eventually(lambda: require(servers, "EVENTS/emptied.db", SIDE_FILE))
    eventually(lambda: client.publish("EVENTS.0", "after the loss", "Nats-Msg-Id: 1"))
    return kill(servers, client)


def mqtt(servers: Servers) -> Json:
    client = servers.start()
    held = leave_sessions(servers.mqtt)
    sessions = settled(client)["$MQTT_sess"]["messages"]
    ids = [base64.b64decode(it["data"]) for it in sessions if it["subject"].endswith("-ids")]
    assert [it[0] for it in ids] == [1], "no held ids of version 1"
    return kill(servers, client) | {"held": held}


# Each archive with its number of servers, their options, and what they do.
FORMATS: dict[str, tuple[int, str, Callable[[Servers], Json]]] = {
    "files": (1, "", plain_files),
    "files-encrypted": (1, KEY, files),
    "interval": (1, INTERVAL, interval),
    "interval-cluster": (3, INTERVAL, interval),
    "lost": (3, "", lost),
    "refilling": (3, "", refilling),
    "last-log": (3, "", last_log),
    "emptied": (3, "", emptied),
    "mqtt": (1, "", mqtt),
}
# The archives of record.py, with their ends.
USUAL = {
    "stopped": (1, "", "stop"),
    "power-loss": (1, "", "power loss"),
    "encrypted": (1, KEY, "power loss"),
    "cluster": (3, "", "kill"),
}


def record_usual(binary: Path, archive: Path, size: int, jetstream: str, end: str) -> None:
    record.record(binary, archive, size, end, jetstream)
    with opened(binary, archive, size, jetstream) as servers:
        write_expected(archive, {"streams": settled(servers.start())})


def record_format(binary: Path, archive: Path, size: int, jetstream: str, scenario: Callable[[Servers], Json]) -> None:
    with recording(binary, size, jetstream) as servers:
        expected = scenario(servers)
        pack(archive, servers.root, [f"S{n}" for n in range(size)])
    with opened(binary, archive, size, jetstream) as servers:
        client = servers.start()
        streams = settled(client)
        assert_same_messages(expected["streams"], streams)
        own = {name: stream for name, stream in streams.items() if not name.startswith("$MQTT")}
        write_expected(archive, expected | {"streams": streams} | work(client, own))


def main() -> None:
    binary, target = Path(sys.argv[1]).resolve(), Path(sys.argv[2])
    target.mkdir(exist_ok=True)
    for name in sys.argv[3:] or [*USUAL, *FORMATS]:
        archive = target / f"{name}.tar.gz"
        if name in USUAL:
            record_usual(binary, archive, *USUAL[name])
        else:
            record_format(binary, archive, *FORMATS[name])


if __name__ == "__main__":
    main()
