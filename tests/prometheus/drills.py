"""Provokes each kind of problem on real servers, and follows docs/runbook.md to end it.

    drills.py [DRILL]...

Each problem must appear on the status page, in both system requests, in the log and as an alert in a real Prometheus, and
leave them all again. The drills mostly wait, so they run side by side, each with its own servers. RUNBOOK_SLOW=1 adds the
one that waits ten minutes for the first comparison of replicas. RUNBOOK_AT_ONCE=4 is for a busy machine.
"""

import json
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
import traceback
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

from checks import PACKAGING, RULES, eventually, get
from launcher import ServerProcess, reserve_port

INTRODUCTION, *PARTS = re.split(r"(?m)^## (\w+)$", (PACKAGING.parent / "docs/runbook.md").read_text())
SECTIONS = dict(zip(PARTS[::2], PARTS[1::2]))
ACCOUNTS = """
    accounts {
      SYS { users: [{ user: admin, password: secret }] }
      A { jetstream: { max_file: -1 }, users: [{ user: a, password: secret }] }
      B { jetstream: enabled, users: [{ user: b, password: secret }] }
    }
    system_account: SYS, no_auth_user: a, authorization { timeout: 60 }
"""
# Runs a command with a small disk of its own at the directory in its first argument.
ON_SMALL_DISK = ["unshare", "-rm", "sh", "-c", 'mkdir -p "$0" && mount -t tmpfs -o size=16m disk "$0" && exec "$@"']


class Skipped(Exception):
    pass


class Server:
    def __init__(self, site, name):
        self.name, self.directory, self.process, self.wrapper = name, site.directory, None, []
        self.client, self.http, self.link = (reserve_port(site.stack) for _ in range(3))
        self.store, self.config, self.log = (site.directory / f"{name}{end}" for end in ("", ".conf", ".log"))
        self.config.write_text(f"""
            server_name: {name}, server_tags: [{name}], listen: "127.0.0.1:{self.client}", http: "127.0.0.1:{self.http}"
            jetstream {{ store_dir: "{self.store}", max_file_store: 1GB, shards: 2 }}
            {ACCOUNTS}""")
        site.stack.callback(self.kill)

    def edit(self, old, new):
        assert old in self.config.read_text()
        self.config.write_text(self.config.read_text().replace(old, new))

    def add(self, text):
        self.config.write_text(f"{self.config.read_text()}\n{text}\n")

    def stream_directory(self, stream="S"):
        return self.store / "jetstream/A/streams" / stream

    def start(self):
        if not self.process or self.process.poll() is not None:
            self.process = ServerProcess(["-c", self.config], self.log, wrapper=self.wrapper, cwd=self.directory)
        eventually(f"{self.name} to start", lambda: get(self.http, "/healthz?js-server-only=true"))

    def stop(self):
        # As systemd does.
        self.process.terminate()
        self.process.send_signal(signal.SIGCONT)
        self.process.wait(60)

    def restart(self):
        self.stop()
        self.start()

    def reload(self):
        self.process.send_signal(signal.SIGHUP)

    def kill(self):
        if self.process:
            self.process.kill()
            self.process.wait()

    def request(self, subject, body="", user="a", before=""):
        body = body if isinstance(body, str) else json.dumps(body)
        login = json.dumps({"verbose": False, "user": user, "pass": "secret"})
        inbox = f"_INBOX.{os.urandom(8).hex()}"
        with socket.create_connection(("127.0.0.1", self.client), timeout=20) as connection:
            text = f"CONNECT {login}\r\nSUB {inbox} 1\r\n{before}PUB {subject} {inbox} {len(body)}\r\n{body}\r\n"
            connection.sendall(text.encode())
            lines = connection.makefile()
            assert any(line.startswith("MSG") for line in lines), "the connection has closed"
            return json.loads(next(lines))

    def succeed(self, subject, body="", **options):
        def attempt():
            reply = self.request(subject, body, **options)
            assert "error" not in reply, reply
            return reply

        return eventually(subject, attempt)

    def create(self, name="S", **config):
        return self.succeed(f"$JS.API.STREAM.CREATE.{name}", {"name": name, **config})

    def create_consumer(self, **config):
        config = {"durable_name": "C", "ack_policy": "explicit", **config}
        return self.succeed("$JS.API.CONSUMER.CREATE.S.C", {"stream_name": "S", "config": config})

    def publish(self, count, body="1"):
        self.succeed("S", body, before=f"PUB S {len(body)}\r\n{body}\r\n" * (count - 1))

    def publish_until_refused(self, size):
        assert any("error" in self.succeed_or_refuse("1" * size) for _ in range(1000)), "nothing is refused"

    def succeed_or_refuse(self, body):
        return eventually("a reply to a publish", lambda: self.request("S", body))

    def wait_for_messages(self, stream, count):
        def attempt():
            assert self.succeed(f"$JS.API.STREAM.INFO.{stream}")["state"]["messages"] == count

        eventually(f"{count} messages in {stream}", attempt)

    def problems(self, user, through=None):
        """This server's list, for a client of this server or of another."""
        subject = "$SYS.REQ.SERVER.PING.PROBLEMZ" if user == "admin" else "$SYS.REQ.ACCOUNT.PING.STATZ"
        return (through or self).succeed(subject, {"problems": True, "server_name": self.name}, user=user)["data"]["problems"]

    def wait_for_log(self, text):
        def attempt():
            assert text in self.log.read_text()

        eventually(f"{text!r} in the log", attempt)

    def page(self):
        return json.loads(get(self.http, "/statusz?list=problems"))


