#!/usr/bin/env python3
"""Runs the same fault schedules on this server and on the Go server, and writes FAULTS.md.

Each server gets its own ext4 file system on a loop device, so the script needs root, mkfs.ext4 and mount. It also needs nats-py.
The exit code is 1 if this server has lost, duplicated or diverged, or if a replica of this server could not be read.
"""

import argparse
import base64
import collections
import concurrent.futures
import contextlib
import ctypes
import dataclasses
import fcntl
import hashlib
import json
import os
import pathlib
import shutil
import signal
import struct
import subprocess
import threading
import time

import requester
import servers

HERE = pathlib.Path(__file__).resolve().parent
BUILD = pathlib.Path(os.environ.get("CARGO_TARGET_DIR", HERE.parent / "target"))
# From linux/ext4.h: stops a file system at once, and discards all that has not reached the device.
EXT4_IOC_SHUTDOWN, EXT4_GOING_FLAGS_NOLOGFLUSH = 0x8004587D, 2
# From linux/sched.h.
CLONE_NEWNS = 0x20000
# The messages that a stream has before the faults. They fill more than two blocks.
OLD_MESSAGES, OLD_BYTES = 200, 100_000
NEW_BYTES, PUBLISH_INTERVAL_SECONDS = 128, 0.02
# The time of undisturbed publishing around each fault.
CALM_SECONDS = 3
PATIENCE_SECONDS = 60
NO_MESSAGE_FOUND = 10037


def payload(number):
    return hashlib.shake_128(b"%d" % number).digest(OLD_BYTES if number < OLD_MESSAGES else NEW_BYTES)


def fingerprint(data):
    return hashlib.sha256(data).digest()


def make_mounts_private():
    """If another mount namespace had a copy of a mount, the stopped file system would outlive `unmount`."""
    if ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWNS) != 0:
        raise SystemExit(f"cannot create a mount namespace: {os.strerror(ctypes.get_errno())}")
    subprocess.run(["mount", "--make-rprivate", "/"], check=True)


def mount(store):
    subprocess.run(["mount", "-o", "loop", store.with_suffix(".img"), store], check=True)


def unmount(store):
    subprocess.run(["umount", store], check=True)


@contextlib.contextmanager
def own_file_system(store):
    store.mkdir()
    subprocess.run(["mkfs.ext4", "-q", store.with_suffix(".img"), "2G"], check=True, stdout=subprocess.DEVNULL)
    mount(store)
    try:
        yield
    finally:
        unmount(store)


class Unavailable(Exception):
    """The servers have not done something within PATIENCE_SECONDS."""


class Client:
    """Sends one request at a time, and moves to the next server when a request fails."""

    def __init__(self, addresses):
        self.addresses, self.connection, self.requests = collections.deque(addresses), None, 0

    def request(self, subject, body=b"", message_id=None):
        """Returns the result, or None after an error or two seconds of silence."""
        deadline, replies = time.monotonic() + 2, []
        self.requests += 1
        with contextlib.suppress(*requester.ERRORS):
            self.connection = self.connection or requester.Connection(self.addresses[0], 2)
            self.connection.publish(subject, body, self.requests, message_id)
            while not replies and time.monotonic() < deadline:
                # A new leader can acknowledge an earlier message a second time.
                replies = [reply for reply in self.connection.receive(0.1) if reply.subject.endswith(f".{self.requests}")]
        if replies and (result := requester.api_result(replies[0])):
            return result
        self.close()
        self.addresses.rotate()
        time.sleep(requester.PAUSE_AFTER_REFUSAL_SECONDS)
        return None

    def close(self):
        if self.connection:
            self.connection.close()
        self.connection = None


def wait_for(what, attempt):
    deadline = time.monotonic() + PATIENCE_SECONDS
    while not (result := attempt()):
        if time.monotonic() > deadline:
            raise Unavailable(what)
        time.sleep(0.5)
    return result


