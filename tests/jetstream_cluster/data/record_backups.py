"""Records backup repositories with a released server: record_backups.py BINARY DIRECTORY GO_SERVER. See README.md."""

import json
import subprocess
import sys
import time
from pathlib import Path

from observe import Json, assert_same_messages, opened, settled, work, write_expected
from record import HOUR, Client, Servers
from workload import add_stream, change, create, pack, recording

KEY_FILE = "backup.key"
KEY = "dGhlIGtleSBvZiBhIGJhY2t1cCBpbiB0aGUgdGVzdHM=\n"
# More than the 64 segments that a point combines into a list.
LONG_CHAIN = 66
# The Go server keeps the real clock, so the recording has to outlast its ack waits.
GO_ACK_WAIT_SECONDS = 2


def backup(binary: Path, servers: Servers, *arguments: str) -> list[Json]:
    key = ["--key-file", KEY_FILE] if (servers.root / KEY_FILE).exists() else []
    command = [str(binary), "backup", *arguments, *key, "--json", "--server", f"127.0.0.1:{servers.client}"]
    ended = subprocess.run(command, cwd=servers.root, env=servers.environment, stdout=subprocess.PIPE, check=True)
    return [json.loads(line) for line in ended.stdout.splitlines()]


def save_points(binary: Path, servers: Servers, client: Client, long_chain: int) -> list[Json]:
    """Saves four points of each stream in one chain. Returns their times, and what the server had then."""
    add_stream(client, "LONG")
    points = []
    for turn in range(4):
        change(client, turn)
        client.publish("LONG.turn", str(turn))
        for n in range(long_chain if turn == 2 else 0):
            backup(binary, servers, "save", "--to", "repo", "--stream", "LONG")
            client.publish("LONG.step", str(n))
        if turn == 3:
            client.api("STREAM.PURGE.LONG", seq=3)
            client.api("CONSUMER.DELETE.EVENTS.ahead")
            client.api("STREAM.UPDATE.LONG", name="LONG", subjects=["LONG.*"], description="updated")
        streams = settled(client)
        saved = backup(binary, servers, "save", "--to", "repo")
        assert [it["new_chain"] for it in saved] == [turn == 0] * len(streams), saved
        points.append({"time": max(it["time"] for it in saved), "streams": streams})
    return points


def check_objects(repository: Path, is_encrypted: bool, is_from_go: bool) -> None:
    objects = [path for path in repository.rglob("*") if path.is_file()]
    assert {path.read_bytes()[:9] for path in objects} == {b"NATSBKP1e" if is_encrypted else b"NATSBKP1p"}
    # Only the first copy has fingerprints, unless the later points of a chain cannot come from partial snapshots.
    fingerprints = list(repository.glob("LONG.*/*/data/*.fingerprints"))
    assert (len(fingerprints) > 1) == is_from_go, fingerprints
    if not is_from_go:
        # Each point of LONG has added one segment, so a further object is a list.
        segments = len(list(repository.glob("LONG.*/*/data/*"))) - len(fingerprints)
        assert segments > len(list(repository.glob("LONG.*/*/points/*")))


def restore(binary: Path, archive: Path, point: Json) -> Json:
    with opened(binary, archive, 1) as servers:
        client = servers.start()
        backup(binary, servers, "restore", "--from", "repo", "--at", point["time"])
        streams = settled(client)
        assert_same_messages(point["streams"], streams)
        return {"time": point["time"], "streams": streams} | work(client, streams)


def record(binary: Path, archive: Path, is_encrypted: bool = False, go_server: Path | None = None) -> None:
    with recording(go_server or binary, 1) as servers:
        if is_encrypted:
            (servers.root / KEY_FILE).write_text(KEY)
        if go_server:
            servers.environment = {}
        client = servers.start()
        create(client, 1, GO_ACK_WAIT_SECONDS * 10**9 if go_server else HOUR)
        points = save_points(binary, servers, client, 0 if go_server else LONG_CHAIN)
        check_objects(servers.root / "repo", is_encrypted, go_server is not None)
        pack(archive, servers.root, ["repo", KEY_FILE] if is_encrypted else ["repo"])
    time.sleep(GO_ACK_WAIT_SECONDS + 1 if go_server else 0)
    write_expected(archive, {"points": [restore(binary, archive, point) for point in points]})


if __name__ == "__main__":
    program, target, go_program = (Path(it).resolve() for it in sys.argv[1:])
    target.mkdir(exist_ok=True)
    record(program, target / "backup-plain.tar.gz")
    record(program, target / "backup-encrypted.tar.gz", is_encrypted=True)
    record(program, target / "backup-of-go.tar.gz", go_server=go_program)
