"""Opens an archive with the server that wrote it, and notes what clients see. `../recorded.rs` repeats these steps."""

import contextlib
import gzip
import json
import re
import tarfile
import tempfile
import time
from collections.abc import Iterator
from datetime import datetime
from pathlib import Path
from typing import Any

from record import Client, Servers, eventually

Json = dict[str, Any]

NO_MESSAGE_FOUND = 10037
# These describe the running server, and so change with each release.
SERVER_METADATA = ("_nats.ver", "_nats.level")
CONSUMER_COUNTS = ("num_ack_pending", "num_redelivered", "num_pending", "num_held", "paused")


def settings(info: Json) -> Json:
    for key in SERVER_METADATA:
        info["config"].get("metadata", {}).pop(key, None)
    return {"config": info["config"], "created": info["created"]}


def messages(client: Client, stream: str) -> list[Json]:
    found: list[Json] = []
    while True:
        body = {"seq": found[-1]["seq"] + 1 if found else 1, "next_by_subj": ">"}
        response = json.loads(client.request(f"$JS.API.STREAM.MSG.GET.{stream}", json.dumps(body))[0])
        if response.get("error", {}).get("err_code") == NO_MESSAGE_FOUND:
            return found
        assert "message" in response, response
        found.append(response["message"])


def consumer(client: Client, stream: str, name: str) -> Json:
    info = client.api(f"CONSUMER.INFO.{stream}.{name}")
    positions = {key: [info[key]["consumer_seq"], info[key]["stream_seq"]] for key in ("delivered", "ack_floor")}
    return settings(info) | positions | {key: info.get(key) for key in CONSUMER_COUNTS}


def observe(client: Client) -> Json:
    """Returns each stream of the account, with its configuration, state, messages and consumers."""
    streams = {}
    for name in client.api("STREAM.NAMES")["streams"] or []:
        info = client.api(f"STREAM.INFO.{name}", subjects_filter=">")
        consumers = client.api(f"CONSUMER.NAMES.{name}")["consumers"] or []
        streams[name] = settings(info) | {
            "state": info["state"],
            "messages": messages(client, name),
            "consumers": {it: consumer(client, name, it) for it in consumers},
        }
    return streams


def settled(client: Client) -> Json:
    """Observes until nothing changes for two seconds."""

    def twice() -> Json:
        first = observe(client)
        time.sleep(2)
        assert observe(client) == first
        return first

    streams: Json = eventually(twice)
    return streams


def assert_same_messages(before: Json, after: Json) -> None:
    """Keeps a loss by the recording server from becoming the expected result."""
    assert before.keys() == after.keys(), (before.keys(), after.keys())
    for name, stream in before.items():
        assert stream["messages"] == after[name]["messages"], name
        assert stream["consumers"].keys() == after[name]["consumers"].keys(), name


def work(client: Client, streams: Json) -> Json:
    """Publishes to each stream, and drains each consumer. Returns the results, and the streams afterwards."""
    result = {}
    for name, stream in streams.items():
        sequence = client.publish(f"{name}.new", "new")["seq"]
        deliveries = {it: drain(client, f"{name}.{it}") for it in stream["consumers"]}
        result[name] = {"sequence": sequence, "deliveries": deliveries}
    return {"work": result, "after_work": settled(client)}


def drain(client: Client, name: str) -> list[list[int]]:
    deliveries: list[list[int]] = []
    while (info := client.api(f"CONSUMER.INFO.{name}"))["num_pending"] or info["num_ack_pending"]:
        reply = pull(client, name)
        answer(client, reply, "+ACK")
        count, sequence = reply.split(".")[-5:-3]
        deliveries.append([int(sequence), int(count)])
    return sorted(deliveries)


def pull(client: Client, name: str) -> str:
    """Takes a consumer's next message, and returns the subject for its acknowledgement."""
    body = json.dumps({"batch": 1, "expires": 10**9})
    return str(eventually(lambda: client.request(f"$JS.API.CONSUMER.MSG.NEXT.{name}", body))[1])


def answer(client: Client, reply: str, text: str) -> None:
    eventually(lambda: client.request(reply, text))


@contextlib.contextmanager
def opened(binary: Path, archive: Path, size: int, jetstream: str = "") -> Iterator[Servers]:
    """Unpacks an archive for servers that have the real clock, as those of the tests do."""
    with tempfile.TemporaryDirectory() as directory:
        with tarfile.open(archive) as tar:
            tar.extractall(directory, filter="data")
        servers = Servers(binary, Path(directory), size, jetstream)
        servers.environment = {}
        try:
            yield servers
        finally:
            servers.end()


def write_expected(archive: Path, expected: Json) -> None:
    """Replaces each time after the archive was written with "*", because such a time is different in each run."""
    packed = archive.stat().st_mtime

    def mask(found: re.Match[str]) -> str:
        return '"*"' if datetime.fromisoformat(found[1]).timestamp() > packed else found[0]

    text = re.sub(r'"(\d{4}-\d\d-\d\dT[\d:.]+Z)"', mask, json.dumps(expected, indent=1, sort_keys=True)) + "\n"
    archive.with_name(archive.name.replace(".tar.", ".json.")).write_bytes(gzip.compress(text.encode(), mtime=0))
