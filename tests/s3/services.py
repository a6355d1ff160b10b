#!/usr/bin/env python3
"""Installs and starts a real S3 server on loopback, with its telemetry off. `tests/s3/run` imports this module.

    tests/s3/services.py (seaweedfs | minio) --install
    tests/s3/services.py (seaweedfs | minio) DIRECTORY BUCKET

The second form creates the bucket, prints one line of JSON with the address and the keys, and serves until its standard input ends.
WEED_BIN and MINIO_BIN name the programs. Otherwise micromamba installs them from conda-forge, below the target directory.
"""

import contextlib
import hashlib
import hmac
import http.client
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import time
import urllib.parse
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
BUILD = Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target")).resolve()
# The variable, the package, its version, and its program.
PROGRAMS = {
    "seaweedfs": ("WEED_BIN", "seaweedfs", "4.18", "weed"),
    "minio": ("MINIO_BIN", "minio-server", "2025.01.20.14.49.07", "minio"),
}
KEY_ID, SECRET = "AKIDBACKUPTEST", "secret/of+the=test"


def program(service):
    variable, package, version, name = PROGRAMS[service]
    if variable in os.environ:
        return os.environ[variable]
    prefix = BUILD / f"tools/{package}-{version}"
    if not (prefix / "bin" / name).exists():
        if not shutil.which("micromamba"):
            sys.exit(f"install micromamba, or set {variable}")
        command = ["micromamba", "create", "-qy", "-p", prefix, "-c", "conda-forge", f"{package}={version}"]
        subprocess.run(command, check=True, stdout=sys.stderr)
    return prefix / "bin" / name


def free_ports(count):
    with contextlib.ExitStack() as stack:
        return [stack.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1] for _ in range(count)]


def eventually(attempt):
    deadline = time.monotonic() + 90
    while True:
        try:
            return attempt()
        except (OSError, AssertionError):
            if time.monotonic() > deadline:
                raise
            time.sleep(0.2)


def start(stack, directory, name, command, env=None):
    with open(directory / f"{name}.log", "w") as log:
        process = stack.enter_context(subprocess.Popen(command, cwd=directory, env=env, stdout=log, stderr=log))
    stack.callback(process.kill)


def start_weed(stack, directory):
    """Returns the port of S3."""
    identity = {"name": "test", "credentials": [{"accessKey": KEY_ID, "secretKey": SECRET}], "actions": ["Admin"]}
    (directory / "s3.json").write_text(json.dumps({"identities": [identity]}))
    names = [f"{part}.port{kind}" for part in ("master", "volume", "filer", "s3") for kind in ("", ".grpc")]
    ports = dict(zip(names, free_ports(len(names))))
    options = ["-dir=.", "-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-master.telemetry=false", "-s3", "-s3.config=s3.json"]
    options += ["-s3.port.iceberg=0", "-s3.localSocket=s3.sock", "-filer.localSocket=filer.sock"]
    options += ["-master.volumeSizeLimitMB=64", "-volume.max=32", "-volume.minFreeSpace=0", "-master.electionTimeout=1s"]
    options += [f"-{name}={port}" for name, port in ports.items()]
    start(stack, directory, "s3", [program("seaweedfs"), "server", *options])
    return ports["s3.port"]


def start_minio(stack, directory):
    """Returns the port of S3."""
    (port,) = free_ports(1)
    env = {"HOME": str(directory), "MINIO_ROOT_USER": KEY_ID, "MINIO_ROOT_PASSWORD": SECRET}
    env |= dict.fromkeys(["MINIO_UPDATE", "MINIO_BROWSER", "MINIO_CALLHOME_ENABLE"], "off")
    start(stack, directory, "s3", [program("minio"), "server", "--address", f"127.0.0.1:{port}", "data"], env)
    return port


def send(port, method, path, body=None, headers=None):
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port, timeout=60)) as connection:
        connection.request(method, path, body, headers or {})
        response = connection.getresponse()
        return response, response.read()


def send_signed(port, method, path, body=b"", query=""):
    """Sends a request with Signature Version 4, and returns the body of its successful reply."""
    now = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())
    path, digest = urllib.parse.quote(path), hashlib.sha256(body).hexdigest()
    headers = {"host": f"127.0.0.1:{port}", "x-amz-content-sha256": digest, "x-amz-date": now}
    names, lines = ";".join(headers), "".join(f"{name}:{value}\n" for name, value in headers.items())
    request = hashlib.sha256(f"{method}\n{path}\n{query}\n{lines}\n{names}\n{digest}".encode()).hexdigest()
    scope = f"{now[:8]}/us-east-1/s3/aws4_request"
    key = f"AWS4{SECRET}".encode()
    for text in [*scope.split("/"), f"AWS4-HMAC-SHA256\n{now}\n{scope}\n{request}"]:
        key = hmac.digest(key, text.encode(), "sha256")
    headers["authorization"] = f"AWS4-HMAC-SHA256 Credential={KEY_ID}/{scope}, SignedHeaders={names}, Signature={key.hex()}"
    response, reply = send(port, method, f"{path}?{query}", body, headers)
    assert response.status < 300, reply
    return reply


def start_service(stack, directory, service, bucket):
    """Returns the port of S3, once the bucket accepts objects."""
    port = (start_minio if service == "minio" else start_weed)(stack, directory)
    eventually(lambda: send_signed(port, "PUT", f"/{bucket}"))
    eventually(lambda: send_signed(port, "PUT", f"/{bucket}/ready", b"x" * 9999))
    return port


def main():
    # The S3 server must also be stopped if the caller is killed.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    match sys.argv[1:]:
        case [service, "--install"] if service in PROGRAMS:
            program(service)
        case [service, directory, bucket] if service in PROGRAMS:
            with contextlib.ExitStack() as stack:
                port = start_service(stack, Path(directory), service, bucket)
                print(json.dumps({"address": f"127.0.0.1:{port}", "key_id": KEY_ID, "secret": SECRET}), flush=True)
                sys.stdin.read()
        case _:
            sys.exit(__doc__)


if __name__ == "__main__":
    main()
