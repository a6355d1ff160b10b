#!/usr/bin/env python3
"""A large R3 file stream: the time to fill it, to restart a server, and to refill an emptied server under load.

    cargo build --release -p nats-server -p loadgen
    benches/large_stream.py target/release/nats-server --gigabytes 10

The messages are 16 KiB of random bytes. The three stores are in the temporary directory, which TMPDIR chooses. Restarts
find the files in the page cache as far as it holds them. Three figures with slashes are those of the three servers.
The exit code is 1 unless, in the end, every replica has exactly the messages that were acknowledged.
"""

import argparse
import concurrent.futures
import contextlib
import math
import os
import pathlib
import shutil
import signal
import statistics
import sys
import tempfile
import threading
import time

import requester
import servers

SIZE = 16 * 1024
# The name that the load generator gives it.
STREAM = "LOAD0"
# Clients are on server 0.
VICTIM = 2
BASELINE_SECONDS = 3
LOADGEN = pathlib.Path(os.environ.get("CARGO_TARGET_DIR", pathlib.Path(__file__).parent.parent / "target"), "release/loadgen")


def replica(running, number):
    """What a server says of its own replica: messages, last sequence and bytes. None while it has none."""
    with contextlib.suppress(OSError):
        for account in running.monitor(number, "jsz?accounts=true&streams=true").get("account_details") or []:
            for stream in account.get("stream_detail") or []:
                if stream["name"] == STREAM:
                    return tuple(stream["state"][field] for field in ("messages", "last_seq", "bytes"))
    return None


def wait_for(running, number, what, holds, timeout):
    """Polls a replica until `holds` its number of messages."""
    began = reported = time.monotonic()
    while not ((state := replica(running, number)) and holds(state[0])):
        if running.processes[number].poll() is not None or time.monotonic() - began > timeout:
            running.fail(number, f"did not get {what}; its messages, last sequence and bytes are {state}")
        if time.monotonic() - reported > requester.PROGRESS_SECONDS:
            reported = time.monotonic()
            print(f"  n{number} has {state[0] if state else 0} messages after {reported - began:.0f} s")
        time.sleep(0.1)


def verify(running, count, timeout):
    for number in range(3):
        wait_for(running, number, f"{count} messages", lambda messages: messages >= count, timeout)
    states = [replica(running, number) for number in range(3)]
    if len(set(states)) != 1 or states[0][:2] != (count, count):
        raise SystemExit(f"FAILED: {count} were acknowledged, but messages, last sequence and bytes are {states}")
    print(f"all three replicas have {count} messages")


def fill(running, options, count):
    print(f"filling with {count} messages")
    result = running.generate_load(options.loadgen, ["jspub", "replicas=3", f"size={SIZE}", f"msgs={count}", "inflight=256"])
    print(f"filled in {result['seconds']:.1f} s, {count * SIZE / 1e6 / result['seconds']:.0f} MB a second, "
          f"with {result['cpu_seconds']:.1f} s of CPU; {running.memory()}")


def describe(latencies):
    p99 = sorted(latencies)[len(latencies) * 99 // 100]
    return f"median {statistics.median(latencies) * 1000:.2f} ms, p99 {p99 * 1000:.1f} ms, worst {max(latencies) * 1000:.0f} ms"


def refill(running, options, count):
    """Returns how many messages were published meanwhile."""
    latencies, finished, body = [], threading.Event(), os.urandom(SIZE)

    def publish():
        def send(number):
            # With the ID, a repetition stores no second message.
            connection.publish(f"{STREAM}.0", body, number, message_id=number)

        latencies.append(connection.for_each("published", [len(latencies)], send, patience=1)[0])

    def keep_publishing(until=math.inf):
        while not finished.wait(max(0, 1 / options.rate - latencies[-1])) and time.monotonic() < until:
            publish()

    with requester.Connection(running.address, options.timeout) as connection, concurrent.futures.ThreadPoolExecutor() as pool:
        # What the filling has left to write must not slow the baseline.
        os.sync()
        publish()
        keep_publishing(time.monotonic() + BASELINE_SECONDS)
        print(f"publishes before the refill: {describe(latencies[1:])}")

        running.stop(VICTIM, within=options.timeout)
        shutil.rmtree(running.directory / str(VICTIM))
        os.sync()
        # This one may wait for an election, which is no cost of the refill.
        publish()
        earlier = len(latencies)
        began, publisher = time.monotonic(), pool.submit(keep_publishing)
        try:
            running.launch(VICTIM, options.server)
            # It need not have those of the moment that the poll takes.
            lag = options.rate // 10
            wait_for(running, VICTIM, "current", lambda has: has >= count + max(earlier, len(latencies) - lag), options.timeout)
            current = time.monotonic() - began
            running.wait_until_healthy(VICTIM, options.timeout)
            healthy = time.monotonic() - began
        finally:
            finished.set()
        publisher.result()
    print(f"n{VICTIM} emptied: current after {current:.1f} s, healthy after {healthy:.1f} s; {running.memory()}")
    if during := latencies[earlier:]:
        print(f"meanwhile {len(during) / healthy:.0f} of {options.rate} publishes a second, one at a time: {describe(during)}")
    return len(latencies)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("server")
    parser.add_argument("--gigabytes", type=float, default=10)
    parser.add_argument("--loadgen", default=LOADGEN, help="the load generator (that of the release build)")
    parser.add_argument("--rate", type=int, default=200, help="publishes a second during the refill (200)")
    parser.add_argument("--only-refill", action="store_true", help="leave out the two restarts")
    parser.add_argument("--timeout", type=float, default=1800, help="seconds for each step (1800)")
    options = parser.parse_args()
    sys.stdout.reconfigure(line_buffering=True)
    if not shutil.which(options.loadgen):
        parser.error(f"there is no load generator at {options.loadgen}")
    size = int(options.gigabytes * 1e9)
    # Three replicas, and room for the RAFT logs.
    if shutil.disk_usage(tempfile.gettempdir()).free < 3.5 * size:
        parser.error(f"{tempfile.gettempdir()} needs {3.5 * options.gigabytes:g} GB of free space")
    count = size // SIZE
    # The default limit follows the free space at the start, which the other two replicas have taken by the restart.
    with servers.start(options.server, "r3", "max_file_store: 1TB") as running:
        try:
            fill(running, options, count)
            verify(running, count, options.timeout)
            # The kill comes first, while the server still has what the filling left to be done.
            for how in () if options.only_refill else (signal.SIGKILL, signal.SIGTERM):
                print(f"n{VICTIM} after {how.name}: {running.restart(VICTIM, how, options.timeout)}")
                verify(running, count, options.timeout)
            verify(running, count + refill(running, options, count), options.timeout)
        finally:
            running.print_warnings()


if __name__ == "__main__":
    main()
