#!/usr/bin/env python3
"""Durable R3 pull consumers on three servers, 100 to a stream: what they cost, and whether they survive.

    benches/many_consumers.py target/release/nats-server 100000
    benches/many_consumers.py target/release/nats-server 1000 --skip restart,kill --exchange /path/to/go/nats-server

It creates them, and then goes through these phases. Three figures with slashes are those of the three servers.

    idle      processor time, memory, and the traffic between the servers
    monitor   the time of /healthz, /jsz and the lists
    kill      a server is killed while 100 consumers have waiting pulls, and started again. Nobody asks the other
              consumers, since that would move their elections to the front. Elections are counted in the logs.
    leaders   each consumer must name a leader
    restart   each server in turn, or as many as --restarts says, is stopped with SIGTERM and started
    deliver   each consumer must deliver a new message
    exchange  with --exchange: each server in turn is replaced by the other binary, and then back. Each consumer must
              deliver after both halves.

The servers are left idle before each stop, so that it meets RAFT groups that sleep. The exit code is 1 if a step fails.
"""

import argparse
import signal
import sys
import time
import uuid

import requester
import servers

OF_A_STREAM = 100
IN_USE = 100
# Longer than a RAFT group takes to become quiescent.
FALL_ASLEEP_SECONDS = 5
# A pull is lost with the leader that held it. After the kill, the clients pull again this often.
PULL_AGAIN_SECONDS = 0.25
# For so long after all are healthy, elections are still counted. They need not end, as leaders are then balanced.
WATCH_SECONDS = 10
PHASES = ("idle", "monitor", "kill", "leaders", "restart", "deliver")


def stream_of(number):
    return f"S{number // OF_A_STREAM}"


def name(number):
    return f"{stream_of(number)}.c{number}"


def subject(number):
    """The one that a consumer filters. A delivery has this subject, so it ends in the number as a reply does."""
    return f"{stream_of(number)}.{number}"


def pull(connection, number, seconds):
    connection.publish(f"$JS.API.CONSUMER.MSG.NEXT.{name(number)}", {"batch": 1, "expires": int(seconds * 1e9)}, number)


def leaders_of(connection, numbers):
    """Asks these consumers until each has a leader. Returns the leaders' names."""
    leaders = {}

    def ask(number):
        connection.publish(f"$JS.API.CONSUMER.INFO.{name(number)}", b"", number)

    def note_leader(message):
        if leader := (requester.api_result(message) or {}).get("cluster", {}).get("leader"):
            leaders[message.subject] = leader
        return leader

    connection.for_each("have a leader", numbers, ask, note_leader, patience=2)
    return list(leaders.values())


def deliver_to(connection, numbers, patience):
    """Publishes a message for each of these consumers and pulls it. Returns the seconds until all have arrived."""
    body = uuid.uuid4().hex.encode()

    def send(number):
        # With the ID, a repetition stores no second message.
        connection.publish(subject(number), body, message_id=f"{body.decode()}-{number}")
        pull(connection, number, patience)

    def is_the_message(message):
        if message.reply:
            connection.publish(message.reply, b"+ACK")
        return message.data == body

    return connection.for_each("delivered", numbers, send, is_the_message, patience=patience)[0]


