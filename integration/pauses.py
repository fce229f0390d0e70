#!/usr/bin/env python3
"""Pauses the README's two members at random, and a pair of keepalived and HAProxy alike, while clients use both.

Phalanx must break no more connections than that pair, and report no problem but the pauses and their direct effects.
A pause stops one machine of each pair, or both. Half of the pauses also drop the machines' frames, as a hypervisor does.

Needs root, iproute2, nftables, keepalived and haproxy. All traffic stays in network namespaces that the script creates.
"""

import argparse
import asyncio
import collections
import contextlib
import json
import os
import random
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

VIPS = {"Phalanx": "10.0.1.100", "keepalived and HAProxy": "10.0.1.101"}
HOSTS = {"lb1": 11, "lb2": 12, "backend1": 21, "backend2": 22, "ka1": 31, "ka2": 32, "client": 50}
PORT = 7000

# A peer cannot tell a paused member from a failed one until it runs again.
EXPECTED_PROBLEMS = {"member_paused", "member_down"}

# The ranges of a pause and of the time between two, in seconds.
PAUSE = (0.1, 3)
GAP = (1, 8)

# For each VIP: the busy connections, as many idle ones, and the new ones per second. A broken one is replaced.
LASTING = 20
RATE = 10

# A connection is broken if its handshake or an exchange takes this many seconds.
PATIENCE = 30

MEMBER = """
[member]
name = "{name}"
seeds = ["10.0.1.11", "10.0.1.12"]
answer_arp = true
state_dir = "{work}/{name}.state"
[cluster]
name = "pauses"
key_file = "cluster.key"
hash_seed = "6f1c9e0b5a7d4e38a2b1c0d9e8f7a6b5"
[admin]
socket = "{work}/{name}.sock"
[forwarder]
kind = "{forwarder}"
interfaces = ["eth0"]
max_flows = 65536
pin_dir = "{work}/bpf/{name}"
[[service]]
name = "web"
address = "10.0.1.100"
port = 7000
method = "snat"
source = "10.0.1.224/29"
health = {{ kind = "tcp" }}
backend = [{{ address = "10.0.1.21" }}, {{ address = "10.0.1.22" }}]
"""

KEEPALIVED = """
vrrp_instance web {{
  state BACKUP
  interface eth0
  virtual_router_id 51
  priority {priority}
  virtual_ipaddress {{
    10.0.1.101/24
  }}
}}
"""

HAPROXY = """
global
  nbthread 1
  maxconn 2000
defaults
  mode tcp
  timeout connect 5s
  timeout client 1h
  timeout server 1h
listen web
  bind :7000
  server one 10.0.1.21:7000 check
  server two 10.0.1.22:7000 check
"""


async def serve():
    async def echo(reader, writer):
        with contextlib.suppress(OSError), contextlib.closing(writer):
            while data := await reader.read(65536):
                writer.write(data)

    server = await asyncio.start_server(echo, "0.0.0.0", PORT, backlog=1024)
    await server.serve_forever()


async def use_both():
    """Runs connections until standard input ends, and prints each VIP's counts as JSON."""
    counts = {name: collections.Counter() for name in VIPS}
    stop = asyncio.Event()

    async def connection(name, kind):
        counts[name]["all"] += 1
        outcome = "not opened"
        try:
            reader, writer = await asyncio.wait_for(asyncio.open_connection(VIPS[name], PORT), PATIENCE)
            outcome = f"broken {kind}"
            with contextlib.closing(writer):
                exchanges = 0
                while True:
                    is_last = stop.is_set() or kind == "short" and exchanges == 3
                    data = os.urandom(600)
                    writer.write(data)
                    if await asyncio.wait_for(reader.readexactly(len(data)), PATIENCE) != data:
                        raise ValueError("wrong bytes")
                    if is_last:
                        return
                    exchanges += 1
                    await (stop.wait() if kind == "idle" else asyncio.sleep(0.5))
        except (OSError, EOFError, ValueError, asyncio.TimeoutError) as error:
            counts[name][outcome] += 1
            print(time.strftime("%T"), name, outcome, repr(error), file=sys.stderr)

    async def lasting(name, kind):
        while not stop.is_set():
            await connection(name, kind)
            await asyncio.sleep(0.5)

    tasks = [asyncio.create_task(lasting(name, kind)) for name in VIPS for kind in ["busy", "idle"] * LASTING]
    ended = asyncio.get_running_loop().run_in_executor(None, sys.stdin.read)
    while not ended.done():
        tasks += [asyncio.create_task(connection(name, "short")) for name in VIPS]
        await asyncio.sleep(1 / RATE)
    stop.set()
    await asyncio.gather(*tasks)
    print(json.dumps(counts))


def run(*words, **options):
    return subprocess.run(words, check=True, stdout=subprocess.PIPE, text=True, **options).stdout