class Site:
    """The servers of one drill. `viewer` is the one that is asked for problems, and that `nats` connects to."""

    def __init__(self, stack, directory, prometheus):
        self.stack, self.directory, self.prometheus = stack, directory, prometheus
        self.servers, self.viewer, self.seen, self.followed = [], None, {}, set()
        directory.mkdir()

    def plan(self, count, clustered):
        self.servers = [Server(self, f"n{n}") for n in range(count)]
        self.viewer = self.servers[0]
        routes = json.dumps([f"nats://127.0.0.1:{server.link}" for server in self.servers])
        for server in self.servers if clustered else []:
            server.add(f'cluster {{ name: c, listen: "127.0.0.1:{server.link}", routes: {routes} }}')

    def start(self):
        for server in self.servers:
            server.start()
        self.wait_until_ready()

    def wait_until_ready(self):
        for server in self.servers:
            eventually(f"{server.name} to be ready", lambda: get(server.http, "/healthz"))

    def run(self, command, attempts=3, **variables):
        environment = {
            "PATH": f"{Path(os.environ['NATS_CLI_BIN']).parent}:{os.environ['PATH']}", "HOME": str(self.directory),
            "NATS_URL": f"127.0.0.1:{self.viewer.client}", "NATS_TIMEOUT": "20s", "MONITOR": f"127.0.0.1:{self.viewer.http}",
            "BACKUP": "backup", "KEY_FILE": "key.pem", **variables,
        }
        done = subprocess.run(
            ["bash", "-euo", "pipefail", "-c", command], cwd=self.directory, env=environment, timeout=60,
            stdin=subprocess.DEVNULL, capture_output=True, text=True,
        )
        # A starved `nats` subscribes to a backup later than the two seconds for which a server waits.
        if "snapshot failed: context canceled" in done.stderr and attempts > 1:
            return self.run(command, attempts - 1, **variables)
        assert done.returncode == 0, f"{command}\n{done.stdout[-500:]}{done.stderr}"
        return done.stdout

    def follow(self, kind, *servers):
        """Runs the commands of a section; those of systemctl on these servers."""
        fields = {name.upper(): self.seen[kind].get(name, "") for name in ("stream", "consumer", "item")}
        for command in commands(SECTIONS[kind]):
            if verb := re.fullmatch(r"systemctl (\w+) nats-server", command):
                for server in servers or [self.viewer]:
                    getattr(server, verb[1])()
            else:
                self.run(command, **fields)
        self.followed.add(kind)

    def alerts(self):
        alerts = json.loads(get(self.prometheus, "/api/v1/alerts"))["data"]["alerts"]
        own = [it for it in alerts if it["labels"].get("drill") == self.directory.name and it["state"] == "firing"]
        return [it["labels"] | it["annotations"] for it in own]

    def wait_for(self, where, read, is_listed, **fields):
        def attempt():
            listed = read()
            found = matching(listed, **fields)
            if bool(found) != is_listed:
                # Many drills poll at the same time.
                time.sleep(0.5)
                raise AssertionError(listed)
            return found and found[0]

        return eventually(f"{fields} to {'appear in' if is_listed else 'leave'} {where}", attempt)

    def wait_for_page(self, is_listed, **fields):
        return self.wait_for("the page", lambda: self.viewer.page()["problems"]["rows"], is_listed, **fields)

    def expect(self, kind, among=(), provoke=lambda: None, **fields):
        """Waits until a problem is shown everywhere at once, and to no other account.

        A problem that moves with a leader may be on any server of `among`, which becomes the viewer. One that can end by
        itself needs `provoke`, which runs before each look.
        """
        servers = among or [self.viewer]

        def attempt():
            # Many drills poll at the same time.
            time.sleep(0.5)
            provoke()
            problem = first([it for server in servers for it in server.problems("admin")], kind=kind, **fields)
            self.viewer = next(server for server in servers if server.name == problem["server"])
            alert = first(self.alerts(), kind=kind)

            page = self.viewer.page()
            # The page shows what an offline server takes away as part of that server's problem.
            affected = [it for row in page["problems"]["rows"] for it in row.get("affected", [])]
            place = {name: problem[name] for name in ("stream", "consumer") if name in problem}
            if not (kind.endswith("_unavailable") and matching(affected, unavailable=True, **place)):
                first(page["problems"]["rows"], id=problem["id"])
            if problem["owner"] == "account":
                get(self.viewer.http, "/healthz")

            lists = [self.viewer.problems("a", through=server) for server in servers]
            assert "account" not in problem or all(matching(it, id=problem["id"]) for it in lists), lists
            return problem, alert, page, sum(lists, [])

        problem, alert, page, own = eventually(f"{kind} to be shown everywhere", attempt)
        self.seen[kind] = problem
        self.viewer.wait_for_log(f"Problem {kind} of ")
        assert page["level"] in (problem["severity"], "critical")
        assert all(alert[name] == problem[name] for name in ("severity", "owner", "runbook")), alert
        assert alert["description"] == problem["action"] and f"`{alert['alertname']}`" in SECTIONS[kind], alert

        # What must never happen gets no second attempt.
        assert own == matching(own, account="A"), own
        assert not any("detail" in it or "streams/" in str(it) or str(self.directory) in str(it) for it in own), own
        assert self.viewer.problems("b") == []
        return problem

    def expect_end(self, kind):
        self.wait_for("PROBLEMZ", lambda: self.viewer.problems("admin"), False, kind=kind)
        self.wait_for_page(False, kind=kind)
        self.wait_for("the alerts", self.alerts, False, kind=kind)


