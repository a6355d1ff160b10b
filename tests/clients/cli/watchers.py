"""What the Prometheus exporter, the surveyor and KEDA see of a cluster of three.

The account A has the stream S with ten messages. Its consumer C has delivered four, of which three wait for their
acknowledgements. `leaders` names the servers that lead the "stream" and the "consumer".
"""

import asyncio
import re
import socket
import sys
import urllib.request

from harness import STEP_SECONDS


class Metrics:
    """One scrape."""

    def __init__(self, text):
        lines = re.findall(r"^(\w+)(?:\{(.*)\})? (\S+)$", text, re.MULTILINE)
        self.series = [(name, dict(re.findall(r'(\w+)="([^"]*)"', labels)), float(value))
                       for name, labels, value in lines]

    def expect(self, name, values, **labels):
        """Asserts the values of all series with that name and these labels."""
        found = [value for other, own, value in self.series if other == name and labels.items() <= own.items()]
        assert sorted(found) == values, f"{name} {labels}: {found}"


async def scrape(program, arguments, check):
    """Runs a program until `check` accepts its metrics. Followers learn of a change a moment after their leader."""
    # A bound socket keeps others from the port; the program can still listen on it.
    with socket.socket() as held:
        held.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        held.bind(("127.0.0.1", 0))
        port = str(held.getsockname()[1])
        process = await asyncio.create_subprocess_exec(
            f"{sys.path[0]}/{program}", "-a", "127.0.0.1", "-p", port, *arguments,
            stdout=asyncio.subprocess.DEVNULL, stderr=asyncio.subprocess.DEVNULL,
        )
        deadline = asyncio.get_running_loop().time() + STEP_SECONDS
        try:
            while True:
                try:
                    url = f"http://127.0.0.1:{port}/metrics"
                    text = await asyncio.to_thread(lambda: urllib.request.urlopen(url, timeout=STEP_SECONDS).read())
                    return check(Metrics(text.decode()))
                except (OSError, AssertionError):
                    if asyncio.get_running_loop().time() > deadline:
                        raise
                    await asyncio.sleep(0.1)
        finally:
            process.kill()
            await process.wait()


async def check_exporter(cluster, leaders):
    """One exporter beside each server, as the Helm chart runs it."""
    meta_leader = (await cluster.monitor("S0", "/jsz"))["meta_cluster"]["leader"]
    flags = "-varz -connz -routez -subz -healthz -accstatz -jsz=all -prefix=nats -use_internal_server_name".split()
    for name, server in cluster.servers.items():
        def check(metrics):
            def role(kind, leader):
                return {f"{kind}_leader": leader, f"is_{kind}_leader": str(leader == name).lower()}

            metrics.expect("nats_healthz_status", [0])
            metrics.expect("nats_varz_remotes", [2])
            metrics.expect("nats_varz_jetstream_meta_cluster_size", [3])
            metrics.expect("nats_varz_jetstream_stats_ha_assets", [3])
            metrics.expect("nats_routez_num_routes", [8])
            metrics.expect("nats_server_total_streams", [1], cluster="C", server_name=name, **role("meta", meta_leader))
            metrics.expect("nats_stream_total_messages", [10], stream_name="S", **role("stream", leaders["stream"]))
            consumer = {"account": "A", "consumer_name": "C", **role("consumer", leaders["consumer"])}
            metrics.expect("nats_consumer_delivered_stream_seq", [4], **consumer)
            metrics.expect("nats_consumer_num_ack_pending", [3], **consumer)
            # Only the leader counts these.
            metrics.expect("nats_consumer_num_pending", [6 if name == leaders["consumer"] else 0], **consumer)

        await scrape("prometheus-nats-exporter", [*flags, f"http://127.0.0.1:{server.monitor_port}"], check)


async def check_surveyor(cluster, leaders):
    def check(metrics):
        metrics.expect("nats_up", [1])
        metrics.expect("nats_survey_surveyed_count", [3])
        metrics.expect("nats_core_route_count", [8] * 3)
        metrics.expect("nats_core_jetstream_ha_assets", [3] * 3)
        metrics.expect("nats_core_jetstream_server_total_stream_leaders", [0, 0, 1])
        metrics.expect("nats_core_jetstream_server_total_consumer_leaders", [1], server_name=leaders["consumer"])
        group = "nats_core_jetstream_cluster_raft_group"
        metrics.expect(f"{group}_leader", [0, 0, 1])
        metrics.expect(f"{group}_size", [3] * 3)
        metrics.expect(f"{group}_replica_peer_current", [1, 1])
        metrics.expect(f"{group}_replica_peer_offline", [0, 0])
        metrics.expect("nats_core_account_jetstream_replica_count", [3], account="A", stream="S")
        metrics.expect("nats_stream_total_messages", [10] * 3, stream="S", stream_leader=leaders["stream"])
        metrics.expect("nats_consumer_num_ack_pending", [3] * 3, consumer_leader=leaders["consumer"])
        applied = [value for name, _, value in metrics.series if name == "nats_core_raftz_meta_applied"]
        metrics.expect("nats_core_raftz_meta_committed", [max([1, *applied])] * 3)

    flags = "-c 3 --user sys --password p --accounts --raftz --jsz all".split()
    await scrape("nats-surveyor", ["-s", cluster.url, *flags], check)


async def keda_leader_and_lag(cluster, entry):
    """The steps of KEDA's scaler from one server. It changes the host of the monitoring URL; here the ports differ."""
    jsz = "/jsz?acc=A&consumers=true&config=true"
    assert (await cluster.monitor(entry, jsz))["meta_cluster"]["cluster_size"] == 3
    varz = await cluster.monitor(entry, "/varz")
    assert len(varz["cluster"]["urls"]) == 3, varz["cluster"]
    hosts = {f"127.0.0.1:{server.port}": name for name, server in cluster.servers.items()}
    for host in (hosts[url] for url in varz["connect_urls"]):
        server_name = (await cluster.monitor(host, "/varz"))["server_name"]
        [account] = (await cluster.monitor(host, jsz))["account_details"]
        [stream] = account["stream_detail"]
        [consumer] = stream["consumer_detail"]
        assert (account["id"], stream["name"], consumer["name"]) == ("A", "S", "C")
        if consumer["cluster"]["leader"] == server_name:
            return server_name, consumer["num_pending"] + consumer["num_ack_pending"]
    return None