class Site:
    """The hosts on one LAN. `stack` removes them and their processes."""

    def __init__(self, stack, work, forwarder):
        self.work = work
        for host in ["switch", *HOSTS]:
            run("ip", "netns", "add", self.netns(host))
            stack.callback(run, "ip", "netns", "delete", self.netns(host))
        (work / "bpf").mkdir()
        run("mount", "-t", "bpf", "bpf", work / "bpf")
        stack.callback(run, "umount", "--lazy", work / "bpf")
        stack.callback(self.signal, HOSTS, signal.SIGKILL)
        self.run("switch", "ip link add lan up type bridge")
        for host, number in HOSTS.items():
            self.run("switch", f"ip link add {host} up master lan type veth peer name eth0 netns {self.netns(host)}")
            for command in ["link set lo up", "link set eth0 up", f"address add 10.0.1.{number}/24 dev eth0"]:
                self.run(host, f"ip {command}")
            if forwarder == "xdp":
                self.run("switch", f"ethtool -K {host} gro on tx off tso off gso off")
                self.run(host, "ethtool -K eth0 tx off tso off gso off")

    @staticmethod
    def netns(host):
        return f"pauses{os.getpid()}-{host}"

    def on(self, host, *words):
        return ["nsenter", f"--net=/run/netns/{self.netns(host)}", *words]

    def run(self, host, command):
        return run(*self.on(host, *command.split()))

    def spawn(self, host, *words):
        with open(self.work / f"{host}.log", "a") as log:
            subprocess.Popen(self.on(host, *words), stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def signal(self, hosts, number):
        for pid in [pid for host in hosts for pid in run("ip", "netns", "pids", self.netns(host)).split()]:
            with contextlib.suppress(ProcessLookupError):
                os.kill(int(pid), number)

    def pause(self, hosts, seconds, drops_frames):
        self.signal(hosts, signal.SIGSTOP)
        if drops_frames:
            rules = "".join(f"iifname {host} drop; oifname {host} drop; " for host in hosts)
            self.run("switch", f"nft table bridge pause {{ chain frames {{ type filter hook forward priority 0; {rules} }}; }}")
        time.sleep(seconds)
        if drops_frames:
            self.run("switch", "nft delete table bridge pause")
        self.signal(hosts, signal.SIGCONT)


def start_load_balancers(site, options):
    work = site.work
    run(options.program, "keygen", work / "cluster.key")
    (work / "haproxy.cfg").write_text(HAPROXY)
    for number in [1, 2]:
        site.spawn(f"backend{number}", sys.executable, __file__, "--serve")
        member = work / f"lb{number}.toml"
        member.write_text(MEMBER.format(name=member.stem, work=work, forwarder=options.forwarder))
        member.chmod(0o600)
        member.with_suffix(".state").mkdir()
        site.spawn(member.stem, options.program, "run", "--config", member)
        peer = work / f"ka{number}.conf"
        peer.write_text(KEEPALIVED.format(priority=200 - 50 * number))
        site.spawn(peer.stem, "keepalived", "-nlP", "-f", peer, "-p", f"{peer}.pid", "-r", f"{peer}.vrrp.pid")
        site.spawn(peer.stem, "haproxy", "-db", "-f", work / "haproxy.cfg")
    # keepalived elects its master after 3.6 s, and the checks of both pairs pass within 6 s.
    time.sleep(10)
    for member in ["lb1", "lb2"]:
        run(options.program, "wait", "--safe", "--timeout", "1m", "--socket", work / f"{member}.sock")


def compare(site, options):
    """Returns what Phalanx did wrong."""
    start_load_balancers(site, options)
    clients = subprocess.Popen(site.on("client", sys.executable, __file__, "--use"), stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    time.sleep(2)
    draw = random.Random(options.seed)
    end = time.monotonic() + options.seconds
    while time.monotonic() < end:
        numbers = draw.choice([[1], [2], [1, 2]])
        seconds = draw.uniform(*PAUSE)
        drops_frames = draw.random() < 0.5
        print(time.strftime("%T"), "suspend" if drops_frames else "starve", f"machines {numbers} for {seconds:.1f} s", flush=True)
        site.pause([f"{pair}{number}" for number in numbers for pair in ["lb", "ka"]], seconds, drops_frames)
        time.sleep(draw.uniform(*GAP))
    counts = json.loads(clients.communicate()[0])

    failed = {}
    for name, count in counts.items():
        total = count.pop("all")
        failed[name] = sum(count.values())
        print(f"{name}: {failed[name]} of {total} connections failed", count or "")
    events = run(options.program, "events", "--kind", "problem", "--limit", "1000", "--json", "--socket", site.work / "lb1.sock")
    raised = [event for event in json.loads(events)["events"] if event["level"] != "info"]
    print("problems:", dict(collections.Counter(event["code"] for event in raised)))
    faults = [f"false problem {event['code']}: {event['text']}" for event in raised if event["code"] not in EXPECTED_PROBLEMS]
    if all(event["code"] != "member_paused" for event in raised):
        faults.append("no member has reported a pause")
    if failed["Phalanx"] > failed["keepalived and HAProxy"]:
        faults.append("more connections failed with Phalanx")
    return faults


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("program", type=os.path.realpath)
    parser.add_argument("--seconds", type=float, default=600)
    parser.add_argument("--seed", type=int, default=1, help="chooses the pauses")
    parser.add_argument("--forwarder", choices=["auto", "rawsock", "tc", "xdp"], default="auto")
    parser.add_argument("--keep", type=Path, help="a directory for the logs")
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    with contextlib.ExitStack() as stack:
        work = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        if options.keep:
            options.keep.mkdir(parents=True, exist_ok=True)
            stack.callback(lambda: run("cp", *work.glob("*.log"), options.keep))
        faults = compare(Site(stack, work, options.forwarder), options)
    print("\n".join(faults) or "passed")
    return bool(faults)


if __name__ == "__main__":
    role = {("--serve",): serve, ("--use",): use_both}.get(tuple(sys.argv[1:]))
    sys.exit(asyncio.run(role()) if role else main())
