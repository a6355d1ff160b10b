#!/usr/bin/env python3
"""How long a single server with a large store takes to start, and how much it reads: after a kill, and after SIGTERM.

    cargo build --release -p nats-server -p loadgen
    benches/start_time.py target/release/nats-server --gigabytes 10
    benches/start_time.py target/release/nats-server --keys 5000000
    benches/start_time.py target/release/nats-server --keys 2500000 --size 4000 --overwrite 20
    benches/start_time.py target/release/nats-server --keys 5000000 --size 256 --overwrite 20
    benches/start_time.py target/release/nats-server --gigabytes 10 --ttl 24h

The kill follows the filling at once. Bytes read are `rchar`, which includes the page cache. A server may put off work
until it is asked, so the figures are given again after a get and a publish. The exit code is 1 if a message is missing.
"""

import argparse
import os
import random
import signal
import sys
import time

import large_stream
import requester
import servers
from large_stream import SIZE, STREAM


def evict(files):
    """Takes files out of the page cache."""
    for path in files:
        with path.open("rb") as file:
            os.fdatasync(file)
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def publish(running, options, numbers, subject_of):
    """Publishes what the load generator cannot: to chosen subjects, and with a TTL. Returns the seconds that it took."""
    body = os.urandom(options.size)

    def send(number):
        connection.publish(subject_of(number), body, number, ttl=options.ttl)

    with requester.Connection(running.address, options.timeout) as connection:
        return connection.for_each("published", numbers, send, in_flight=512, patience=options.timeout)[0]


def fill(running, options):
    if options.keys:
        count, config, scenario = options.keys, {"max_msgs_per_subject": 1, "discard": "new"}, "jskeys inflight=8192"
    else:
        size = int(options.gigabytes * 1e9)
        limit, published = (size, size + size // 50) if options.at_max_bytes else (-1, size)
        count, config, scenario = published // options.size, {"max_bytes": limit}, f"jspub inflight=512 max_bytes={limit}"

    def subject_of(number):
        return f"{STREAM}.{number if options.keys else 0}"

    if options.ttl:
        config.update(name=STREAM, subjects=[f"{STREAM}.>"], allow_msg_ttl=True)
        with requester.Connection(running.address, options.timeout) as connection:
            connection.for_each("created", [0], lambda it: connection.publish(f"$JS.API.STREAM.CREATE.{STREAM}", config, it))
        seconds = publish(running, options, range(count), subject_of)
    else:
        seconds = running.generate_load(options.loadgen, f"{scenario} size={options.size} msgs={count}".split())["seconds"]
    print(f"{count} messages published in {seconds:.1f} s; {running.memory()}")

    if options.overwrite:
        keys = random.Random(1).sample(range(count), int(count * options.overwrite / 100))
        print(f"{len(keys)} keys overwritten in {publish(running, options, keys, subject_of):.1f} s")


def use(running, timeout):
    """Gets the last message of the first subject, and publishes another."""

    def get(number):
        connection.publish(f"$JS.API.STREAM.MSG.GET.{STREAM}", {"last_by_subj": f"{STREAM}.0"}, number)

    with requester.Connection(running.address, timeout) as connection:
        connection.for_each("got", [0], get, patience=timeout)
        connection.for_each("published", [1], lambda it: connection.publish(f"{STREAM}.0", b"x", it), patience=timeout)


def restart(running, options, how):
    before = large_stream.replica(running, 0)
    stopped = running.stop(0, how, options.timeout)
    files = [path for path in (running.directory / "0").rglob("*") if path.is_file()]
    stored = sum(path.stat().st_size for path in files)
    if options.cold:
        evict(files)
    print(f"{how.name}: stopped in {stopped:.2f} s, with {stored / 1e6:.0f} MB stored")

    def report(what):
        read = running.bytes_read()
        print(f"  {what} after {time.monotonic() - began:.2f} s and {running.cpu_seconds():.2f} s of CPU; "
              f"{read / 1e6:.1f} MB read ({read / stored:.2%}); {running.memory()}")

    began = time.monotonic()
    running.launch(0, options.server)
    running.wait_until_healthy(0, options.timeout)
    report("healthy")

    after = large_stream.replica(running, 0)
    if not after or after != before:
        raise SystemExit(f"FAILED: messages, last sequence and bytes were {before}, and are {after}")
    use(running, options.timeout)
    report("a get and a publish served")


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("server")
    content = parser.add_mutually_exclusive_group(required=True)
    content.add_argument("--gigabytes", type=float, help="a stream with messages of 16 KiB, without IDs")
    content.add_argument("--keys", type=int, help="a bucket with values of 128 bytes")
    parser.add_argument("--at-max-bytes", action="store_true", help="make that size the stream's limit, and publish 2 %% more")
    parser.add_argument("--size", type=int, help="another size of the messages or values, in bytes")
    parser.add_argument("--overwrite", type=float, default=0, metavar="PERCENT", help="then put so many of the keys again, at random")
    parser.add_argument("--ttl", help="give each message this TTL, which must outlast the run: 24h, say")
    parser.add_argument("--cold", action="store_true", help="take the store out of the page cache before each start")
    parser.add_argument("--loadgen", default=large_stream.LOADGEN, help="the load generator (that of the release build)")
    parser.add_argument("--timeout", type=float, default=1800, help="seconds for each step (1800)")
    options = parser.parse_args()
    if options.keys and options.at_max_bytes:
        parser.error("--at-max-bytes needs --gigabytes")
    if options.overwrite and not (options.keys and 0 < options.overwrite <= 100):
        parser.error("--overwrite needs --keys, and a percentage up to 100")
    options.size = options.size or (128 if options.keys else SIZE)
    sys.stdout.reconfigure(line_buffering=True)

    # The default limit follows the free space at each start.
    with servers.start(options.server, "r1", "max_file_store: 1TB") as running:
        try:
            fill(running, options)
            for how in (signal.SIGKILL, signal.SIGTERM):
                restart(running, options, how)
        finally:
            running.print_warnings()


if __name__ == "__main__":
    main()
