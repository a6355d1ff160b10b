"""The nats command line tool as operators use it: streams, consumers, buckets, backups, checks. Also the tools that
watch and manage a cluster: see `watchers.py` and `reconcile.go`."""

import asyncio
import contextlib
import json
import os
import socket
import sys
import tempfile

from harness import STEP_SECONDS, Cluster, Server, run_all
from watchers import check_exporter, check_surveyor, keda_leader_and_lag


class Tool:
    """The tool with a server and a home of its own."""

    def __init__(self, server, home):
        self.home = home
        self.env = {"PATH": os.environ["PATH"], "HOME": home, "NATS_URL": server.url}

    async def run(self, *args, stdin=b""):
        """Its exit code and what it printed."""
        process = await asyncio.create_subprocess_exec(
            os.environ["NATS_CLI_BIN"], *args,
            stdin=asyncio.subprocess.PIPE, stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.STDOUT, env=self.env, cwd=self.home,
        )
        try:
            output, _ = await asyncio.wait_for(process.communicate(stdin), STEP_SECONDS)
        except BaseException:
            process.kill()
            raise
        return process.returncode, output.decode()

    async def __call__(self, *args, stdin=b""):
        """What it printed, after it did as it was told."""
        code, output = await self.run(*args, stdin=stdin)
        assert code == 0, f"nats {' '.join(args)}: {output}"
        return output

    async def json(self, *args):
        return json.loads(await self(*args))

    async def state(self, stream):
        return (await self.json("stream", "state", stream, "-j"))["state"]

    async def refused(self, text, *args):
        code, output = await self.run(*args)
        assert code != 0 and text in output, f"nats {' '.join(args)}: {output}"


@contextlib.asynccontextmanager
async def tool(server=None):
    """The tool with a server whose streams nobody else sees."""
    with tempfile.TemporaryDirectory() as home, tempfile.TemporaryDirectory() as store:
        async with Server("-m", "-1", "-js", "-sd", store) as own:
            yield Tool(server or own, home)


async def streams(_):
    async with tool() as nats:
        add = ("stream", "add", "ORDERS", "--subjects", "orders.>", "--defaults")
        await nats(*add, "--max-msgs", "100", "--description", "all of them")
        await nats.refused("already in use", *add)
        await nats.refused("subjects overlap", "stream", "add", "O", "--subjects", "orders.x", "--defaults")
        await nats("pub", "orders.a", "message {{Count}}", "-J", "--count", "10", "-q")
        await nats("pub", "orders.b", "last", "-J", "-H", "Kind:b")
        state = (await nats.json("stream", "info", "ORDERS", "-j"))["state"]
        assert (state["messages"], state["last_seq"], state["num_subjects"]) == (11, 11, 2), state
        assert (await nats("stream", "ls", "-n")).split() == ["ORDERS"]
        assert await nats.json("stream", "subjects", "ORDERS", "-j") == {"orders.a": 10, "orders.b": 1}
        assert "ORDERS" in await nats("stream", "find", "--expression", "state.messages > 10", "-n")
        assert "ORDERS" in await nats("stream", "report")
        message = await nats.json("stream", "get", "ORDERS", "-S", "orders.b", "-j")
        assert (message["seq"], message["subject"]) == (11, "orders.b"), message
        await nats("stream", "rmm", "ORDERS", "4", "-f")
        await nats.refused("no message found", "stream", "get", "ORDERS", "4")
        await nats("stream", "edit", "ORDERS", "--max-msgs", "5", "-f")
        state = await nats.state("ORDERS")
        assert (state["messages"], state["first_seq"]) == (5, 7), state
        await nats("stream", "copy", "ORDERS", "COPY", "--subjects", "copy.>")
        await nats("stream", "seal", "COPY", "-f")
        await nats.refused("sealed", "pub", "copy.x", "late", "-J")
        await nats("stream", "purge", "ORDERS", "--keep", "2", "-f")
        assert (await nats.state("ORDERS"))["messages"] == 2
        await nats("stream", "rm", "ORDERS", "-f")
        assert (await nats("stream", "ls", "-n")).split() == ["COPY"]


async def mirrors_and_sources(_):
    async with tool() as nats:
        await nats("stream", "add", "S", "--subjects", "s.>", "--defaults")
        await nats("stream", "add", "M", "--mirror", "S", "--defaults")
        await nats("stream", "add", "A", "--source", "S", "--defaults")
        await nats("pub", "s.a", "x", "-J", "--count", "20", "-q")
        for copy in ["M", "A"]:
            while (await nats.state(copy))["messages"] < 20:
                await asyncio.sleep(0.05)
        limits = ("--lag-critical", "5", "--seen-critical", "1m")
        assert "OK" in await nats("server", "check", "stream", "--stream", "M", *limits)
        assert "Replication Report" in await nats("stream", "report")


