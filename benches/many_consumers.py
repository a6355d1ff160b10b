#!/usr/bin/env python3
"""Durable R3 consumers of one stream on three servers: their creation, their idle cost, and their return after a kill.

    benches/many_consumers.py target/release/nats-server 3000

It needs the package nats-py.
"""

import asyncio
import json
import sys
import time

import nats

import servers

IN_FLIGHT = 64
IDLE_SECONDS = 10
TIMEOUT_SECONDS = 400


async def request(connection, call, body, timeout):
    try:
        reply = await connection.request(f"$JS.API.{call}", json.dumps(body).encode() if body else b"", timeout)
        return json.loads(reply.data)
    except nats.errors.Error as error:
        return {"error": str(error)}


async def for_each(numbers, job):
    """Runs the job for each number. Returns the seconds that this took."""
    numbers, began = iter(numbers), time.monotonic()

    async def worker():
        for number in numbers:
            await job(number)

    await asyncio.wait_for(asyncio.gather(*(worker() for _ in range(IN_FLIGHT))), TIMEOUT_SECONDS)
    return time.monotonic() - began


async def measure(running, count):
    connection, created = await nats.connect(running.address), []

    async def create_stream(_):
        config = {"name": "S", "subjects": ["s.*"], "num_replicas": 3, "max_consumers": count}
        while "error" in await request(connection, "STREAM.CREATE.S", config, 3):
            await asyncio.sleep(0.2)

    async def create(number):
        config = {"durable_name": f"c{number}", "filter_subject": f"s.{number}", "ack_policy": "explicit"}
        if "error" not in await request(connection, f"CONSUMER.CREATE.S.c{number}", {"stream_name": "S", "config": config}, 10):
            created.append(number)

    async def wait_for_leader(number):
        while not (await request(connection, f"CONSUMER.INFO.S.c{number}", None, 1)).get("cluster", {}).get("leader"):
            await asyncio.sleep(0.1)

    await for_each([0], create_stream)
    cpu, resident = running.cpu_seconds(), running.resident_kib()
    seconds = await for_each(range(count), create)
    print(f"{len(created)} of {count} created in {seconds:.1f} s, with {running.cpu_seconds() - cpu:.1f} s of CPU")
    await asyncio.sleep(IDLE_SECONDS)
    cpu = running.cpu_seconds()
    await asyncio.sleep(IDLE_SECONDS)
    percent, each = (running.cpu_seconds() - cpu) / IDLE_SECONDS * 100, (running.resident_kib() - resident) / count / 3
    files = sum(1 for _ in (running.directory / "0").rglob("*")) / count
    print(f"idle: {percent:.1f} % of a processor for all servers; {each:.1f} KiB and {files:.1f} files a replica")
    running.processes[-1].kill()
    print(f"all have replied with a leader {await for_each(created, wait_for_leader):.1f} s after a kill")
    await connection.close()


if __name__ == "__main__":
    if len(sys.argv) != 3:
        sys.exit(__doc__)
    with servers.start(sys.argv[1], "r3") as cluster:
        asyncio.run(measure(cluster, int(sys.argv[2])))