def matching(rows, **fields):
    return [row for row in rows if fields.items() <= row.items()]


def first(rows, **fields):
    found = matching(rows, **fields)
    assert found, f"no {fields} in {rows}"
    return found[0]


def commands(text):
    return "".join(re.findall(r"(?s)```sh\n(.*?)```", text)).splitlines()


DRILLS = {}


def drill(*kinds, servers=1, clustered=False):
    """Registers a function that provokes these kinds, or that of its own name, and follows their sections."""

    def register(function):
        DRILLS[function.__name__] = (function, set(kinds or [function.__name__]), servers, clustered)

    return register


@drill()
def stream_limit(site, server):
    site.start()
    server.create(max_msgs=2, discard="new")
    server.publish_until_refused(1)
    site.expect("stream_limit", stream="S")
    for command in commands(INTRODUCTION):
        assert "stream_limit" in site.run(command, NATS_TIMEOUT="5s")
    subject = f"$SYS.REQ.SERVER.{json.loads(get(server.http, '/varz'))['server_id']}.STATUSZ"
    assert server.succeed(subject, {"query": "stream=S"}, user="admin")["data"]["streams"]["rows"][0]["state"] == "failing"
    assert server.request(subject, {"query": "list=none"}, user="admin")["error"]["code"] == 400

    site.follow("stream_limit")
    site.expect_end("stream_limit")
    server.wait_for_log("Problem stream_limit of stream 'A > S' has ended")
    server.publish(1)


@drill("stream_limit")
def a_full_stream_does_not_blame_its_source(site, server):
    site.start()
    server.create()
    server.publish(3)
    server.create("COPY", sources=[{"name": "S"}], max_msgs=2, discard="new")
    site.expect("stream_limit", stream="COPY")
    # A wrong report about COPY would come before this one.
    server.create("LATER", mirror={"name": "NONE"})
    site.wait_for_page(True, kind="origin_unreachable", stream="LATER")
    assert [it["kind"] for it in server.problems("a") if it["stream"] == "COPY"] == ["stream_limit"]
    site.follow("stream_limit")
    server.wait_for_messages("COPY", 3)


@drill()
def account_limit(site, server):
    server.edit("max_file: -1", "max_file: 1MB")
    site.start()
    server.create()
    server.publish_until_refused(200_000)
    site.expect("account_limit", stream="S")
    site.follow("account_limit")
    server.publish(1, "1" * 200_000)


@drill()
def server_limit(site, server):
    server.edit("1GB", "1MB")
    site.start()
    server.create()
    server.publish_until_refused(200_000)
    site.expect("server_limit", stream="S")
    server.edit("1MB", "1GB")
    site.follow("server_limit")
    server.publish(1)


def fill_disks(site, *servers):
    if subprocess.run([*ON_SMALL_DISK, site.directory / "trial", "true"], capture_output=True).returncode:
        raise Skipped("this user cannot mount a small disk")
    for server in servers:
        server.wrapper = [*ON_SMALL_DISK, server.store]
    site.start()
    site.viewer.create(num_replicas=len(servers))
    # A leader whose write fails steps down, and a log that is compacted makes room.
    site.expect("disk_full", among=servers, provoke=lambda: site.viewer.publish_until_refused(100_000), stream="S")
    site.follow("disk_full")
    site.viewer.publish(1, "1" * 100_000)


@drill("disk_full")
def one_full_disk(site, server):
    fill_disks(site, server)


@drill("disk_full", servers=3, clustered=True)
def three_full_disks(site, *servers):
    fill_disks(site, *servers)


@drill()
def store_failed(site, server):
    site.start()
    server.create()
    server.publish(3)
    server.stop()
    # Unlike a wrong mode, this also stops root.
    file = server.stream_directory() / "meta.inf"
    saved = file.rename(site.directory / "saved")
    file.mkdir()
    server.start()
    assert "streams/S" in site.expect("store_failed", stream="S")["detail"]

    file.rmdir()
    saved.rename(file)
    site.follow("store_failed")
    server.wait_for_messages("S", 3)


def read_a_bad_block(site, server, make, **fields):
    site.start()
    # Three small blocks, of which a start does not read the second.
    server.create(max_bytes=100_000, duplicate_window=10**8)
    server.publish(80, "1" * 1000)
    server.create_consumer()
    server.stop()
    time.sleep(0.1)  # The duplicate window.
    server.start()
    block = server.stream_directory() / "msgs/2.blk"
    saved = block.rename(site.directory / "saved")
    make(block)
    client = site.stack.enter_context(socket.create_connection(("127.0.0.1", server.client)))
    client.sendall(b"CONNECT {}\r\nSUB inbox 1\r\nPUB $JS.API.CONSUMER.MSG.NEXT.S.C inbox 2\r\n80\r\n")
    site.expect("store_failed", **fields)

    server.kill()
    block.rename(site.directory / "bad")
    saved.rename(block)
    site.follow("store_failed")
    server.succeed("$JS.API.STREAM.MSG.GET.S", {"seq": 40})


@drill("store_failed")
def a_block_cannot_be_read(site, server):
    read_a_bad_block(site, server, os.mkdir, stream="S")


@drill("store_failed")
def the_disk_hangs(site, server):
    read_a_bad_block(site, server, os.mkfifo, cause="Its disk does not answer.")


def zero_a_page(server):
    with open(server.stream_directory() / "msgs/1.blk", "r+b") as block:
        block.seek(8192)
        block.write(bytes(4096))