async def batches_and_schedules(_):
    async with tool() as nats:
        flags = ["--allow-batch", "--allow-schedules", "--allow-msg-ttl"]
        await nats("stream", "add", "S", "--subjects", "s.>", *flags, "--defaults")
        lines = b"".join(b"line %d\n" % n for n in range(5))
        await nats("pub", "s.a", "--atomic", "--send-on", "newline", stdin=lines)
        assert (await nats.json("stream", "subjects", "S", "-j"))["s.a"] == 5
        await nats("pub", "s.later", "now", "--schedule-after", "1s", "--schedule-dest", "s.out")
        while "s.out" not in await nats.json("stream", "subjects", "S", "-j"):
            await asyncio.sleep(0.1)
        await nats("stream", "add", "C", "--subjects", "c.*", "--allow-counter", "--defaults")
        await nats("counter", "incr", "c.a", "5")
        await nats("counter", "decrement", "c.a", "2")
        assert (await nats("counter", "get", "c.a")).split()[-1] == "3"


async def consumers(_):
    async with tool() as nats:
        await nats("stream", "add", "S", "--subjects", "s.>", "--defaults")
        await nats("pub", "s.a", "message {{Count}}", "-J", "--count", "20", "-q")
        add = ("consumer", "add", "S")
        await nats(*add, "PULL", "--pull", "--filter", "s.a", "--max-deliver", "5", "--defaults")
        assert "message 1" in await nats("consumer", "next", "S", "PULL", "--raw")
        await nats("consumer", "next", "S", "PULL", "--count", "4", "--no-ack")
        while (await nats.json("consumer", "info", "S", "PULL", "-j"))["ack_floor"]["stream_seq"] < 1:
            await asyncio.sleep(0.05)
        info = await nats.json("consumer", "info", "S", "PULL", "-j")
        assert (info["num_ack_pending"], info["num_pending"]) == (4, 15), info
        await nats("consumer", "edit", "S", "PULL", "--description", "changed", "--force")
        await nats("consumer", "copy", "S", "PULL", "COPY", "--filter", "s.b")
        assert (await nats("consumer", "ls", "S", "-n")).split() == ["COPY", "PULL"]
        await nats("consumer", "pause", "S", "PULL", "1h", "-f")
        assert (await nats.json("consumer", "info", "S", "PULL", "-j"))["paused"]
        await nats("consumer", "resume", "S", "PULL", "-f")
        await nats("consumer", "reset", "S", "PULL", "-f", "--sequence", "19")
        assert "message 19" in await nats("consumer", "next", "S", "PULL", "--raw")
        await nats(*add, "PUSH", "--target", "push.here", "--deliver", "last", "--ack", "none", "--defaults")
        assert "message 20" in await nats("sub", "push.here", "--count", "1", "--raw")
        assert "message 20" in await nats("sub", "--stream", "S", "--all", "--terminate-at-end")
        assert "PULL" in await nats("consumer", "report", "S")
        assert "OK" in await nats("server", "check", "consumer", "--stream", "S", "--consumer", "PUSH")
        await nats("consumer", "rm", "S", "PULL", "-f")
        assert "PULL" not in (await nats("consumer", "ls", "S", "-n")).split()


async def buckets_of_keys(_):
    async with tool() as nats:
        await nats("kv", "add", "B", "--history", "5", "--marker-ttl", "1s")
        for value in ["one", "two"]:
            await nats("kv", "put", "B", "key", value)
        assert (await nats("kv", "get", "B", "key", "--raw")).strip() == "two"
        assert (await nats("kv", "get", "B", "key", "--revision", "1", "--raw")).strip() == "one"
        await nats.refused("key exists", "kv", "create", "B", "key", "new")
        await nats.refused("wrong last sequence", "kv", "update", "B", "key", "three", "1")
        await nats("kv", "update", "B", "key", "three", "2")
        await nats("kv", "revert", "B", "key", "1", "--force")
        assert (await nats("kv", "get", "B", "key", "--raw")).strip() == "one"
        await nats("kv", "create", "B", "short", "x", "--ttl", "1s")
        await nats("kv", "del", "B", "key", "-f")
        history = await nats("kv", "history", "B", "key")
        assert all(text in history for text in ["one", "two", "three", "DEL"]), history
        while (await nats.run("kv", "get", "B", "short"))[0] == 0:
            await asyncio.sleep(0.1)
        await nats("kv", "compact", "B", "-f")
        assert "Bucket Name: B" in await nats("kv", "info", "B")
        await nats.refused("", "server", "check", "kv", "--bucket", "B", "--key", "key")
        await nats("kv", "del", "B", "-f")
        await nats.refused("bucket not found", "kv", "get", "B", "key")