class Run:
    """A stream with a replica on each server, its publisher, and the steps from which the schedules are made."""

    def __init__(self, running):
        self.running, self.client = running, Client(running.clients)
        self.all = range(len(running.clients))
        self.acknowledged = 0

    def store(self, number):
        return self.running.directory / str(number)

    def create_stream(self):
        config = {"name": "S", "num_replicas": len(self.all)}
        wait_for("no stream was created", lambda: self.client.request("$JS.API.STREAM.CREATE.S", config))
        for _ in range(OLD_MESSAGES):
            wait_for("no acknowledgement", lambda: self.publish_next(self.client))
        time.sleep(CALM_SECONDS)
        # The kernel would have written an old stream back, whatever the server syncs.
        subprocess.run(["sync", "--file-system", *map(self.store, self.all)], check=True)

    def publish_next(self, client):
        result = client.request("S", payload(self.acknowledged), message_id=self.acknowledged)
        self.acknowledged += result is not None
        return result

    @contextlib.contextmanager
    def publishing(self):
        ended, client = threading.Event(), Client(self.running.clients)

        def publish():
            with contextlib.closing(client):
                while not ended.wait(PUBLISH_INTERVAL_SECONDS):
                    self.publish_next(client)

        with concurrent.futures.ThreadPoolExecutor(1) as pool:
            publisher = pool.submit(publish)
            try:
                yield
            finally:
                ended.set()
                publisher.result()

    def calm(self):
        """Waits until publishing works, and then for CALM_SECONDS."""
        before = self.acknowledged
        wait_for("no acknowledgement", lambda: self.acknowledged > before + 1)
        time.sleep(CALM_SECONDS)

    def info(self):
        return wait_for("no stream info", lambda: self.client.request("$JS.API.STREAM.INFO.S"))

    def leader(self):
        if len(self.all) == 1:
            return 0
        return int(wait_for("no leader", lambda: self.info()["cluster"].get("leader")).removeprefix("n"))

    def follower(self):
        return (self.leader() + 1) % len(self.all)

    def signal(self, how, *numbers):
        for number in numbers:
            self.running.processes[number].send_signal(how)

    def kill(self, *numbers):
        self.signal(signal.SIGSTOP, *numbers)
        for number in numbers:
            self.running.stop(number, signal.SIGKILL)

    def cut_power(self, *numbers):
        self.kill(*numbers)
        for store in map(self.store, numbers):
            witness = store / "unsynced"
            witness.write_text("lost with the power")
            directory = os.open(store, os.O_RDONLY)
            fcntl.ioctl(directory, EXT4_IOC_SHUTDOWN, struct.pack("I", EXT4_GOING_FLAGS_NOLOGFLUSH))
            os.close(directory)
            unmount(store)
            mount(store)
            if witness.exists() and witness.read_text():
                raise SystemExit("the power loss has kept an unsynced file")
            witness.unlink(missing_ok=True)

    def start(self, *numbers):
        for number in numbers:
            self.running.launch(number, self.running.processes[number].args[0])

    def read_replica(self, number):
        """Makes a replica the leader, and returns the fingerprints of its messages by sequence."""

        def leads():
            if self.leader() == number:
                return True
            self.client.request("$JS.API.STREAM.LEADER.STEPDOWN.S", {"placement": {"preferred": f"n{number}"}})
            return False

        def accepts(reply):
            if result := requester.api_result(reply):
                messages[result["message"]["seq"]] = fingerprint(base64.b64decode(result["message"].get("data", "")))
                return True
            return not reply.headers and json.loads(reply.data)["error"]["err_code"] == NO_MESSAGE_FOUND

        def get(sequence):
            reader.publish("$JS.API.STREAM.MSG.GET.S", {"seq": sequence}, sequence)

        messages = {}
        wait_for("a replica cannot lead", leads)
        with requester.Connection(self.running.clients[number], PATIENCE_SECONDS) as reader:
            reader.for_each(f"reading n{number}", range(1, self.info()["state"]["last_seq"] + 1), get, accepts, in_flight=16)
        return messages if self.leader() == number else self.read_replica(number)


def all_fail(fault):
    def schedule(run):
        fault(run, *run.all)
        run.start(*run.all)

    return schedule


def leaders_fail(fault):
    def schedule(run):
        for _ in range(3):
            leader = run.leader()
            fault(run, leader)
            run.start(leader)
            run.calm()

    return schedule


def leader_pauses(run):
    leader = run.leader()
    run.signal(signal.SIGSTOP, leader)
    run.calm()
    run.signal(signal.SIGCONT, leader)


def leader_loses_power_while_a_follower_is_down(run):
    leader = run.leader()
    lagging, current = (number for number in run.all if number != leader)
    run.kill(lagging)
    run.calm()
    run.signal(signal.SIGSTOP, current)
    run.cut_power(leader)
    run.start(leader, lagging)
    run.calm()
    run.signal(signal.SIGCONT, current)


def follower_is_damaged(damage):
    def schedule(run):
        follower = run.follower()
        run.running.stop(follower)
        damage(run.store(follower) / "jetstream")
        run.start(follower)

    return schedule


def old_block(directory):
    return directory / "$G/streams/S/msgs/2.blk"


