#!/usr/bin/env python3
"""R3 streams go from three servers to five under the soak's load, and a server is killed halfway.

    benches/balancing.py target/release/nats-server --kill meta-leader

The exit code is 1 unless the servers end within 10 % of even, a second request moves nothing, each stream has three
complete replicas, and the soak has no finding.
"""

import argparse
import collections
import contextlib
import os
import pathlib
import signal
import subprocess
import sys
import tempfile
import time

import requester
import servers

SERVERS = 5
SOAK_STREAMS = 4
SIZE = 16 * 1024
TIMEOUT = 900
DOWN_SECONDS = 10


def configure(stack):
    directory = pathlib.Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="nats-bench-")))
    clients, monitors, routes = ([servers.reserve_address(stack) for _ in range(SERVERS)] for _ in range(3))
    for number in range(SERVERS):
        (directory / f"{number}.conf").write_text(f"""
            server_name: n{number}, listen: "{clients[number]}", http: "{monitors[number]}"
            jetstream {{ store_dir: "{directory}/{number}" }}
            cluster {{ name: C, listen: "{routes[number]}", routes: {[f"nats://{it}" for it in routes[:3]]} }}
            accounts {{ $SYS {{ users: [{{ user: admin, password: secret }}] }} }}
        """)
    running = servers.Servers(clients[0], clients[0], directory, None, clients, monitors, [], [], [None] * SERVERS)
    stack.callback(running.kill_all)
    stack.callback(running.print_warnings)
    return running


def launch(running, numbers, binary):
    for number in numbers:
        running.launch(number, binary)
    for number in numbers:
        running.wait_until_healthy(number, TIMEOUT)


def fill(running, streams, messages):
    def create(n):
        client.publish(f"$JS.API.STREAM.CREATE.T{n}", {"name": f"T{n}", "num_replicas": 3}, n)

    def add_consumer(n):
        config = {"durable_name": "c", "ack_policy": "explicit"}
        client.publish(f"$JS.API.CONSUMER.CREATE.T{n}.c", {"stream_name": f"T{n}", "config": config}, n)

    def publish(n):
        client.publish(f"T{n // messages}", os.urandom(SIZE), n, message_id=n)

    for send, count in ((create, streams), (add_consumer, streams), (publish, streams * messages)):
        with requester.Connection(running.address, TIMEOUT) as client:
            client.for_each(send.__name__, range(count), send, in_flight=32)


def ask(running, call, body=b"", until=lambda report: True):
    """Repeats a request of the system account until its response is as wanted, and returns that."""
    accepted = []

    def accepts(message):
        if (report := requester.api_result(message)) and until(report):
            accepted.append(report)
        return bool(accepted)

    with requester.Connection(running.address, TIMEOUT, "admin", "secret") as system:
        system.for_each(call, [0], lambda number: system.publish(f"$JS.API.META.{call}", body, number), accepts)
    return accepted[0]


def balance(running, options):
    ask(running, "BALANCE", {"dry_run": True}, lambda plan: len(plan["servers"]) == SERVERS)
    began, total = time.monotonic(), ask(running, "BALANCE")["total"]

    def is_halfway(report):
        return report["remaining"] <= total // 2 and report["moves"][0]["state"] == "moving"

    if options.kill:
        move = ask(running, "BALANCE.INFO", until=is_halfway)["moves"][0]
        names = {"source": move["from"], "destination": move["to"]}
        victim = names.get(options.kill) or running.monitor(0, "jsz")["meta_cluster"]["leader"]
        running.stop(int(victim[1:]), signal.SIGKILL)
        print(f"killed {victim} during {move}")
        time.sleep(DOWN_SECONDS)
        launch(running, [int(victim[1:])], options.server)

    ask(running, "BALANCE.INFO", until=lambda report: report["remaining"] == 0)
    print(f"{total} moves in {time.monotonic() - began:.0f} s; {running.memory()}")


def verify(running, options):
    """Judges by what each server says of its own stores."""
    again = ask(running, "BALANCE")
    counts, complete = [], collections.Counter()
    for number in range(SERVERS):
        running.wait_until_healthy(number)
        accounts = running.monitor(number, "jsz?accounts=true&streams=true")["account_details"]
        streams = [stream for account in accounts for stream in account.get("stream_detail", [])]
        counts.append(len(streams))
        complete.update(it["name"] for it in streams if it["state"]["messages"] == options.messages)

    short = [n for n in range(options.streams - SOAK_STREAMS) if complete[f"T{n}"] != 3]
    even = options.streams * 3 / SERVERS
    print(f"replicas {counts}; a second request moves {again['total']}; streams without three complete replicas: {short}")
    return not (short or again["total"] or "skipped" in again) and all(abs(it - even) <= even / 10 for it in counts)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("server")
    parser.add_argument("--streams", type=int, default=100, help="with the soak's four (100)")
    parser.add_argument("--messages", type=int, default=64, help="of 16 KiB, in each of the others (64)")
    parser.add_argument("--kill", choices=["meta-leader", "source", "destination"])
    parser.add_argument("--soak", default=pathlib.Path(__file__).parent.parent / "tests/soak/run")
    options = parser.parse_args()
    sys.stdout.reconfigure(line_buffering=True)

    with contextlib.ExitStack() as stack:
        running = configure(stack)
        launch(running, range(3), options.server)
        fill(running, options.streams - SOAK_STREAMS, options.messages)

        urls = ",".join(f"nats://{address}" for address in running.clients[:3])
        command = [options.soak, "--urls", urls, "--duration", "1h", "--directory", running.directory / "soak"]
        soak = stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE, text=True))
        stack.callback(soak.kill)
        if not any("the workloads run" in line for line in soak.stdout):
            raise SystemExit("FAILED: the soak did not start")

        launch(running, range(3, SERVERS), options.server)
        balance(running, options)
        soak.terminate()
        soak.communicate(timeout=TIMEOUT)
        print((running.directory / "soak/report.txt").read_text())
        if not verify(running, options) or soak.returncode:
            raise SystemExit("FAILED")


if __name__ == "__main__":
    main()