async def buckets_of_objects(_):
    async with tool() as nats:
        content = os.urandom(700_000)
        with open(f"{nats.home}/file", "wb") as file:
            file.write(content)
        await nats("object", "add", "O")
        await nats("object", "put", "O", "file", "--no-progress", "--chunk-size", "65536", "--description", "noise")
        assert "noise" in await nats("object", "info", "O", "file")
        assert "file" in await nats("object", "ls", "O")
        await nats("object", "get", "O", "file", "-O", "back", "--no-progress")
        with open(f"{nats.home}/back", "rb") as file:
            assert file.read() == content
        await nats("object", "del", "O", "file", "-f")
        await nats("object", "seal", "O", "-f")
        await nats.refused("sealed", "object", "put", "O", "file", "--no-progress", "-f")


async def backup_and_restore(_):
    async with tool() as nats:
        await nats("stream", "add", "S", "--subjects", "s.>", "--defaults")
        await nats("pub", "s.a", "message {{Count}}", "-J", "--count", "500", "-q")
        await nats("stream", "rmm", "S", "7", "-f")
        await nats("consumer", "add", "S", "C", "--pull", "--defaults")
        await nats("consumer", "next", "S", "C", "--count", "20", "--raw")
        await nats("kv", "add", "B")
        await nats("kv", "put", "B", "key", "value")
        while (await nats.json("consumer", "info", "S", "C", "-j"))["num_ack_pending"]:
            await asyncio.sleep(0.05)
        before = await nats.state("S")
        await nats("backup", "stream", "S", "one", "--no-progress")
        await nats("backup", "account", "all", "-f")
        await nats.refused("exist", "backup", "restore", "stream", "one", "--no-progress")
        await nats("stream", "rm", "S", "-f")
        await nats("backup", "restore", "stream", "one", "--no-progress")
        after = await nats.state("S")
        assert after == before, f"{before} {after}"
        assert "message 22" in await nats("consumer", "next", "S", "C", "--raw")
        await nats("stream", "rm", "S", "-f")
        await nats("kv", "del", "B", "-f")
        await nats("backup", "restore", "account", "all")
        assert (await nats("kv", "get", "B", "key", "--raw")).strip() == "value"
        assert (await nats.state("S"))["messages"] == 499


async def benchmarks(_):
    async with tool() as nats:
        few = ("--msgs", "1000", "--no-progress")
        for kind in ["sync", "async", "atomic", "fast"]:
            # By default each stream reserves a gigabyte, which the disk may not have.
            made = ("--create", "--stream", kind, "--maxbytes", "10MB")
            assert "msgs/sec" in await nats("bench", "js", "pub", kind, f"{kind}.a", *made, *few)
        for kind, stream in [("consume", "sync"), ("fetch", "async"), ("ordered", "fast")]:
            assert "msgs/sec" in await nats("bench", "js", kind, "--stream", stream, *few)
        await nats("kv", "add", "B")
        for kind in ["put", "get"]:
            assert "msgs/sec" in await nats("bench", "kv", kind, "--bucket", "B", *few)


@contextlib.asynccontextmanager
async def clustered():
    """A cluster of three, the tool as one of its users, and the tool in the system account."""
    with tempfile.TemporaryDirectory() as home:
        async with Cluster() as cluster:
            system = Tool(cluster, home)
            system.env |= {"NATS_USER": "sys", "NATS_PASSWORD": "p"}
            yield cluster, Tool(cluster, home), system


async def settled(nats, *info):
    """The peers in the info of a stream or consumer, once it has a leader and all replicas are current."""
    while True:
        code, output = await nats.run(*info, "-j")
        peers = json.loads(output)["cluster"] if code == 0 else {}
        if peers.get("leader") and "desired" not in peers and all(r["current"] for r in peers.get("replicas", [])):
            return peers
        await asyncio.sleep(0.1)