class Run:
    def __init__(self, running, options):
        self.running, self.options = running, options
        self.consumers, self.streams = range(options.count), range(-(-options.count // OF_A_STREAM))
        self.empty_kib = running.resident_kib()
        self.elections = 0

    def new_elections(self):
        """The elections that consumers have completed since the last call."""
        before, self.elections = self.elections, self.running.count_in_logs("new consumer leader")
        return self.elections - before

    def connect(self):
        """Each phase connects anew, because the one before may have stopped the server."""
        return requester.Connection(self.running.address, self.options.timeout)

    def create(self):
        def stream(number):
            config = {"name": f"S{number}", "subjects": [f"S{number}.*"], "num_replicas": 3}
            connection.publish(f"$JS.API.STREAM.CREATE.S{number}", config, number)

        def consumer(number):
            config = {"durable_name": f"c{number}", "filter_subject": subject(number), "ack_policy": "explicit"}
            connection.publish(f"$JS.API.CONSUMER.CREATE.{name(number)}", {"stream_name": stream_of(number), "config": config}, number)

        with self.connect() as connection:
            for what, numbers, send in (("streams", self.streams, stream), ("consumers", self.consumers, consumer)):
                cpu = self.running.cpu_seconds()
                seconds, repeated = connection.for_each(what, numbers, send, in_flight=self.options.in_flight)
                print(f"{len(numbers)} {what} created in {seconds:.1f} s, {len(numbers) / seconds:.0f} a second, "
                      f"with {self.running.cpu_seconds() - cpu:.1f} s of CPU; {repeated} requests repeated")
        print(f"{self.new_elections()} elections")

    def idle(self):
        print(f"idle: {self.running.idle_cost(self.options.idle_seconds)}")
        each = (self.running.resident_kib() - self.empty_kib) / len(self.consumers) / 3
        files = sum(1 for _ in (self.running.directory / "0").rglob("*")) / len(self.consumers)
        print(f"{each:.1f} KiB and {files:.1f} files a replica")

    def monitor(self):
        for path in ("healthz", "jsz", "jsz?accounts=true&streams=true&consumers=true"):
            began = time.monotonic()
            self.running.monitor(0, path, self.options.timeout)
            print(f"/{path} takes {time.monotonic() - began:.3f} s")

        def is_complete(message):
            stream = int(message.subject.rpartition(".")[2])
            listed = (requester.api_result(message) or {}).get("consumers") or []
            return len(listed) == len(self.consumers[stream * OF_A_STREAM :][:OF_A_STREAM])

        for call in ("CONSUMER.NAMES", "CONSUMER.LIST"):
            with self.connect() as connection:
                seconds, repeated = connection.for_each(
                    call, self.streams, lambda it: connection.publish(f"$JS.API.{call}.S{it}", {}, it), is_complete, in_flight=1
                )
            print(f"{call} takes {seconds / len(self.streams) * 1000:.1f} ms for a stream, {seconds:.1f} s for all; {repeated} repeated")

    def restart(self, binary=None):
        for number in range(3 if binary else self.options.restarts):
            time.sleep(FALL_ASLEEP_SECONDS)
            times = self.running.restart(number, signal.SIGTERM, self.options.timeout, binary)
            print(f"n{number} {f'replaced by {binary}' if binary else 'restarted'}: {times}")

    def kill(self):
        # The clients are on the first server.
        victim, in_use = 1, self.consumers[:: max(1, len(self.consumers) // IN_USE)]
        with self.connect() as connection:
            led = leaders_of(connection, in_use).count(f"n{victim}")

        with self.connect() as connection:
            for number in in_use:
                pull(connection, number, self.options.timeout)
            connection.flush()
            time.sleep(FALL_ASLEEP_SECONDS)
            self.new_elections()
            killed = time.monotonic()
            self.running.stop(victim, signal.SIGKILL)
            deliver_to(connection, in_use, PULL_AGAIN_SECONDS)
        print(f"n{victim} killed, which led {led} of the {len(in_use)} consumers in use: "
              f"all deliver again after {time.monotonic() - killed:.1f} s")
        time.sleep(max(0, killed + self.options.down_seconds - time.monotonic()))
        print(f"{self.new_elections()} elections in the {time.monotonic() - killed:.0f} s without it")
        self.bring_back(victim)

    def bring_back(self, victim):
        began = time.monotonic()
        self.running.launch(victim, self.options.server)
        print(f"n{victim} is healthy {self.running.wait_until_healthy(victim, self.options.timeout):.1f} s after its start")
        for number in range(3):
            self.running.wait_until_healthy(number, self.options.timeout)
        print(f"all are healthy after {time.monotonic() - began:.1f} s and {self.new_elections()} more elections")

        time.sleep(WATCH_SECONDS)
        print(f"{self.new_elections()} elections in the next {WATCH_SECONDS} s, hand-overs included")

    def leaders(self):
        began = time.monotonic()
        with self.connect() as connection:
            leaders_of(connection, self.consumers)
        print(f"all have named a leader in {time.monotonic() - began:.1f} s, with {self.new_elections()} more elections")

    def deliver(self):
        with self.connect() as connection:
            seconds = deliver_to(connection, self.consumers, patience=5)
        print(f"each of the {len(self.consumers)} consumers has delivered, in {seconds:.1f} s; {self.running.memory()}")
        # Two servers could have done that alone.
        for number in range(3):
            self.running.wait_until_healthy(number, self.options.timeout)

    def exchange(self):
        for binary in (self.options.exchange, self.options.server):
            self.restart(binary)
            self.deliver()


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("server")
    parser.add_argument("count", type=int)
    parser.add_argument("--skip", type=lambda text: text.split(","), default=[], metavar="PHASE,...")
    parser.add_argument("--exchange", metavar="OTHER_BINARY")
    parser.add_argument("--in-flight", type=int, default=256, help="creations that are asked for at once (256)")
    parser.add_argument("--idle-seconds", type=float, default=10, help="to settle, and again to measure (10)")
    parser.add_argument("--down-seconds", type=float, default=10, help="from the kill to the start (10)")
    parser.add_argument("--restarts", type=int, choices=(1, 2, 3), default=3, help="servers in the restart phase (3)")
    parser.add_argument("--timeout", type=float, default=1800, help="seconds for each step (1800)")
    options = parser.parse_args()
    if not set(options.skip) <= set(PHASES):
        parser.error(f"the phases to skip are {', '.join(PHASES)}")
    sys.stdout.reconfigure(line_buffering=True)
    phases = [phase for phase in PHASES if phase not in options.skip] + ["exchange"] * bool(options.exchange)
    with servers.start(options.server, "r3") as running:
        run = Run(running, options)
        try:
            for phase in ["create", *phases]:
                getattr(run, phase)()
        finally:
            running.print_warnings()
    print(f"this script took {time.process_time():.1f} s of CPU")


if __name__ == "__main__":
    main()
