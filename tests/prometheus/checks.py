"""The checks of tests/prometheus/run, on the files in packaging/prometheus and packaging/grafana."""

import json
import os
import re
import signal
import socket
import subprocess
import sys
import tempfile
import time
import traceback
import urllib.parse
import urllib.request
from contextlib import ExitStack
from pathlib import Path

from launcher import ServerProcess, reserve_port

PACKAGING = Path(__file__).resolve().parents[2] / "packaging"
RULES = PACKAGING / "prometheus/alerts.yml"
DEADLINE_SECONDS = 120
HTTP = urllib.request.build_opener(urllib.request.ProxyHandler({}))

# For each alert with a threshold: series as promtool writes them, with values on which it must stay silent and values on which it
# must fire. "A+Bx90" starts at A and grows by B each minute.
ALERTS = {
    "NatsServerDown": [('up{job="nats"}', "1", "0")],
    "NatsConsumerBacklog": [("jetstream_top_consumer_num_pending", "9000", "11000")],
    "NatsDiskLow": [("jetstream_server_disk_free_bytes", "3000000000", "2000000000")],
    "NatsStorageNearLimit": [
        ("gnatsd_varz_jetstream_stats_storage", "89", "91"),
        ("gnatsd_varz_jetstream_config_max_storage", "100", "100"),
    ],
    "NatsSlowSyncs": [
        ("gnatsd_jetstream_sync_seconds_sum", "0+9", "0+11"),
        ("gnatsd_jetstream_sync_seconds_count", "0+100", "0+100"),
    ],
    "NatsSlowConsumers": [("gnatsd_varz_slow_consumers", "3", "3+1")],
    "NatsConnectionsNearLimit": [("gnatsd_varz_connections", "89", "91"), ("gnatsd_varz_max_connections", "100", "100")],
    "NatsDescriptorsNearLimit": [
        ("process_open_fds", "89", "91"),
        ("process_max_fds", "100", "100"),
        ("gnatsd_varz_connections", "1", "1"),
    ],
}
# These depend on the machine that runs the checks.
OF_THE_MACHINE = {"NatsDiskLow", "NatsSlowSyncs"}


def eventually(what, attempt):
    """Repeats `attempt` until it raises nothing, and returns its result."""
    deadline = time.monotonic() + DEADLINE_SECONDS
    while True:
        try:
            return attempt()
        except (AssertionError, OSError) as error:
            if time.monotonic() > deadline:
                raise AssertionError(f"waited in vain for {what}: {error!r}") from None
            time.sleep(0.2)


def get(port, path):
    with HTTP.open(f"http://127.0.0.1:{port}{path}", timeout=10) as response:
        return response.read().decode()


def promtool(*arguments, text=None, codes=(0,)):
    done = subprocess.run(["promtool", *arguments], input=text, text=True, capture_output=True)
    assert done.returncode in codes, done.stdout + done.stderr
    return done.stdout + done.stderr