async def cluster_leaders(_):
    async with clustered() as (cluster, nats, system):
        await nats("stream", "add", "S", "--subjects", "s.>", "--replicas", "3", "--defaults")
        await nats("consumer", "add", "S", "C", "--pull", "--defaults")
        await nats("pub", "s.a", "message {{Count}}", "-J", "--count", "10", "-q")
        assert "message 1" in await nats("consumer", "next", "S", "C", "--raw")
        for kind, *names in [("stream", "S"), ("consumer", "S", "C")]:
            before = await settled(nats, kind, "info", *names)
            assert "New leader elected" in await nats(kind, "cluster", "step-down", *names)
            after = await settled(nats, kind, "info", *names)
            assert after["leader"] != before["leader"] and len(after["replicas"]) == 2, after
            await nats(kind, "cluster", "step-down", *names, "--preferred", before["leader"])
            assert (await settled(nats, kind, "info", *names))["leader"] == before["leader"]
        assert "message 2" in await nats("consumer", "next", "S", "C", "--raw")
        for report in [await nats("stream", "report"), await nats("consumer", "report", "S")]:
            assert all(name in report for name in cluster.servers), report
        peers = ("--peer-expect", "3", "--peer-lag-critical", "5", "--peer-seen-critical", "1m")
        assert "OK" in await nats("server", "check", "stream", "--stream", "S", *peers)

        before = (await cluster.monitor("S0", "/jsz"))["meta_cluster"]["leader"]
        assert "New leader elected" in await system("server", "raft", "step-down", "-f")
        await cluster.healthy()
        assert (await cluster.monitor("S0", "/jsz"))["meta_cluster"]["leader"] != before
        await nats("stream", "edit", "S", "--replicas", "1", "-f")
        assert "replicas" not in await settled(nats, "stream", "info", "S")
        assert (await nats.state("S"))["messages"] == 10


async def cluster_reports(_):
    async with clustered() as (cluster, nats, system):
        await nats("stream", "add", "ORDERS", "--subjects", "s.>", "--replicas", "3", "--defaults")
        await nats("consumer", "add", "ORDERS", "WORKER", "--pull", "--defaults")
        await cluster.healthy()
        report = await system("server", "report", "jetstream", "3")
        assert "RAFT Meta Group Information" in report and report.count(" yes ") == 1, report
        assert all(report.count(name) >= 2 for name in cluster.servers), report
        for command in [("list", "3"), ("report", "health", "3"), ("stream-check", "--expected", "3"),
                        ("consumer-check", "--expected", "3")]:
            report = await system("server", *command)
            assert all(name in report for name in cluster.servers) and "UNSYNCED" not in report, report
        answers = (await system("server", "request", "raft")).splitlines()
        states = sorted(json.loads(answer)["data"]["SYS"]["_meta_"]["state"] for answer in answers)
        assert states == ["FOLLOWER", "FOLLOWER", "LEADER"], answers
        check = ("server", "check", "meta", "--expect", "3", "--lag-critical", "5", "--seen-critical", "1m")
        assert "OK" in await system(*check)

        leader = (await cluster.monitor("S0", "/jsz"))["meta_cluster"]["leader"]
        lost = next(name for name in cluster.servers if name != leader)
        await cluster.servers[lost].kill()
        while "offline" not in (await system.run(*check))[1]:
            await asyncio.sleep(0.1)
        await system("server", "cluster", "peer-remove", lost, "-f")
        while (await cluster.monitor(leader, "/jsz"))["meta_cluster"]["cluster_size"] != 2:
            await asyncio.sleep(0.1)


async def cluster_buckets(_):
    async with clustered() as (cluster, nats, _):
        await nats("kv", "add", "B", "--replicas", "3", "--history", "5")
        await nats("kv", "create", "B", "key", "one")
        await nats("kv", "update", "B", "key", "two", "1")
        await nats.refused("wrong last sequence", "kv", "update", "B", "key", "three", "1")
        content = os.urandom(300_000)
        with open(f"{nats.home}/file", "wb") as file:
            file.write(content)
        await nats("object", "add", "O", "--replicas", "3")
        await nats("object", "put", "O", "file", "--no-progress")
        await settled(nats, "stream", "info", "OBJ_O")
        await cluster.servers[(await settled(nats, "stream", "info", "KV_B"))["leader"]].stop()
        # Gets are answered by any replica that is current, so they wait for the next leader.
        while (await nats.run("kv", "get", "B", "key", "--raw", "--timeout", "1s"))[1].strip() != "two":
            await asyncio.sleep(0.1)
        history = await nats("kv", "history", "B", "key")
        assert "one" in history and "two" in history, history
        await nats("object", "get", "O", "file", "-O", "back", "--no-progress")
        with open(f"{nats.home}/back", "rb") as file:
            assert file.read() == content