def flip_bit(directory):
    content = bytearray(old_block(directory).read_bytes())
    content[OLD_BYTES * 3 // 2] ^= 1
    old_block(directory).write_bytes(content)


# The number of replicas, the title and the steps of each schedule.
SCHEDULES = [
    (1, "The server is killed", all_fail(Run.kill)),
    (1, "The server loses power", all_fail(Run.cut_power)),
    (3, "No fault", Run.calm),
    (3, "The leader is killed, three times", leaders_fail(Run.kill)),
    (3, "The leader is paused until it is replaced", leader_pauses),
    (3, "All servers are killed", all_fail(Run.kill)),
    (3, "The leader loses power, three times", leaders_fail(Run.cut_power)),
    (3, "The leader loses power while one follower is behind and the other is paused", leader_loses_power_while_a_follower_is_down),
    (3, "All servers lose power", all_fail(Run.cut_power)),
    (3, "A follower restarts with an empty disk", follower_is_damaged(shutil.rmtree)),
    (3, "A follower restarts without an old block file", follower_is_damaged(lambda directory: old_block(directory).unlink())),
    (3, "A follower restarts with a flipped bit in an old message", follower_is_damaged(flip_bit)),
]


@dataclasses.dataclass
class Outcome:
    """The sums of several runs. `unavailable` has the reason for each run that could not be counted."""

    acknowledged: int = 0
    lost: int = 0
    duplicated: int = 0
    diverged: int = 0
    unavailable: list = dataclasses.field(default_factory=list)

    def add(self, acknowledged, replicas):
        stored = {message for replica in replicas for message in replica.values()}
        self.acknowledged += acknowledged
        self.lost += sum(fingerprint(payload(number)) not in stored for number in range(acknowledged))
        self.duplicated += max(len(replica) - len(set(replica.values())) for replica in replicas)
        self.diverged += sum(len({replica.get(sequence) for replica in replicas}) > 1 for sequence in set().union(*replicas))

    def is_clean(self):
        return not (self.lost or self.duplicated or self.diverged or self.unavailable)

    def __str__(self):
        counts = f"{self.lost:,} / {self.duplicated:,} / {self.diverged:,}"
        parts = [f"{counts if self.is_clean() else f'**{counts}**'} of {self.acknowledged:,}"] if self.acknowledged else []
        parts += (f"**{runs} not counted:** {reason}" for reason, runs in collections.Counter(self.unavailable).items())
        return "; ".join(parts)


def measure(binary, jetstream, replicas, schedule, runs):
    outcome = Outcome()
    for _ in range(runs):
        with servers.start(binary, f"r{replicas}", jetstream, prepare_store=own_file_system) as running:
            run = Run(running)
            run.create_stream()
            try:
                with run.publishing():
                    run.calm()
                    schedule(run)
                    run.calm()
                outcome.add(run.acknowledged, [run.read_replica(number) for number in run.all])
            except Unavailable as reason:
                outcome.unavailable.append(str(reason))
            run.client.close()
    return outcome


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("go", help="the binary of the Go server")
    parser.add_argument("--ours", default=BUILD / "release/nats-server", help="the binary of this server")
    parser.add_argument("--build", help="describes that binary in the report; by default the current commit")
    parser.add_argument("--runs", type=int, default=3, help="how often each schedule runs on each server")
    parser.add_argument("--only", default="", help="runs the schedules whose titles contain this text, and writes no report")
    options = parser.parse_args()
    if os.geteuid() != 0:
        parser.error("mounting file systems needs root")
    make_mounts_private()
    build = options.build or subprocess.check_output(["git", "-C", HERE, "describe", "--always", "--dirty"], text=True).strip()
    go = subprocess.check_output([options.go, "--version"], text=True).split()[-1]

    contenders = [(options.ours, ""), (options.go, ""), (options.go, "sync_interval: always")]
    rows, is_clean = [], True
    for replicas, title, schedule in SCHEDULES:
        if options.only in title:
            with concurrent.futures.ThreadPoolExecutor(len(contenders)) as pool:
                started = [pool.submit(measure, *contender, replicas, schedule, options.runs) for contender in contenders]
            outcomes = [future.result() for future in started]
            is_clean &= outcomes[0].is_clean()
            rows.append(f"| {replicas} | {title} | {' | '.join(map(str, outcomes))} |")
            print(rows[-1], flush=True)
    if not rows:
        parser.error(f"no schedule has {options.only!r} in its title")
    if not options.only:
        template = (HERE / "faults.template").read_text()
        report = template.format(go=go, build=build, date=time.strftime("%F"), runs=options.runs, rows="\n".join(rows))
        (HERE / "FAULTS.md").write_text(report)
    return 0 if is_clean else 1


if __name__ == "__main__":
    raise SystemExit(main())