@drill()
def messages_lost(site, server):
    site.start()
    server.create()
    server.publish(50, "1" * 1000)
    server.create_consumer()
    site.run("nats backup stream S backup")
    server.stop()
    zero_a_page(server)
    server.start()
    server.request("$JS.API.CONSUMER.MSG.NEXT.S.C")
    site.expect("messages_lost", stream="S", cause="Damage has destroyed 5 of the messages from 8 to 12.")
    server.wait_for_log("stream 'A > S': Message block 1.blk is damaged")
    site.follow("messages_lost")
    server.wait_for_messages("S", 50)


@drill(servers=3, clustered=True)
def stream_emptied(site, server, *_):
    """The replica that the same server finds damaged is no loss."""
    site.start()
    server.create("ALONE", placement={"tags": [server.name]})
    server.create(num_replicas=3)
    server.publish(50, "1" * 1000)

    def is_stored():
        assert json.loads(get(server.http, "/jsz"))["messages"] == 50

    eventually("a current replica", is_stored)
    server.stop()
    shutil.rmtree(server.stream_directory("ALONE"))
    zero_a_page(server)
    (server.stream_directory() / "msgs/index.db").unlink()
    server.start()
    site.expect("stream_emptied", stream="ALONE")
    eventually("a repaired replica", is_stored)
    assert not re.search("Recovery lost|are lost$|messages_lost", server.log.read_text(), re.M)
    site.follow("stream_emptied")


@drill(servers=2, clustered=True)
def stream_set_aside(site, server, other):
    site.start()
    server.create(num_replicas=2)
    server.publish(1)
    server.stop()
    other.stop()
    shutil.rmtree(server.store / "jetstream/SYS/_js_")
    shutil.rmtree(other.store)
    site.start()
    site.expect("stream_set_aside")
    site.follow("stream_set_aside")


@drill(servers=4)
def foreign_cluster(site, *servers):
    sides = {"left": servers[:2], "right": servers[2:]}
    for name, side in sides.items():
        routes = json.dumps([f"nats://127.0.0.1:{server.link}" for server in side])
        for server in side:
            server.add(f'cluster {{ name: {name}, listen: "127.0.0.1:{server.link}", routes: {routes} }}')
    site.start()

    def have_ids():
        records = [server.store / "jetstream/SYS/_js_/members.json" for server in servers]
        assert all(record.exists() and json.loads(record.read_text())["cluster_id"] for record in records)

    eventually("cluster ids", have_ids)
    # A cluster without streams would join the other.
    for name, side in sides.items():
        side[0].create(name.upper())
    ports = {server: reserve_port(site.stack) for server in servers}
    remotes = json.dumps([{"name": name, "url": f"nats://127.0.0.1:{ports[side[0]]}"} for name, side in sides.items()])
    for name, side in sides.items():
        for server in side:
            server.add(f'gateway {{ name: {name}, listen: "127.0.0.1:{ports[server]}", gateways: {remotes} }}')
            server.restart()
    site.expect("foreign_cluster")
    site.wait_until_ready()
    for server in servers:
        server.edit("gateway {", "# gateway {")
    site.follow("foreign_cluster", *servers)


@drill("jetstream_stopped", servers=3, clustered=True)
def a_running_server_is_removed(site, server, _, removed):
    site.start()
    server.succeed("$JS.API.SERVER.REMOVE", {"peer": removed.name}, user="admin")
    site.viewer = removed
    site.expect("jetstream_stopped")
    site.viewer = server
    site.follow("jetstream_stopped", removed)
    get(removed.http, "/healthz?js-enabled-only=true")


@drill("stream_emptied", servers=3, clustered=True)
def the_only_server_of_a_stream_is_removed(site, heir, _, removed):
    heir.edit("[n0]", "[n0, n2]")
    site.start()
    host = heir.create(placement={"tags": ["n2"]})["cluster"]["leader"]
    if host == heir.name:
        heir, removed = removed, heir
    removed.kill()
    heir.succeed("$JS.API.SERVER.REMOVE", {"peer": host}, user="admin")
    site.viewer = heir
    site.expect("stream_emptied", cause=f"Its messages were only on {host}.")
    site.follow("stream_emptied")


@drill(servers=3, clustered=True)
def replica_differs(site, *servers):
    if os.environ.get("RUNBOOK_SLOW") != "1":
        raise Skipped("it needs RUNBOOK_SLOW=1")
    other = Server(site, "other")
    other.start()
    site.start()
    for server, body in [(other, "2"), (site.viewer, "1")]:
        server.create(num_replicas=1 if server is other else 3)
        server.publish(5, body)
        site.wait_until_ready()
        server.stop()
    shutil.rmtree(site.viewer.stream_directory() / "msgs")
    shutil.copytree(other.stream_directory() / "msgs", site.viewer.stream_directory() / "msgs")
    servers[1].publish(1)
    site.viewer.start()
    time.sleep(590)
    # Leaders spread after a restart, so the server with the wrong copy might lead.
    assert servers[1].succeed("$JS.API.STREAM.INFO.S")["cluster"]["leader"] != site.viewer.name
    site.expect("replica_differs", stream="S")
    site.viewer.create_consumer(num_replicas=3)
    site.follow("replica_differs")
    assert site.viewer.succeed("$JS.API.CONSUMER.INFO.S.C")["config"]["num_replicas"] == 3
    eventually("a new leader", lambda: site.run("nats stream cluster step-down S --preferred n0 --force"))
    assert site.viewer.succeed("$JS.API.STREAM.MSG.GET.S", {"seq": 1})["message"]["data"] == "MQ=="


