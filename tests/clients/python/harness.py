"""A server process for the checks, a raw connection to it, and the runner of the scenarios."""

import asyncio
import json
import os
import re
import signal
import socket
import sys
import tempfile
import time
import traceback
import urllib.request

from launcher import ServerProcess

SCENARIO_SECONDS = 40
# Scenarios named `cluster_…` start three servers and wait for several elections.
CLUSTER_SECONDS = 100
STEP_SECONDS = 15


class Server:
    """A server on a port of its own, which it keeps when it is started again."""

    def __init__(self, *args):
        self.args = args
        self.port = -1
        self.monitor_port = None
        self.gateway_port = None
        self.process = None
        self.log = tempfile.NamedTemporaryFile(prefix="client-checks-")

    async def __aenter__(self):
        await self.start()
        return self

    async def __aexit__(self, *_):
        await self.kill()

    async def start(self):
        """Starts the server and waits until it says that it is ready."""
        arguments = ["-a", "127.0.0.1", *self.args, "-p", str(self.port)]
        self.process = ServerProcess(arguments, self.log.name)
        try:
            await asyncio.to_thread(self.process.wait_for_log, "Server is ready")
        except BaseException:
            await self.kill()
            raise
        self.port = self.process.port("Listening for client connections")
        self.monitor_port = self.process.port("Starting http monitor")
        self.gateway_port = self.process.port("Listening for HTTP clients")

    async def kill(self):
        """Ends the server at once, as a crash would."""
        if self.process is not None:
            self.process.kill()
            await asyncio.to_thread(self.process.wait, STEP_SECONDS)

    async def stop(self):
        """Ends the server as an operator does."""
        self.process.terminate()
        await asyncio.to_thread(self.process.wait, STEP_SECONDS)

    def lame_duck(self):
        """Asks the server to leave gracefully."""
        self.process.send_signal(signal.SIGUSR2)

    @property
    def url(self):
        return f"nats://127.0.0.1:{self.port}"

    async def raw(self, data):
        """Sends bytes over a plain socket and returns what comes back until the server closes."""
        reader, writer = await asyncio.open_connection("127.0.0.1", self.port)
        try:
            writer.write(data)
            return await asyncio.wait_for(reader.read(), STEP_SECONDS)
        finally:
            writer.close()

    async def raw_publish(self, command):
        """Sends protocol bytes and returns once the server has processed them."""
        reader, writer = await asyncio.open_connection("127.0.0.1", self.port)
        try:
            writer.write(b'CONNECT {"verbose":false,"headers":true}\r\n' + command + b"PING\r\n")
            while True:
                line = await asyncio.wait_for(reader.readline(), STEP_SECONDS)
                if line == b"PONG\r\n":
                    return
                assert line.startswith(b"INFO "), line
        finally:
            writer.close()


class Cluster:
    """Three servers with JetStream, named S0 to S2. The user `sys` (password `p`) is in the system account."""

    async def __aenter__(self):
        self.directory = tempfile.TemporaryDirectory()
        # A bound socket keeps others from the port of a route; the server can still listen on it.
        self.sockets = [socket.socket() for _ in range(3)]
        for held in self.sockets:
            held.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            held.bind(("127.0.0.1", 0))
        addresses = [f"127.0.0.1:{held.getsockname()[1]}" for held in self.sockets]
        routes = ", ".join(f'"nats://{address}"' for address in addresses)
        self.servers = {}
        for n, address in enumerate(addresses):
            path = f"{self.directory.name}/S{n}"
            with open(f"{path}.conf", "w") as file:
                file.write(f"""
                    server_name: S{n}
                    jetstream {{ store_dir: "{path}" }}
                    cluster {{ name: C, listen: "{address}", routes: [{routes}] }}
                    accounts {{
                        SYS {{ users: [{{ user: sys, password: p }}] }}
                        A {{ jetstream: enabled, users: [{{ user: a, password: p }}] }}
                    }}
                    system_account: SYS
                    no_auth_user: a
                """)
            self.servers[f"S{n}"] = Server("-c", f"{path}.conf", "-m", "-1")
        try:
            for server in self.servers.values():
                await server.start()
            await self.healthy()
        except BaseException:
            await self.__aexit__()
            raise
        return self

    async def __aexit__(self, *_):
        for server in self.servers.values():
            await server.kill()
        for held in self.sockets:
            held.close()
        self.directory.cleanup()

    @property
    def url(self):
        return ",".join(server.url for server in self.servers.values())

    async def monitor(self, name, path):
        """A document of a server; None for an answer other than 200."""
        url = f"http://127.0.0.1:{self.servers[name].monitor_port}{path}"
        try:
            return await asyncio.to_thread(lambda: json.load(urllib.request.urlopen(url, timeout=STEP_SECONDS)))
        except urllib.error.HTTPError:
            return None

    async def healthy(self):
        """Returns when every server has passed its readiness probe."""
        for name in self.servers:
            while not await self.monitor(name, "/healthz"):
                await asyncio.sleep(0.1)


async def run_all(language, scenarios):
    """Runs every scenario against one shared server and reports; returns the exit code."""
    # Some of them, for whoever looks into one.
    only = re.compile(os.environ.get("CLIENT_CHECKS_ONLY", ""))
    with tempfile.TemporaryDirectory() as store:
        passed, failed = await run_with_store(language, [s for s in scenarios if only.search(s.__name__)], store)
    print(f"{language}: {passed} passed, {failed} failed")
    return 1 if failed else 0


async def run_with_store(language, scenarios, store):
    passed = failed = 0
    async with Server("-m", "-1", "-js", "-sd", store) as server:
        for scenario in scenarios:
            name = scenario.__name__
            began = time.monotonic()
            try:
                await asyncio.wait_for(scenario(server), CLUSTER_SECONDS if name.startswith("cluster_") else SCENARIO_SECONDS)
            except Exception as error:
                failed += 1
                print(f"not ok {language} {name}: {type(error).__name__}: {error}")
                traceback.print_exc(file=sys.stdout)
            else:
                passed += 1
                print(f"ok {language} {name} ({(time.monotonic() - began) * 1000:.0f} ms)")
            sys.stdout.flush()
    return passed, failed
