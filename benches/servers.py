"""Starts servers for the measuring scripts beside this file. Any server that reads NATS configuration files will do."""

import contextlib
import dataclasses
import os
import pathlib
import socket
import subprocess
import tempfile
import time
import urllib.request

HEALTHY_WITHIN_SECONDS = 60


@dataclasses.dataclass
class Servers:
    """Running servers. Publishers connect to `address`, subscribers to `remote`."""

    address: str
    remote: str
    processes: list
    directory: pathlib.Path

    def cpu_seconds(self):
        return sum(int(fields[11]) + int(fields[12]) for fields in self._stats()) / os.sysconf("SC_CLK_TCK")

    def resident_kib(self):
        return sum(int(fields[21]) for fields in self._stats()) * os.sysconf("SC_PAGE_SIZE") // 1024

    def _stats(self):
        running = (process for process in self.processes if process.poll() is None)
        return [pathlib.Path(f"/proc/{it.pid}/stat").read_text().rsplit(")", 1)[1].split() for it in running]


def reserve_address(stack):
    """A bound socket that does not listen keeps its port from others. A server can use it, as both set SO_REUSEADDR."""
    reserved = stack.enter_context(socket.socket())
    reserved.bind(("127.0.0.1", 0))
    reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    return "%s:%d" % reserved.getsockname()


def configurations(layout, ports):
    """For each server of a layout: what it has besides name and client port, and whether it runs JetStream."""
    first, second = ports[:2]
    routes = [f"nats://{port}" for port in ports]
    gateways = f'gateways: [{{name: A, url: "nats://{first}"}}, {{name: B, url: "nats://{second}"}}]'
    return {
        "core": ([""], False),
        "websocket": ([f'websocket {{ listen: "{first}", no_tls: true }}'], False),
        "mqtt": ([f'mqtt {{ listen: "{first}" }}'], True),
        "r1": ([""], True),
        "r3": ([f'cluster {{ name: C, listen: "{port}", routes: {routes} }}' for port in ports], True),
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


def wait_until_healthy(process, monitor, log):
    deadline = time.monotonic() + HEALTHY_WITHIN_SECONDS
    without_proxy = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    while process.poll() is None and time.monotonic() < deadline:
        with contextlib.suppress(OSError), without_proxy.open(f"http://{monitor}/healthz", timeout=5):
            return
        time.sleep(0.02)
    raise SystemExit(f"{process.args[0]} did not become healthy:\n{log.read_text()[-2000:]}")


@contextlib.contextmanager
def start(binary, layout, jetstream="", environment=None):
    """Runs the servers of a layout on empty directories. `jetstream` goes into the block of that name."""
    with contextlib.ExitStack() as stack:
        directory = pathlib.Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="nats-bench-")))
        ports = [reserve_address(stack) for _ in range(3)]
        texts, has_jetstream = configurations(layout, ports)
        clients, started = [], []
        for number, text in enumerate(texts):
            client, monitor = reserve_address(stack), reserve_address(stack)
            text += f'\nserver_name: n{number}\nlisten: "{client}"\nhttp: "{monitor}"\n'
            if has_jetstream:
                text += f'jetstream {{ store_dir: "{directory}/{number}"\n{jetstream} }}\n'
            config, log = directory / f"{number}.conf", directory / f"{number}.log"
            config.write_text(text)
            process = subprocess.Popen([binary, "-c", config], stderr=stack.enter_context(log.open("w")), env=environment)
            stack.callback(process.wait)
            stack.callback(process.kill)
            clients.append(client)
            started.append((process, monitor, log))
        for server in started:
            wait_until_healthy(*server)
        address = {"websocket": f"ws://{ports[0]}", "mqtt": ports[0]}.get(layout, clients[0])
        yield Servers(address, clients[-1], [process for process, _, _ in started], directory)