@drill("server_offline", "stream_unavailable", "consumer_unavailable", servers=3, clustered=True)
def one_server_is_killed(site, *servers):
    site.start()
    site.viewer.create(num_replicas=3)
    host = int(site.viewer.create_consumer(num_replicas=1)["cluster"]["leader"][1:])
    killed, site.viewer = servers[host], servers[host - 1]
    killed.create("ALONE", placement={"tags": [killed.name]})
    killed.kill()
    site.expect("server_offline", item=killed.name)
    site.expect("stream_unavailable", stream="ALONE")
    site.expect("consumer_unavailable", consumer="C")
    site.wait_for("the page", lambda: [site.viewer.page()["problems"]], True, total=1)
    site.wait_for("PROBLEMZ", lambda: site.viewer.problems("admin"), False, kind="stream_degraded")
    for kind in site.seen:
        site.follow(kind, killed)


@drill(servers=4, clustered=True)
def stream_degraded(site, server, other, lost, new):
    """The leader kept reporting the replaced server."""
    for each in (server, other, lost):
        each.edit(f', "nats://127.0.0.1:{new.link}"', "")
        each.start()
    server.create(num_replicas=3)
    lost.kill()
    server.succeed("$JS.API.SERVER.REMOVE", {"peer": lost.name}, user="admin")
    site.expect("stream_degraded", stream="S")
    site.follow("stream_degraded", new)
    server.publish(1)
    for each in (server, other, new):
        site.wait_for("PROBLEMZ", lambda: each.problems("admin"), False)


@drill()
def jobs_discarded(site, server):
    site.start()
    server.create(retention="workqueue", max_msgs=2)
    server.publish(5)
    assert site.expect("jobs_discarded", stream="S")["cause"].endswith(": 3.")
    site.follow("jobs_discarded")


def log_in(server, user, password, then=""):
    """Sends a login and some commands, and waits for the first answer."""
    login = json.dumps({"verbose": False, "user": user, "pass": password})
    with socket.create_connection(("127.0.0.1", server.client), timeout=20) as connection:
        connection.sendall(f"CONNECT {login}\r\n{then}PING\r\n".encode())
        any(line.startswith(("PONG", "-ERR")) for line in connection.makefile())


def refuse_a_client(server):
    """Opens connections until one is refused, and closes them."""
    with ExitStack() as stack:
        for _ in range(20):
            connection = stack.enter_context(socket.create_connection(("127.0.0.1", server.client), timeout=20))
            connection.sendall(b'CONNECT {"verbose":false,"user":"a","pass":"secret"}\r\nPING\r\n')
            answer = next(line for line in connection.makefile() if not line.startswith("INFO"))
            if "connections exceeded" in answer:
                return
    raise AssertionError("nothing is refused")


@drill()
def connection_limit(site, server):
    server.add("max_connections: 5")
    site.start()
    eventually("a refusal", lambda: refuse_a_client(server))
    site.expect("connection_limit")
    assert "gnatsd_varz_refused_connections_server_limit" in get(server.http, "/metrics")
    server.edit("max_connections: 5", "max_connections: 50")
    site.follow("connection_limit")


@drill()
def account_connection_limit(site, server):
    server.edit("A { jetstream", "A { limits { max_connections: 5 }, jetstream")
    site.start()
    refuse_a_client(server)
    site.expect("account_connection_limit", account="A")
    server.edit("max_connections: 5", "max_connections: 50")
    site.follow("account_connection_limit")


@drill()
def oidc_keys_missing(site, server):
    # This server's monitoring port stands for a provider that serves no keys.
    issuer = f"http://127.0.0.1:{server.http}"
    server.edit("timeout: 60", f'timeout: 60, oidc {{ issuer: "{issuer}", audience: nats, rules: [{{ account: A }}] }}')
    site.start()
    site.expect("oidc_keys_missing", item=issuer)
    server.wait_for_log("Could not fetch OIDC keys")
    assert json.loads(get(server.http, "/healthz"))["status"] == "ok"

    keys = site.directory / "keys.json"
    keys.write_text(json.dumps({"keys": [{"kty": "OKP", "crv": "Ed25519", "x": "A" * 43}]}))
    server.edit("audience: nats", f'audience: nats, jwks_file: "{keys}"')
    server.reload()
    site.follow("oidc_keys_missing")


@drill()
def reload_failed(site, server):
    site.start()
    server.add("no_such_option: 1")
    server.reload()
    site.expect("reload_failed")
    server.edit("no_such_option: 1", "")
    site.follow("reload_failed")


@drill()
def remote_storage_failing(site, server):
    bucket = site.directory / "bucket"
    server.edit("shards: 2", f'shards: 2, remote_storage {{ url: "{bucket}" }}')
    site.start()
    server.create(metadata={"remote_after": "1s"})
    assert "unavailable" in site.expect("remote_storage_failing", stream="S")["cause"]
    bucket.mkdir()
    site.follow("remote_storage_failing")


@drill()
def audit_lines_dropped(site, server):
    server.add('audit_log: "/dev/full"')
    site.start()
    site.expect("audit_lines_dropped")
    server.edit("/dev/full", "audit")
    site.follow("audit_lines_dropped")


