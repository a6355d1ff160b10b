#!/usr/bin/env python3
"""Counts the syncs that a client waits for one after the other, and those that each server makes.

    benches/sync_depth.py target/release/nats-server

Every sync is made to take 100 ms, so a busy machine hardly changes the counts. Syncs made include those in the
background, apart from the journal's checkpoints, which are shown on their own. It needs `cc`, the package nats-py, and a server that is linked dynamically.
"""

import asyncio
import os
import pathlib
import statistics
import subprocess
import sys
import tempfile
import time

import nats

import servers

SYNC_SECONDS = 0.1
ROUNDS = 7
STREAMS = 100
# Replaces the C library's syncs. Each adds a byte to the file SYNC_LOG, and is slow only once that exists. The byte is
# `c` for a checkpoint: a thread's syncs from that of the journal's directory, for a new segment, to the next, for the old one.
SHIM = r"""
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>
static __thread int in_checkpoint;
static int slow_sync(int fd) {
    char link[32], path[4096];
    sprintf(link, "/proc/self/fd/%%d", fd);
    int len = readlink(link, path, sizeof path);
    int is_boundary = len > 8 && !memcmp(path + len - 8, "/journal", 8);
    int log = open(getenv("SYNC_LOG"), O_WRONLY | O_APPEND);
    if (log >= 0) { write(log, in_checkpoint || is_boundary ? "c" : "x", 1); close(log); usleep(%d); }
    in_checkpoint ^= is_boundary;
    return 0;
}
int fsync(int fd) { return slow_sync(fd); }
int fdatasync(int fd) { return slow_sync(fd); }
int syncfs(int fd) { return slow_sync(fd); }
""" % (SYNC_SECONDS * 1e6)


async def operations(connection, replicas):
    """Creates streams and consumers, and returns the operations on them by name. Each takes the number of its round."""
    js = connection.jetstream(timeout=30)
    for number in range(STREAMS):
        await js.add_stream(name=f"M{number}", subjects=[f"m.{number}"], num_replicas=replicas)
        await js.publish(f"m.{number}", b"x")
    await js.add_stream(name="W", subjects=["w"], retention="workqueue", num_replicas=replicas)
    for _ in range(2 * ROUNDS):
        await js.publish("w", b"x")
    bucket = await js.create_key_value(bucket="K", replicas=replicas)
    await bucket.put("k", b"v")
    jobs = await js.pull_subscribe("w", "worker", stream="W")
    arrived = asyncio.Queue()
    await js.subscribe("m.1", durable="live", cb=arrived.put)
    await arrived.get()

    async def fetch(_):
        await (await jobs.fetch(1, 30))[0].ack()

    async def fetch_confirmed(_):
        await (await jobs.fetch(1, 30))[0].ack_sync(30)

    async def deliver(_):
        await connection.publish("m.1", b"x")
        await arrived.get()

    return {
        "publish": lambda _: js.publish("m.0", b"x"),
        "put": lambda _: bucket.put("k", b"v"),
        "publish to delivery": deliver,
        "fetch, ack": fetch,
        "fetch, confirmed ack": fetch_confirmed,
        "list keys": lambda _: bucket.keys(),
        f"publish to {STREAMS} streams": lambda _: asyncio.gather(*(js.publish(f"m.{n}", b"x") for n in range(STREAMS))),
        "create consumer": lambda number: js.add_consumer("M2", durable_name=f"c{number}"),
        "create stream": lambda number: js.add_stream(name=f"N{number}", num_replicas=replicas),
    }


async def measure(address, replicas, log):
    connection = await nats.connect(address)
    named = await operations(connection, replicas)
    await asyncio.sleep(3)
    log.touch()
    for name, operation in named.items():
        before, waits = log.stat().st_size, []
        for number in range(ROUNDS):
            began = time.monotonic()
            await operation(number)
            waits.append(time.monotonic() - began)
        # The syncs that follow in the background belong to this operation.
        await asyncio.sleep(3)
        waited, syncs = statistics.median(waits) / SYNC_SECONDS, log.read_text()[before:]
        made, checkpoints = (syncs.count(kind) / ROUNDS / replicas for kind in "xc")
        print(f"R{replicas} {name:24} waits for {waited:4.1f} syncs; {made:5.1f} made on each server, "
              f"and {checkpoints:4.1f} by checkpoints", flush=True)
    log.unlink()
    await connection.close()


def main(binary):
    with tempfile.TemporaryDirectory() as directory:
        shim, log = pathlib.Path(directory, "slow_sync.so"), pathlib.Path(directory, "syncs")
        subprocess.run(["cc", "-w", "-shared", "-fPIC", "-xc", "-", "-o", shim], input=SHIM.encode(), check=True)
        environment = {**os.environ, "LD_PRELOAD": str(shim), "SYNC_LOG": str(log)}
        for replicas in (1, 3):
            with servers.start(binary, f"r{replicas}", environment=environment) as running:
                asyncio.run(measure(running.address, replicas, log))


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    main(sys.argv[1])
