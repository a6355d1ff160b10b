"""Starts servers for the measuring scripts beside this file. Any server that reads NATS configuration files will do."""

import collections
import concurrent.futures
import contextlib
import dataclasses
import json
import os
import pathlib
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
import urllib.request

sys.path.append(str(pathlib.Path(__file__).resolve().parents[1] / "tests/rig"))
from launcher import ServerProcess, reserve_port

HEALTHY_WITHIN_SECONDS = 60
WITHOUT_PROXY = urllib.request.build_opener(urllib.request.ProxyHandler({}))


@dataclasses.dataclass
class Servers:
    """Running servers. Publishers connect to `address`, subscribers to `remote`."""

    address: str
    remote: str
    directory: pathlib.Path
    environment: dict
    # These have an item for each server. Only the layouts "all" and "all3" listen on the last two kinds of port, and "mqtt3" on `mqtt_ports`.
    clients: list
    monitors: list
    mqtt_ports: list
    websocket_ports: list
    processes: list

    def launch(self, number, binary):
        """Starts a server, for the first time or again on the same store."""
        config, log = (self.directory / f"{number}.{extension}" for extension in ("conf", "log"))
        self.processes[number] = ServerProcess(["-c", config], log, binary, env=self.environment)

    def stop(self, number, how=signal.SIGTERM, within=HEALTHY_WITHIN_SECONDS):
        """Returns the seconds until the server had ended."""
        process, began = self.processes[number], time.monotonic()
        if process.poll() is not None:
            self.fail(number, f"has ended by itself, with code {process.returncode}")
        process.send_signal(how)
        try:
            process.wait(within)
        except subprocess.TimeoutExpired:
            self.fail(number, f"did not stop in {within} s")
        return time.monotonic() - began

    def wait_until_healthy(self, number, within=HEALTHY_WITHIN_SECONDS):
        """Returns the seconds that this took."""
        began = time.monotonic()
        while self.processes[number].poll() is None and time.monotonic() - began < within:
            with contextlib.suppress(OSError):
                self.monitor(number, "healthz", within)
                return time.monotonic() - began
            # Ever more rarely: with many consumers, the question itself is work for the server.
            time.sleep(max(0.02, (time.monotonic() - began) / 30))
        self.fail(number, "did not become healthy")

    def restart(self, number, how, within, binary=None):
        """Stops a server and starts it again, or `binary` in its place. Returns the times in words."""
        stopped = self.stop(number, how, within)
        self.launch(number, binary or self.processes[number].args[0])
        return f"stopped in {stopped:.1f} s, healthy {self.wait_until_healthy(number, within):.1f} s after its start"

    def fail(self, number, what):
        log = (self.directory / f"{number}.log").read_text(errors="replace")
        raise SystemExit(f"n{number} ({self.processes[number].args[0]}) {what}:\n{log[-2000:]}")

    def monitor(self, number, path, timeout=HEALTHY_WITHIN_SECONDS):
        with WITHOUT_PROXY.open(f"http://{self.monitors[number]}/{path}", timeout=timeout) as reply:
            return json.load(reply)

    def generate_load(self, loadgen, words):
        """Runs a scenario of the load generator, and returns its result."""
        pids = ",".join(str(process.pid) for process in self.processes)
        return json.loads(subprocess.run([loadgen, self.address, pids, *words], stdout=subprocess.PIPE, check=True).stdout)

    def count_in_logs(self, text):
        return sum(path.read_bytes().count(text.encode()) for path in self.directory.glob("*.log"))

    def bytes_read(self):
        return sum(int(re.search(r"rchar: (\d+)", text)[1]) for text in self._proc("io"))

    def cpu_seconds(self):
        return sum(self.cpu_seconds_of_each())

    def cpu_seconds_of_each(self):
        stats = [text.rsplit(")", 1)[1].split() for text in self._proc("stat")]
        return [(int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK") for fields in stats]

    def resident_kib(self):
        return sum(self._kib("VmRSS"))

    def memory(self):
        """Of each server, in words."""
        now, peak = (" / ".join(f"{kib / 1024:.0f}" for kib in self._kib(field)) for field in ("VmRSS", "VmHWM"))
        return f"{now} MiB resident (peak {peak})"

    def idle_cost(self, seconds):
        """Lets the servers settle for so long, and measures for as long. Returns the result in words."""

        def sent():
            routes = [route for number in range(len(self.processes)) for route in self.monitor(number, "routez")["routes"]]
            return [sum(route[field] for route in routes) for field in ("out_msgs", "out_bytes")]

        def rates(before, after):
            return [(new - old) / seconds for old, new in zip(before, after, strict=True)]

        time.sleep(seconds)
        traffic, cpu = sent(), self.cpu_seconds_of_each()
        time.sleep(seconds)
        percent = " / ".join(f"{rate * 100:.1f}" for rate in rates(cpu, self.cpu_seconds_of_each()))
        messages, size = rates(traffic, sent())
        return f"{percent} % of a processor, {self.memory()}; all routes carry {messages:,.0f} messages and {size:,.0f} bytes a second"

    def print_warnings(self, most=15):
        """Counts the warnings and errors in the logs. Lines that differ only in names and numbers are of one kind."""
        kinds = collections.Counter()
        for path in self.directory.glob("*.log"):
            with path.open(errors="replace") as log:
                found = filter(None, map(re.compile(r"(\[(?:WRN|ERR|FTL)\]) (.*)").search, log))
                kinds.update(f"{it[1]} " + re.sub(r"""'[^']*'|"[^"]*"|\[.*?\]|\S*\d\S*""", "_", it[2]) for it in found)
        print(f"{kinds.total()} warnings and errors of {len(kinds)} kinds in the logs")
        for kind, count in kinds.most_common(most):
            print(f"{count:8} {kind[:160]}")

    def _kib(self, field):
        return [int(re.search(rf"{field}:\s*(\d+)", text)[1]) for text in self._proc("status")]

    def _proc(self, name):
        return [pathlib.Path(f"/proc/{it.pid}/{name}").read_text() for it in self.processes if it.poll() is None]

    def kill_all(self):
        for process in filter(None, self.processes):
            process.kill()
        for process in filter(None, self.processes):
            process.wait()


def remove_assets(directory):
    """Removes the folders of streams and RAFT groups, many at once: with `discard`, each removal may wait for the disk."""
    folders = [path for path in directory.glob("*/jetstream/*/*/*") if path.is_dir()]
    with concurrent.futures.ThreadPoolExecutor(16) as pool:
        list(pool.map(shutil.rmtree, folders))


def reserve_address(stack):
    return f"127.0.0.1:{reserve_port(stack)}"


def configurations(layout, ports, mqtt_ports, websocket_ports):
    """For each server of a layout: what it has besides name and client port, and whether it runs JetStream."""
    first, second = ports[:2]
    routes = [f"nats://{port}" for port in ports]
    gateways = f'gateways: [{{name: A, url: "nats://{first}"}}, {{name: B, url: "nats://{second}"}}]'
    cluster = [f'cluster {{ name: C, listen: "{port}", routes: {routes} }}' for port in ports]
    others = [f'mqtt {{ listen: "{a}" }}\nwebsocket {{ listen: "{b}", no_tls: true }}' for a, b in zip(mqtt_ports, websocket_ports)]
    return {
        "all": (others[:1], True),
        "all3": ([f"{a}\n{b}" for a, b in zip(cluster, others)], True),
        "core": ([""], False),
        "websocket": ([f'websocket {{ listen: "{first}", no_tls: true }}'], False),
        "mqtt": ([f'mqtt {{ listen: "{first}" }}'], True),
        "r1": ([""], True),
        "r3": (cluster, True),
        "mqtt3": ([f'{it}\nmqtt {{ listen: "{port}", stream_replicas: 3 }}' for it, port in zip(cluster, mqtt_ports)], True),
        "route": ([f'cluster {{ name: C, listen: "{port}", routes: {routes[:1]} }}' for port in ports[:2]], False),
        "gateway": ([f'gateway {{ name: {n}, listen: "{port}", {gateways} }}' for n, port in zip("AB", ports)], False),
        "leafnode": (
            [
                f'leafnodes {{ listen: "{first}", compression: off }}',
                f'leafnodes {{ remotes: [{{ url: "nats://{first}", compression: off }}] }}',
            ],
            False,
        ),
    }[layout]


@contextlib.contextmanager
def start(binary, layout, jetstream="", environment=None, prepare_store=contextlib.nullcontext):
    """Runs the servers of a layout on empty directories. `jetstream` goes into the block of that name.

    `prepare_store` gets the path of each store directory, and returns a context that outlasts the servers.
    """
    with contextlib.ExitStack() as stack:
        directory = pathlib.Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="nats-bench-")))
        ports, mqtt_ports, websocket_ports = ([reserve_address(stack) for _ in range(3)] for _ in range(3))
        texts, has_jetstream = configurations(layout, ports, mqtt_ports, websocket_ports)
        clients, monitors = ([reserve_address(stack) for _ in texts] for _ in range(2))
        address = {"websocket": f"ws://{ports[0]}", "mqtt": ports[0]}.get(layout, clients[0])
        running = Servers(address, clients[-1], directory, environment, clients, monitors, mqtt_ports, websocket_ports, [None] * len(texts))
        stack.callback(remove_assets, directory)
        for number in range(len(texts)):
            stack.enter_context(prepare_store(directory / str(number)))
        stack.callback(running.kill_all)
        for number, text in enumerate(texts):
            text += f'\nserver_name: n{number}\nlisten: "{clients[number]}"\nhttp: "{monitors[number]}"\n'
            if has_jetstream:
                text += f'jetstream {{ store_dir: "{directory}/{number}"\n{jetstream} }}\n'
            (directory / f"{number}.conf").write_text(text)
            running.launch(number, binary)
        for number in range(len(texts)):
            running.wait_until_healthy(number)
        yield running