@drill("audit_incomplete", "sender_unverified", "policies_differ", servers=2, clustered=True)
def a_server_lacks_the_settings_of_another(site, first_server, other):
    def configure(server):
        server.add(f"audit_log: audit-{server.name}")
        server.edit("B { jetstream", 'B { sender_header: ["orders.>"], jetstream')
        server.edit("shards: 2", 'shards: 2, policies: [{ consumer: "*", metadata { nak_backoff: "1s" } }]')

    configure(first_server)
    site.start()
    site.expect("audit_incomplete", item=other.name)
    site.expect("sender_unverified", item=other.name)
    site.expect("policies_differ", item=other.name)
    configure(other)
    site.follow("audit_incomplete", other)
    site.follow("sender_unverified", other)
    site.follow("policies_differ", other)


@drill("declared_stream_differs", "declared_stream_missing")
def a_declared_stream_is_edited_and_deleted(site, server):
    file = site.directory / "S.json"
    file.write_text('{"name": "S"}')
    server.edit("shards: 2", 'shards: 2, declared: [{ account: A, file: "S.json" }]')
    site.start()
    server.succeed("$JS.API.STREAM.UPDATE.S", {"name": "S", "max_msgs": 5})
    site.expect("declared_stream_differs", stream="S")
    file.write_text('{"name": "S", "max_msgs": 5}')
    site.follow("declared_stream_differs")
    site.expect_end("declared_stream_differs")

    server.succeed("$JS.API.STREAM.DELETE.S")
    site.expect("declared_stream_missing", stream="S")
    site.follow("declared_stream_missing")


@drill()
def messages_exhausted(site, server):
    site.start()
    server.create()
    server.create_consumer(max_deliver=1, ack_wait=10**8)
    server.publish(3)
    for _ in range(3):
        server.request("$JS.API.CONSUMER.MSG.NEXT.S.C")
    site.expect("messages_exhausted", consumer="C")
    site.follow("messages_exhausted")
    server.publish(10)
    server.create_consumer(max_deliver=1, ack_wait=60 * 10**9)
    site.run("nats consumer next S C --ack --count 10")


@drill()
def deliveries_failing(site, server):
    site.start()
    server.create()
    server.create_consumer(ack_wait=10**8)
    server.publish(1)
    site.expect("deliveries_failing", provoke=lambda: server.request("$JS.API.CONSUMER.MSG.NEXT.S.C"), consumer="C")
    site.follow("deliveries_failing")
    site.run("nats consumer next S C --ack")


@drill()
def messages_missed(site, server):
    site.start()
    server.create(max_msgs=2)
    server.create_consumer()
    server.publish(5)
    assert site.expect("messages_missed", consumer="C")["cause"].endswith(": 3.")
    site.follow("messages_missed")


@drill()
def key_blocked(site, server):
    site.start()
    server.create()
    server.create_consumer(ack_wait=3600 * 10**9, metadata={"max_ack_pending_per_subject": "1"})
    server.publish(2)
    server.request("$JS.API.CONSUMER.MSG.NEXT.S.C", {"batch": 2})
    site.run("nats request -- '$JS.ACK.S.C.1.1.1.0.0' '-NAK 1h'")
    assert site.expect("key_blocked", consumer="C")["cause"].startswith("Message 1 on ")
    site.follow("key_blocked")
    site.run("nats request '$JS.ACK.S.C.1.1.1.0.0' +TERM")


@drill("publishes_refused", "requests_refused", "client_errors", "messages_dropped")
def a_client_keeps_making_mistakes(site, server):
    site.start()
    server.create(max_msg_size=1)

    def provoke():
        server.request("S", "too long")
        server.request("$JS.API.STREAM.CREATE.T", {"name": "OTHER"})
        log_in(server, "a", "wrong")
        log_in(server, "a", "secret", then="PUB $NRG.reserved 0\r\n\r\n")

    assert "10054" in site.expect("publishes_refused", provoke=provoke, stream="S")["cause"]
    assert "10056" in site.expect("requests_refused", provoke=provoke, account="A")["cause"]
    site.expect("client_errors", provoke=provoke, item="Authentication Failure")
    site.expect("messages_dropped", provoke=provoke, item="reserved_subject")
    for kind in site.seen:
        site.follow(kind)


@drill()
def callout_unanswered(site, server):
    issuer = site.run("nats auth nkey gen account --output issuer.nk >/dev/null; nats auth nkey show issuer.nk").strip()
    server.edit("timeout: 60", f"timeout: 3, auth_callout {{ issuer: {issuer}, account: A, auth_users: [admin, a, b] }}")
    site.start()

    # A service may refuse logins by not answering.
    with socket.create_connection(("127.0.0.1", server.client), timeout=20) as service:
        service.sendall(b'CONNECT {"verbose":false,"user":"a","pass":"secret"}\r\nSUB $SYS.REQ.USER.AUTH 1\r\nPING\r\n')
        assert any(line.startswith("PONG") for line in service.makefile())
        for _ in range(4):
            log_in(server, "guest", "secret")
        assert not matching(server.problems("admin"), kind="callout_unanswered")

    for _ in range(4):
        log_in(server, "guest", "secret")
    site.expect("callout_unanswered", account="A")
    site.follow("callout_unanswered")

    # A service that refuses every login has answered.
    with socket.create_connection(("127.0.0.1", server.client), timeout=20) as service:
        service.sendall(b'CONNECT {"verbose":false,"user":"a","pass":"secret"}\r\nSUB $SYS.REQ.USER.AUTH 1\r\nPING\r\n')
        lines = service.makefile()
        assert any(line.startswith("PONG") for line in lines)
        with ThreadPoolExecutor(1) as guests:
            for _ in range(10):
                guests.submit(log_in, server, "guest", "secret")
                reply = next(line for line in lines if line.startswith("MSG")).split()[3]
                service.sendall(f"PUB {reply} 0\r\n\r\n".encode())