class Deployment:
    """Three servers with all that adds metrics, streams of three replicas and of one, and Prometheus."""

    def __init__(self, stack, directory):
        self.stack, self.directory = stack, directory
        self.servers = [{kind: reserve_port(stack) for kind in ("client", "http", "route", "mqtt")} for _ in range(3)]
        self.web = reserve_port(stack)
        subprocess.run(
            "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=localhost -days 90"
            " -keyout key.pem -out cert.pem".split(),
            cwd=directory, check=True, capture_output=True,
        )
        for n, server in enumerate(self.servers):
            (directory / f"s{n}.conf").write_text(self.config(n))
            process = ServerProcess(["-c", f"s{n}.conf"], directory / f"s{n}.log", cwd=directory)
            server["process"] = stack.enter_context(process)
        self.start_prometheus()
        for server in self.servers:
            eventually("a healthy server", lambda: get(server["http"], "/healthz"))
        # One message is pending, also if a slow publish is repeated.
        self.api("STREAM.CREATE.SHARED", {"name": "SHARED", "num_replicas": 3, "max_msgs": 1})
        self.api("STREAM.CREATE.ALONE", {"name": "ALONE", "placement": {"tags": ["s2"]}})
        self.api("STREAM.CREATE.COPY", {"name": "COPY", "num_replicas": 3, "mirror": {"name": "SHARED"}})
        self.api("CONSUMER.CREATE.SHARED.c", {"stream_name": "SHARED", "config": {"durable_name": "c"}})
        eventually("a stored message", lambda: self.request("SHARED", "hello"))
        eventually("an MQTT session", self.connect_device)

    def config(self, n):
        own, routes = self.servers[n], [f"nats://127.0.0.1:{server['route']}" for server in self.servers]
        return f"""
            server_name: s{n}, server_tags: [s{n}], max_subscriptions: 1000, read_permissions: true
            listen: "127.0.0.1:{own['client']}", http: "127.0.0.1:{own['http']}"
            tls {{ cert_file: cert.pem, key_file: key.pem }}, allow_non_tls: true
            cluster {{ name: c, listen: "127.0.0.1:{own['route']}", routes: {json.dumps(routes)}, write_deadline: 10s }}
            gateway {{ name: c, listen: "127.0.0.1:-1", connect_retries: 3 }}
            leafnodes {{ listen: "127.0.0.1:-1" }}
            websocket {{ listen: "127.0.0.1:-1", no_tls: true, handshake_timeout: 5s, authorization {{ timeout: 5 }} }}
            mqtt {{ listen: "127.0.0.1:{own['mqtt']}", ack_wait: 10s, max_ack_pending: 10, authorization {{ timeout: 5 }} }}
            jetstream {{
              store_dir: s{n}, sync_interval: "1m"
              limits {{ max_ack_pending: 9999, max_ha_assets: 99, max_request_batch: 99, duplicate_window: 1h }}
            }}
            accounts {{ SYS {{}}, A {{ jetstream: enabled, users: [{{ user: a, password: a }}] }} }}
            system_account: SYS, no_auth_user: a
        """

    def start(self, name, *command):
        log = self.stack.enter_context(open(self.directory / f"{name}.log", "w"))
        process = subprocess.Popen(command, cwd=self.directory, stdout=log, stderr=log)
        self.stack.callback(process.wait)
        self.stack.callback(process.kill)
        return process

    def start_prometheus(self):
        """With the shipped files, but every second and without the minutes that alerts wait before they fire."""
        targets = json.dumps([f"127.0.0.1:{server['http']}" for server in self.servers])
        config = (PACKAGING / "prometheus/prometheus.yml").read_text().replace("15s", "1s")
        (self.directory / "prometheus.yml").write_text(re.sub(r"targets: .*", f"targets: {targets}", config))
        (self.directory / "alerts.yml").write_text(re.sub(r"(?m)^ *for: .*\n", "", RULES.read_text()))
        self.start(
            "prometheus", "prometheus", "--config.file=prometheus.yml", "--storage.tsdb.path=data",
            f"--web.listen-address=127.0.0.1:{self.web}",
        )

    def request(self, subject, body):
        inbox = f"_INBOX.{os.urandom(8).hex()}"
        with socket.create_connection(("127.0.0.1", self.servers[0]["client"]), timeout=10) as connection:
            text = f'CONNECT {{"verbose":false}}\r\nSUB {inbox} 1\r\nPUB {subject} {inbox} {len(body)}\r\n{body}\r\n'
            connection.sendall(text.encode())
            lines = connection.makefile()
            assert any(line.startswith("MSG") for line in lines), "the connection has closed"
            reply = json.loads(next(lines))
            assert "error" not in reply, reply

    def api(self, call, body):
        eventually(call, lambda: self.request(f"$JS.API.{call}", json.dumps(body)))

    def connect_device(self):
        """MQTT 3.1.1: the client "d", whose session outlasts its connection."""
        device = self.stack.enter_context(socket.create_connection(("127.0.0.1", self.servers[0]["mqtt"]), timeout=20))
        device.sendall(b"\x10\x0d\x00\x04MQTT\x04\x00\x00\x00\x00\x01d")
        assert device.recv(4)[3:] == b"\x00", "refused"

    def prometheus(self, path, **parameters):
        return json.loads(get(self.web, f"/api/v1/{path}?{urllib.parse.urlencode(parameters)}"))["data"]

    def wait_for_value(self, query, expected):
        def attempt():
            found = [float(series["value"][1]) for series in self.prometheus("query", query=query)["result"]]
            assert found == [expected], found

        eventually(f"{query} to be {expected}", attempt)

    def wait_for_alerts(self, expected):
        def attempt():
            alerts = [alert for alert in self.prometheus("alerts")["alerts"] if alert["state"] == "firing"]
            assert {alert["labels"]["alertname"] for alert in alerts} - OF_THE_MACHINE == expected, alerts
            return {alert["labels"]["alertname"]: alert["annotations"]["summary"] for alert in alerts}

        return eventually(f"the alerts {expected}", attempt)


def dashboard_queries():
    panels = json.loads((PACKAGING / "grafana/nats.json").read_text())["panels"]
    queries = [target["expr"] for panel in panels for target in panel.get("targets", [])]
    return [it.replace("$job", "nats").replace("$instance", ".*").replace("$__rate_interval", "1m") for it in queries]


def promtool_accepts_the_configuration_and_the_rules(_):
    promtool("check", "config", PACKAGING / "prometheus/prometheus.yml")
    promtool("test", "rules", PACKAGING / "backup/alerts-test.yml")


