#!/usr/bin/env python3
"""Measures one bulk transfer on loopback, through the gateways and through HAProxy with mutual TLS.

Usage: benches/stream.py EXECUTABLE [ROUNDS]

It needs Linux, iperf3, haproxy, dig and the ports of `causeway dev`. It prints the median rate, and
the CPU time of the processes that carry the bytes.
"""

import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

SECONDS = 4
TIMEOUT = 60
SERVICE_PORT, PROXY_PORT, TLS_PORT = 15201, 15202, 15203


def run(*command: str) -> str:
    return subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT, check=True).stdout


def retry(*command: str, until: str = "") -> str:
    """Repeats a command until it succeeds and prints this text."""
    deadline = time.monotonic() + TIMEOUT
    while time.monotonic() < deadline:
        result = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT)
        if result.returncode == 0 and until in result.stdout:
            return result.stdout
        time.sleep(0.2)
    sys.exit(f"{' '.join(command)} did not succeed: {result.stdout}{result.stderr}")


def start(stack: ExitStack, *command: str) -> int:
    process = stack.enter_context(subprocess.Popen(command, stdout=subprocess.DEVNULL))
    stack.callback(process.terminate)
    return process.pid


def cpu_seconds(pids: list[int]) -> float:
    """Returns the CPU time of these processes and of their children."""
    ticks = 0
    for path in Path("/proc").glob("[0-9]*/stat"):
        try:
            fields = path.read_text().rsplit(")", 1)[1].split()
        except OSError:
            continue  # The process has just ended.
        if int(path.parent.name) in pids or int(fields[1]) in pids:
            ticks += int(fields[11]) + int(fields[12])
    return ticks / os.sysconf("SC_CLK_TCK")


def start_gateways(stack: ExitStack, causeway: str) -> tuple[str, int, list[int]]:
    pid = start(stack, causeway, "dev")
    retry(causeway, "services", "register", "-http-addr=127.0.0.1:8501", "-name=bulk", "-address=127.0.0.1", f"-port={SERVICE_PORT}")
    address = retry("dig", "@127.0.0.1", "-p", "8600", "+short", "bulk.service.dc2.consul", until="127.").strip()
    if address == "127.0.0.1":
        sys.exit("dc1 got the real address of the service, so the gateways would carry nothing")
    return address, SERVICE_PORT, [pid]


def start_haproxy(stack: ExitStack, causeway: str) -> tuple[str, int, list[int]]:
    run(causeway, "tls", "ca", "create")
    run(causeway, "tls", "cert", "create", "-server")
    Path("both.pem").write_text("".join(Path(f"dc1-server-consul-0{end}.pem").read_text() for end in ["", "-key"]))
    tls = f"{TLS_PORT} ssl crt both.pem ca-file consul-agent-ca.pem verify required"
    timeouts = "".join(f" timeout {side} 60s\n" for side in ["connect", "client", "server"])
    pids = []
    for name, listen, target in [("near", PROXY_PORT, tls), ("far", tls, SERVICE_PORT)]:
        Path(name).write_text(f"listen bulk\n mode tcp\n{timeouts} bind 127.0.0.1:{listen}\n server next 127.0.0.1:{target}\n")
        pids.append(start(stack, "haproxy", "-f", name))
    return "127.0.0.1", PROXY_PORT, pids


def measure(address: str, port: int, pids: list[int]) -> tuple[float, float]:
    before = cpu_seconds(pids)
    report = retry("iperf3", "-c", address, "-p", str(port), "-t", str(SECONDS), "--json", until="sum_received")
    received = json.loads(report)["end"]["sum_received"]
    return received["bits_per_second"] / 1e6, (cpu_seconds(pids) - before) / (received["bytes"] / 1e9)


def main() -> None:
    if len(sys.argv) < 2:
        sys.exit(__doc__)
    causeway = os.path.abspath(sys.argv[1])
    count = int(sys.argv[2]) if len(sys.argv) > 2 else 3
    with tempfile.TemporaryDirectory() as directory, ExitStack() as stack:
        os.chdir(directory)
        start(stack, "iperf3", "-s", "-B", "127.0.0.1", "-p", str(SERVICE_PORT))
        ways = {"gateways": start_gateways(stack, causeway), "HAProxy": start_haproxy(stack, causeway)}
        rounds = [{name: measure(*way) for name, way in ways.items()} for _ in range(count)]
    for name in ways:
        rate, cost = (statistics.median(one[name][column] for one in rounds) for column in range(2))
        print(f"{name}: {rate:.0f} Mbit/s, {cost:.1f} CPU-seconds per GB")


main()