@drill(servers=2)
def messages_not_copied(site, hub, edge):
    hub.edit("jetstream { store_dir", "jetstream { domain: hub, store_dir")
    hub.add(f'leafnodes {{ listen: "127.0.0.1:{hub.link}" }}')
    edge.edit("jetstream { store_dir", "jetstream { domain: edge, store_dir")
    edge.add(f'leafnodes {{ remotes: [{{ url: "nats://a:secret@127.0.0.1:{hub.link}", account: A }}] }}')
    site.start()
    edge.create(max_msgs=100)
    hub.create("COPY", sources=[{"name": "S", "external": {"api": "$JS.edge.API"}}])
    edge.publish(10)
    hub.wait_for_messages("COPY", 10)
    hub.stop()
    edge.publish(990)
    # `publish` sends all messages again after a timeout, so the origin may have removed more than 890.
    removed = edge.succeed("$JS.API.STREAM.INFO.S")["state"]["first_seq"] - 1
    hub.start()
    assert site.expect("messages_not_copied", stream="COPY", item="S")["cause"].endswith(f": {removed - 10}.")
    site.follow("messages_not_copied")


@drill("link_down", servers=2, clustered=True)
def a_route_is_down_without_jetstream(site, server, other):
    for each in (server, other):
        each.edit("jetstream { store_dir", "# jetstream { store_dir")
        each.edit('"nats://127.0.0.1', '"nats://localhost')
    server.start()
    site.expect("link_down", item=f"route localhost:{other.link}")
    site.follow("link_down", other)


@drill(servers=2, clustered=True)
def no_meta_leader(site, server, other):
    site.start()
    other.kill()
    site.expect("no_meta_leader")
    site.follow("no_meta_leader", other)
    server.create()


@drill(servers=2, clustered=True)
def figures_missing(site, server, other):
    for each in site.servers:
        each.edit("jetstream { store_dir", "# jetstream { store_dir")
        # Or the problem would end after seconds, with the routes.
        each.add("ping_max: 10")
    site.start()
    site.wait_for("the servers", lambda: server.page()["servers"]["rows"], True, name=other.name, state="ok")
    other.process.send_signal(signal.SIGSTOP)
    site.seen["figures_missing"] = site.wait_for_page(True, kind="figures_missing", item=other.name)
    site.wait_for("the alerts", site.alerts, True, alertname="NatsServerDown")
    site.follow("figures_missing", other)


@drill()
def server_unhealthy(site, server):
    (server.store / "jetstream/FORGOTTEN/streams").mkdir(parents=True)
    server.start()
    assert "could not be resolved" in site.expect("server_unhealthy")["detail"]
    server.edit("accounts {", "accounts {\nFORGOTTEN { jetstream: enabled }")
    site.follow("server_unhealthy")


@drill(servers=2)
def link_down(site, server, other):
    hub = reserve_port(site.stack)
    for each, peer in [(server, other), (other, server)]:
        each.edit("jetstream { store_dir", "# jetstream { store_dir")
        remote = f'{{ name: {peer.name}, url: "nats://127.0.0.1:{peer.link}" }}'
        each.add(f'gateway {{ name: {each.name}, listen: "127.0.0.1:{each.link}", gateways: [{remote}] }}')
    server.add(f'leafnodes {{ remotes: [{{ url: "nats://b:secret@127.0.0.1:{hub}", account: A }}] }}')
    other.add(f'leafnodes {{ listen: "127.0.0.1:{hub}" }}')
    server.start()
    site.expect("link_down", item="gateway n1")
    site.expect("link_down", item=f"leafnode 127.0.0.1:{hub} for A")
    site.follow("link_down", other)


def renew_route_certificate(site, server, kind, days):
    for prefix, valid in [("", days), ("new-", 90)]:
        site.run(
            f"openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=n0 -keyout {prefix}key.pem -out any.pem\n"
            f"openssl x509 -in any.pem -signkey {prefix}key.pem -days {valid} -out {prefix}cert.pem"
        )
    server.edit("jetstream { store_dir", "# jetstream { store_dir")
    server.add('cluster { name: c, listen: "127.0.0.1:-1", tls { cert_file: cert.pem, key_file: key.pem, ca_file: new-cert.pem } }')
    site.start()
    assert "for routes" in site.expect(kind, item="cert.pem")["cause"]
    site.follow(kind)


@drill()
def certificate_expiring(site, server):
    renew_route_certificate(site, server, "certificate_expiring", 1)


@drill()
def certificate_expired(site, server):
    renew_route_certificate(site, server, "certificate_expired", 0)


@drill()
def origin_unreachable(site, server):
    site.start()
    server.create()
    server.publish(3)
    site.run("nats backup stream S backup; nats stream rm S --force")
    server.create("COPY", mirror={"name": "S"})
    site.expect("origin_unreachable", stream="COPY", item="S")
    site.follow("origin_unreachable")
    server.wait_for_messages("COPY", 3)