async def cluster_backup_and_restore(_):
    async with clustered() as (cluster, nats, _):
        await nats("stream", "add", "S", "--subjects", "s.>", "--replicas", "3", "--defaults")
        await nats("pub", "s.a", "message {{Count}}", "-J", "--count", "100", "-q")
        await nats("consumer", "add", "S", "C", "--pull", "--defaults")
        await nats("consumer", "next", "S", "C", "--count", "20", "--raw")
        while (await nats.json("consumer", "info", "S", "C", "-j"))["num_ack_pending"]:
            await asyncio.sleep(0.05)
        await nats("backup", "stream", "S", "one", "--no-progress")
        await nats("stream", "rm", "S", "-f")
        await nats("backup", "restore", "stream", "one", "--no-progress")
        assert len((await settled(nats, "stream", "info", "S"))["replicas"]) == 2
        await settled(nats, "consumer", "info", "S", "C")
        assert "message 21" in await nats("consumer", "next", "S", "C", "--raw")
        await cluster.healthy()
        for name in cluster.servers:
            while (await cluster.monitor(name, "/jsz"))["messages"] != 100:
                await asyncio.sleep(0.1)


async def cluster_as_other_tools_see_it(_):
    async with clustered() as (cluster, nats, _):
        reconcile = await asyncio.create_subprocess_exec(f"{sys.path[0]}/reconcile", cluster.url)
        assert await reconcile.wait() == 0, "jsm.go"

        await nats("stream", "add", "S", "--subjects", "s.>", "--replicas", "3", "--defaults")
        await nats("consumer", "add", "S", "C", "--pull", "--wait", "1h", "--defaults")
        await nats("pub", "s.a", "message", "-J", "--count", "10", "-q")
        await nats("consumer", "next", "S", "C", "--count", "3", "--no-ack")
        await nats("consumer", "next", "S", "C")
        while (await nats.json("consumer", "info", "S", "C", "-j"))["num_ack_pending"] != 3:
            await asyncio.sleep(0.05)
        for steps_down in [False, True]:
            if steps_down:
                await nats("consumer", "cluster", "step-down", "S", "C")
            leader = (await settled(nats, "consumer", "info", "S", "C"))["leader"]
            for name in cluster.servers:
                assert await keda_leader_and_lag(cluster, name) == (leader, 9)
        await cluster.healthy()
        leaders = {"stream": (await settled(nats, "stream", "info", "S"))["leader"], "consumer": leader}
        await check_exporter(cluster, leaders)
        await check_surveyor(cluster, leaders)


async def servers_of_a_cluster(_):
    with socket.create_server(("127.0.0.1", 0)) as free:
        seed = f"127.0.0.1:{free.getsockname()[1]}"
    with tempfile.TemporaryDirectory() as home:
        def member(name, listen):
            path = os.path.join(home, f"{name}.conf")
            with open(path, "w", encoding="utf-8") as file:
                file.write(f"""server_name: {name}
                    accounts {{ SYS {{ users: [{{ user: sys, password: p }}] }} }}, system_account: SYS
                    cluster {{ name: C, listen: "{listen}", routes: ["nats://{seed}"] }}""")
            return Server("-c", path)

        async with member("first", seed) as first, member("second", "127.0.0.1:-1"):
            nats = Tool(first, home)
            nats.env.update(NATS_USER="sys", NATS_PASSWORD="p")
            async with asyncio.timeout(STEP_SECONDS):
                while len(await nats.json("server", "ls", "2", "--json")) < 2:
                    await asyncio.sleep(0.1)
            for command in ["ls 2", "ping 2", "report routes", "report cpu", "report mem"]:
                output = await nats("server", *command.split())
                assert "first" in output and "second" in output, f"{command}: {output}"
            assert "SYS" in await nats("server", "report", "connections")


SCENARIOS = [
    streams, mirrors_and_sources, batches_and_schedules, consumers, buckets_of_keys,
    buckets_of_objects, backup_and_restore, benchmarks, servers_of_a_cluster,
    cluster_leaders, cluster_reports, cluster_buckets, cluster_backup_and_restore, cluster_as_other_tools_see_it,
]

if __name__ == "__main__":
    sys.exit(asyncio.run(run_all("cli", SCENARIOS)))