def each_alert_fires_beyond_its_threshold_and_not_before(deployment):
    # drills.py has the other group.
    assert set(re.findall(r"alert: (\w+)", RULES.read_text().split("name: nats-problems")[0])) == set(ALERTS)
    tests = []
    for alert, series in ALERTS.items():
        for fires in (0, 1):
            inputs = [(name, values[fires]) for name, *values in series]
            query = f'count(ALERTS{{alertname="{alert}", alertstate="firing"}}) or vector(0)'
            tests.append({
                "interval": "1m",
                "input_series": [{"series": name, "values": f"{it if '+' in it else it + '+0'}x90"} for name, it in inputs],
                "promql_expr_test": [{"expr": query, "eval_time": "80m", "exp_samples": [{"labels": "{}", "value": fires}]}],
            })
    file = deployment.directory / "tests.yml"
    file.write_text(json.dumps({"rule_files": [str(RULES)], "evaluation_interval": "1m", "tests": tests}))
    promtool("test", "rules", file)


def promtool_reads_the_metrics_and_every_family_has_a_help_text(deployment):
    text = get(deployment.servers[0]["http"], "/metrics?consumers=true&accounts=true&connections=true")
    # It exits with 3 for style: it dislikes the units and endings of some of the exporter's names.
    complaints = promtool("check", "metrics", text=text, codes=(0, 3))
    assert "no help text" not in complaints, complaints
    families = re.findall(r"(?m)^# TYPE (\S+)", text)
    assert len(families) > 200 and families == re.findall(r"(?m)^# HELP (\S+) \S", text)


def a_healthy_cluster_raises_no_alert(deployment):
    deployment.wait_for_value('sum(up{job="nats"})', 3)
    deployment.wait_for_value("sum(gnatsd_mqtt_sessions_connected)", 1)
    deployment.wait_for_value('jetstream_mqtt_sessions_stored{is_stream_leader="true"}', 1)
    deployment.wait_for_value('jetstream_top_consumer_num_pending{stream_name="SHARED"}', 1)
    deployment.wait_for_value("absent(jetstream_consumer_num_pending)", 1)
    deployment.wait_for_value('count(gnatsd_varz_implementation_version{value=~"[0-9].+"})', 3)

    def evaluated():
        rules = deployment.prometheus("rules")["groups"][0]["rules"]
        assert [rule["health"] for rule in rules] == ["ok"] * len(ALERTS), rules

    eventually("an evaluation of all rules", evaluated)
    deployment.wait_for_alerts(set())


def every_metric_of_the_rules_exists_and_every_panel_has_data(deployment):
    names = set(re.findall(r"\b(?:gnatsd|jetstream|process)_\w+", re.sub(r'kind="\w+"|runbook: .*', "", RULES.read_text())))
    # It has series only while there are problems.
    names.remove("gnatsd_problem_start_time_seconds")
    queries = dashboard_queries()
    assert names and queries

    def has_data(query):
        assert deployment.prometheus("query", query=query)["result"], "no series"

    for query in [*names, *queries]:
        eventually(query, lambda: has_data(query))


def a_killed_server_raises_alerts(deployment):
    killed = deployment.servers[2]
    killed["process"].kill()
    summaries = deployment.wait_for_alerts({"NatsServerDown", "NatsPeerOffline", "NatsStreamsUnavailable"})
    assert summaries["NatsServerDown"] == f"127.0.0.1:{killed['http']} does not answer", summaries
    deployment.wait_for_value("max(jetstream_cluster_streams_unavailable)", 1)


CHECKS = [
    promtool_accepts_the_configuration_and_the_rules,
    each_alert_fires_beyond_its_threshold_and_not_before,
    promtool_reads_the_metrics_and_every_family_has_a_help_text,
    a_healthy_cluster_raises_no_alert,
    every_metric_of_the_rules_exists_and_every_panel_has_data,
    a_killed_server_raises_alerts,
]


def main():
    # `timeout` sends this, and the servers must still be stopped.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("timed out"))
    failed = 0
    with tempfile.TemporaryDirectory() as directory, ExitStack() as stack:
        try:
            deployment = Deployment(stack, Path(directory))
        except Exception:
            for log in sorted(Path(directory).glob("*.log")):
                print(log.name, log.read_text()[-2000:], sep="\n")
            raise
        for check in CHECKS:
            name = check.__name__.replace("_", " ")
            try:
                check(deployment)
                print(f"ok   {name}", flush=True)
            except Exception:
                failed += 1
                print(f"FAIL {name}: {traceback.format_exc()}", flush=True)
    print(f"{len(CHECKS) - failed} passed, {failed} failed")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