@drill(servers=3, clustered=True)
def timestamps_ahead(site, *servers):
    library = os.environ.get("FAKETIME_LIBRARY", "")
    for server in servers:
        server.wrapper = ["env", f"LD_PRELOAD={library}", "FAKETIME=+2d", "FAKETIME_DONT_FAKE_MONOTONIC=1", "NO_FAKE_STAT=1"]
    site.start()
    if site.viewer.create(num_replicas=3)["created"][:10] <= time.strftime("%F", time.gmtime()):
        raise Skipped("libfaketime does not reach this server")
    site.viewer.publish(1)
    for server in servers:
        server.stop()
        server.wrapper = []
    site.start()
    site.expect("timestamps_ahead", among=servers, stream="S")
    site.follow("timestamps_ahead")


@drill()
def mirror_diverged(site, server):
    site.start()
    server.create()
    server.create("COPY", mirror={"name": "S"})
    server.publish(3)
    site.run("nats backup stream S backup")
    server.publish(2)
    server.wait_for_messages("COPY", 5)
    site.run("nats stream rm S --force; nats backup restore stream backup")
    site.expect("mirror_diverged", stream="COPY")
    site.follow("mirror_diverged")
    server.wait_for_messages("COPY", 3)


@drill()
def dead_letters_stuck(site, server):
    site.start()
    server.create()
    server.create_consumer(max_deliver=1, ack_wait=10**8, metadata={"dead_letter_subject": "dead.orders"})
    server.publish(1)
    server.request("$JS.API.CONSUMER.MSG.NEXT.S.C")
    site.expect("dead_letters_stuck", consumer="C")
    site.follow("dead_letters_stuck")
    server.wait_for_messages("DEAD", 1)


@drill(servers=3, clustered=True)
def ack_pending_full(site, *servers):
    """The page blamed a server that was offline at the same time."""
    site.start()
    site.viewer.create(num_replicas=3)
    leader = int(site.viewer.create_consumer(max_ack_pending=1, ack_wait=10**9)["cluster"]["leader"][1:])
    site.viewer = server = servers[leader]
    server.publish(3)
    server.request("$JS.API.CONSUMER.MSG.NEXT.S.C")
    servers[leader - 1].stop()
    problem = site.expect("ack_pending_full", among=[server, servers[leader - 2]], consumer="C")
    site.wait_for("the consumers", lambda: server.page()["consumers"]["rows"], True, state="stalled", reason=problem["title"])
    site.follow("ack_pending_full")


@drill()
def consumer_backlog(site, server):
    site.start()
    server.create(storage="memory")
    server.create_consumer()
    server.publish(10_001)
    site.expect("consumer_backlog", consumer="C")
    site.wait_for("the alerts", site.alerts, True, alertname="NatsConsumerBacklog")
    site.follow("consumer_backlog")

    kinds = set(re.findall(r'gnatsd_problems\{kind="(\w+)"', get(server.http, "/metrics")))
    assert kinds == set(SECTIONS) == set().union(*(kinds for _, kinds, *_ in DRILLS.values())), "a kind lacks a section or a drill"


def start_prometheus(stack, directory, port, sites):
    """With the shipped rules, but without the minutes that alerts wait before they fire."""
    targets = [
        {"targets": [f"127.0.0.1:{server.http}" for server in site.servers], "labels": {"drill": name}}
        for name, site in sites.items()
    ]
    (directory / "alerts.yml").write_text(re.sub(r"(?m)^ *for: .*\n", "", RULES.read_text()))
    (directory / "prometheus.yml").write_text(json.dumps({
        "global": {"scrape_interval": "3s", "evaluation_interval": "1s"},
        "rule_files": ["alerts.yml"],
        "scrape_configs": [{"job_name": "nats", "static_configs": targets}],
    }))
    arguments = ["--config.file=prometheus.yml", "--storage.tsdb.path=data", f"--web.listen-address=127.0.0.1:{port}"]
    process = subprocess.Popen(["prometheus", *arguments, "--log.level=error"], cwd=directory)
    stack.callback(process.wait)
    stack.callback(process.kill)


def last_warnings(log):
    lines = [line for line in log.read_text().splitlines() if re.search("WRN|ERR|FTL|Problem", line)]
    return "\n".join([line for line in lines if not re.search("Healthcheck|trying to connect", line)][-8:])


def run(name, site):
    """Returns "ok", "skip" or "FAIL"."""
    function, kinds, *_ = DRILLS[name]
    began = time.monotonic()
    try:
        function(site, *site.servers)
        assert site.followed == kinds
        for kind in kinds:
            site.expect_end(kind)
        result, text = "ok", f"{time.monotonic() - began:.0f} s"
    except Skipped as reason:
        result, text = "skip", reason
    except Exception:
        logs = [f"--- {log.name}\n{last_warnings(log)}" for log in sorted(site.directory.glob("*.log"))]
        result, text = "FAIL", "\n".join([traceback.format_exc(), *logs])

    for server in site.servers:
        server.kill()
    print(f"{result:4} {name}: {text}", flush=True)
    return result


def main():
    # `timeout` sends this, and the servers must still be stopped.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("timed out"))
    with tempfile.TemporaryDirectory() as directory, ExitStack() as stack:
        port = reserve_port(stack)
        sites = {name: Site(stack, Path(directory) / name, port) for name in sys.argv[1:] or DRILLS}
        for name, site in sites.items():
            site.plan(*DRILLS[name][2:])
        start_prometheus(stack, Path(directory), port, sites)
        with ThreadPoolExecutor(int(os.environ.get("RUNBOOK_AT_ONCE", len(sites)))) as threads:
            results = list(threads.map(run, sites, sites.values()))
    print(f"{results.count('ok')} passed, {results.count('FAIL')} failed, {results.count('skip')} skipped")
    return int("FAIL" in results)


if __name__ == "__main__":
    sys.exit(main())
