#!/usr/bin/env python3
"""Follows docs/set-up/two-sites.md from the import to the way back, while Prometheus evaluates the shipped alerts.

HAProxy, keepalived and Prometheus are real. Scripts stand in for systemctl, for Patroni and for the API's servers.
tests/netns/local_sites/recipe.rs provides the network.
"""

import argparse
import contextlib
import json
import os
import re
import shlex
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

from quick_start import Failure, command_line, execute, isolated_host

ROOT = Path(__file__).resolve().parent.parent
SITES = {"berlin": 1, "paris": 2}
MEMBERS = ["berlin1", "berlin2", "paris1", "paris2"]
PORTS = {"primary": 5000, "replicas": 5001, "api": 80}

# Server N has pgN and apiN.
SERVERS = {1: "10.1.0.21", 2: "10.1.0.22", 3: "10.2.0.21", 4: "10.2.0.22"}

# The first line of each block names its hosts.
PLACES = {
    "berlin's master": ["berlin1"],
    "berlin's other machine": ["berlin2"],
    "paris's master": ["paris1"],
    "paris's other machine": ["paris2"],
    "all four machines": MEMBERS,
    "both machines of paris": ["paris1", "paris2"],
    "both machines of paris, first on the master": ["paris1", "paris2"],
    "both machines of paris, last on the master": ["paris2", "paris1"],
    "pg1": ["server1"],
}

# The longest wait is for an alert: the fault's detection, and the rule's minute.
WAIT_SECONDS = 150

# Each host has its own process IDs and its own /run. Nothing reaps a process that has ended.
SYSTEMCTL = r"""#!/bin/sh
action=$1
shift
[ "$1" = --now ] || exit 0
shift
for unit; do
    case $action-$unit in
        enable-phalanx) command="phalanx run" ;;
        enable-haproxy) command="haproxy -db -f /etc/haproxy/haproxy.cfg" ;;
        enable-keepalived) command="keepalived --dont-fork --log-console --vrrp" ;;
        enable-pg* | enable-api*) command="python3 $SHARED/server.py $unit" ;;
        disable-*)
            pid=$(cat "/run/$unit.unit")
            kill -s "${SIGNAL:-TERM}" "$pid"
            while grep -qs '^State:.[^Z]' "/proc/$pid/status"; do sleep 0.05; done
            continue
            ;;
    esac
    $command >>"$SHARED/$(hostname)-$unit.log" 2>&1 &
    echo $! >"/run/$unit.unit"
done
"""

PATRONICTL = '#!/bin/sh\necho "$3" >"$SHARED/primary.new" && mv "$SHARED/primary.new" "$SHARED/primary"\n'

# Answers every request with its name. The status of /primary and /replica is that of Patroni.
SERVER = r"""
import asyncio, os, sys
name = sys.argv[1]
class Answer(asyncio.Protocol):
    def connection_made(self, transport): self.transport = transport
    def data_received(self, request):
        with open(os.environ["SHARED"] + "/primary") as file: is_primary = file.read().strip() == name
        status = 503 if (b" /replica" if is_primary else b" /primary") in request else 200
        self.transport.write(f"HTTP/1.0 {status} X\r\nContent-Length: {len(name)}\r\n\r\n{name}".encode())
        self.transport.close()
loop = asyncio.new_event_loop()
for port in [5432, 8008] if name.startswith("pg") else [8080]:
    loop.run_until_complete(loop.create_server(Answer, "0.0.0.0", port))
loop.run_forever()
"""


def haproxy_file(site: str) -> str:
    text = "global\n maxconn 200\ndefaults\n mode tcp\n timeout connect 4s\n timeout client 30m\n timeout server 30m\n"
    for section, path in [("primary", "/primary"), ("replicas", "/replica")]:
        text += f"listen {section}\n bind *:{PORTS[section]}\n option httpchk GET {path}\n http-check expect status 200\n"
        text += " default-server inter 2s fall 3 rise 2 on-marked-down shutdown-sessions\n"
        text += "".join(f" server pg{n} {SERVERS[n]}:5432 check port 8008\n" for n in [1, 2, 3])
    text += "listen api\n bind *:80\n option httpchk GET /health\n"
    for number, address in SERVERS.items():
        backup = "" if address.startswith(f"10.{SITES[site]}.") else " backup"
        text += f" server api{number} {address}:8080 check{backup}\n"
    return text


def keepalived_file(member: str) -> str:
    priority = 150 if member.endswith("1") else 100
    vip = f"10.{SITES[member[:-1]]}.0.100/24"
    return f"vrrp_instance lb {{\n interface eth0\n virtual_router_id 51\n priority {priority}\n virtual_ipaddress {{\n  {vip}\n }}\n}}\n"


def until(what: str, is_done: Callable[[], bool]) -> None:
    began = time.monotonic()
    while not is_done():
        if time.monotonic() > began + WAIT_SECONDS:
            raise Failure(f"timed out: {what}")
        time.sleep(1)
    print(f"-- {what}, after {time.monotonic() - began:.0f} s", flush=True)


def ensure(holds: bool, what: str) -> None:
    if not holds:
        raise Failure(what)


class Sites:
    """The hosts, and the page's blocks that have not run yet."""

    def __init__(self, pids: dict[str, int], environment: dict[str, str]):
        self.pids = pids
        self.environment = environment
        self.shared = Path(environment["SHARED"])
        page = (ROOT / "docs/set-up/two-sites.md").read_text()
        self.blocks = re.findall(r"^```sh\n(.*?)^```", page, flags=re.MULTILINE | re.DOTALL)
        self.alerts_since = time.time()

    def attempt(self, host: str, command: str) -> tuple[int, str]:
        return execute(command_line(command, host, self.pids), self.environment)

    def run(self, host: str, command: str) -> str:
        status, output = self.attempt(host, command)
        ensure(status == 0, f"exit status {status} on {host}: {command}\n{output}")
        return output

    def write(self, host: str, path: str, text: str) -> None:
        self.run(host, f"mkdir -p {os.path.dirname(path)}; printf %s {shlex.quote(text)} >{path}")

    def follow(self, block: str) -> str:
        """Runs a block, and returns what its commands have printed."""
        place, *lines = block.splitlines()
        printed = ""
        for host in PLACES[place.removeprefix("# On ")]:
            for line in lines:
                print(f"{host}# {line}", flush=True)
                output = self.run(host, line if line.startswith("scp") else f"exec 2>&1; {line}")
                print(output, end="", flush=True)
                printed += output
        return printed

    def take(self, word: str) -> str:
        """Returns the page's next block, which must have this word."""
        ensure(bool(self.blocks) and word in self.blocks[0], f"the page's next block lacks {word}")
        return self.blocks.pop(0)

    def step(self, word: str) -> str:
        return self.follow(self.take(word))

    def servers(self, site: str, service: str) -> set[str]:
        """Returns who answers a site's client. A failed request is an empty name."""
        url = f"http://10.{SITES[site]}.0.100:{PORTS[service]}/"
        command = f"curl -s --fail-early --max-time 2 --write-out ' ' '{url}[1-24]'"
        status, output = self.attempt(f"{site}-client", command)
        return set(output.split()) | ({""} if status else set())

    def expect(self, site: str, service: str, names: str) -> None:
        until(f"{service} at {site} is served by {names}", lambda: self.servers(site, service) == set(names.split()))

    def has_vip(self, member: str) -> bool:
        return ".0.100/" in self.run(member, "ip address")

    def cut_wan(self) -> None:
        pairs = "{ 10.1.0.0/16 . 10.2.0.0/16, 10.2.0.0/16 . 10.1.0.0/16 }"
        rules = f"table ip wan {{ chain cut {{ type filter hook forward priority 0; ip saddr . ip daddr {pairs} drop; }}; }}"
        self.run("router", f"nft {shlex.quote(rules)}")

    def heal_wan(self) -> None:
        self.run("router", "nft delete table ip wan")

    def query(self, expression: str) -> list[dict[str, str]] | None:
        """Returns the labels of each result, or None while Prometheus is starting."""
        command = f"curl -sf http://127.0.0.1:9090/api/v1/query --data-urlencode {shlex.quote('query=' + expression)}"
        status, output = self.attempt("prometheus", command)
        return None if status else [result["metric"] for result in json.loads(output)["data"]["result"]]

    def alerts(self, expression: str) -> set[str]:
        results = self.query(expression)
        ensure(results is not None, "Prometheus does not answer")
        return {" ".join(filter(None, map(one.get, ["severity", "alertname", "code", "backend"]))) for one in results or []}

    def until_firing(self, alert: str) -> None:
        until(f"{alert} fires", lambda: alert in self.alerts('ALERTS{alertstate="firing"}'))

    def until_quiet(self, may_have_fired: str = "") -> None:
        """Waits until no alert is even pending. Only those that match the pattern may have fired since the last call."""
        # An alert that has just begun is not pending yet.
        until("no alert is active", lambda: not self.alerts("max_over_time(ALERTS[8s])"))
        seconds = int(time.time() - self.alerts_since)
        fired = self.alerts(f'max_over_time(ALERTS{{alertstate="firing"}}[{max(seconds, 1)}s])')
        self.alerts_since = time.time()
        false = {alert for alert in fired if not re.fullmatch(may_have_fired, alert)}
        ensure(not false, f"these alerts have fired: {false}")


def start_haproxy_and_servers(sites: Sites) -> None:
    for name, text in [("systemctl", SYSTEMCTL), ("patronictl", PATRONICTL), ("server.py", SERVER), ("primary", "pg1")]:
        (sites.shared / name).write_text(text)
        (sites.shared / name).chmod(0o755)
    for number in SERVERS:
        sites.run(f"server{number}", f"systemctl enable --now pg{number} api{number}")
    for member in MEMBERS:
        sites.write(member, "/etc/haproxy/haproxy.cfg", haproxy_file(member[:-1]))
        sites.write(member, "/etc/keepalived/keepalived.conf", keepalived_file(member))
        # A state directory in memory raises an alert.
        state = f"$SHARED/{member}.state"
        sites.run(member, f"mkdir -p -m 700 {state} /var/lib/phalanx && mount --bind {state} /var/lib/phalanx")
        sites.run(member, "mount -t bpf bpf /sys/fs/bpf; systemctl enable --now haproxy keepalived")
    for site in SITES:
        until(f"the master of {site} has the VIP", lambda: sites.has_vip(f"{site}1") and not sites.has_vip(f"{site}2"))
        sites.expect(site, "primary", "pg1")


def start_prometheus(sites: Sites) -> None:
    targets = [f"10.{site}.0.{host}:7981" for site in SITES.values() for host in [11, 12]]
    configuration = {
        "global": {"scrape_interval": "3s", "evaluation_interval": "3s"},
        "rule_files": [str(sites.shared / "alerts.yml")],
        "scrape_configs": [{"job_name": "phalanx", "static_configs": [{"targets": targets}]}],
    }
    (sites.shared / "alerts.yml").write_text((ROOT / "packaging/monitoring/alerts.yml").read_text())
    (sites.shared / "prometheus.yml").write_text(json.dumps(configuration))
    options = "--config.file $SHARED/prometheus.yml --storage.tsdb.path data --web.listen-address 127.0.0.1:9090"
    sites.run("prometheus", f"prometheus {options} >$SHARED/prometheus.log 2>&1 &")
    until("Prometheus scrapes all members", lambda: bool(sites.query("sum(up) == 4")))


def move(sites: Sites) -> None:
    sites.step("phalanx init")
    sites.step("enable --now phalanx")
    start_prometheus(sites)
    blocks = [sites.take(word) for word in ["phalanx import", "phalanx apply", "disable --now", "ss --tcp"]]
    for site, number in SITES.items():
        for block in blocks:
            sites.follow(block.replace("berlin", site).replace("10.1.", f"10.{number}."))
    for site, api in [("berlin", "api1 api2"), ("paris", "api3 api4")]:
        sites.expect(site, "primary", "pg1")
        sites.expect(site, "replicas", "pg2 pg3")
        sites.expect(site, "api", api)
    sites.until_quiet()
    sites.step("phalanx doctor")


def operate_database(sites: Sites) -> None:
    table = sites.step("backend add")
    ensure(len(re.findall(r"^replicas +tcp", table, flags=re.MULTILINE)) == 1, "the sites' services are not one entry")
    for site in SITES:
        sites.expect(site, "replicas", "pg2 pg3 pg4")
    sites.step("patronictl")
    for site in SITES:
        sites.expect(site, "primary", "pg3")
        sites.expect(site, "replicas", "pg1 pg2 pg4")
    sites.until_quiet()

    sites.run("server2", "systemctl disable --now pg2")
    dead_replica = f"warning PhalanxBackendUnhealthy {SERVERS[2]}:5432"
    sites.until_firing(dead_replica)
    sites.run("server2", "systemctl enable --now pg2")
    sites.until_quiet(dead_replica)


def deploy_in_a_cut(sites: Sites) -> None:
    sites.cut_wan()
    until("berlin has lost paris", lambda: sites.run("berlin1", "phalanx status").count("LOST") == 2)
    ensure("warning: site paris is unreachable" in sites.step("phalanx drain"), "the drain does not warn")
    sites.expect("berlin", "api", "api2")
    sites.run("server1", "systemctl disable --now api1; systemctl enable --now api1")
    ensure("api-paris is unknown" in sites.step("phalanx undrain"), "the undrain does not warn")
    sites.expect("berlin", "api", "api1 api2")
    sites.expect("paris", "api", "api3 api4")
    ensure(not sites.alerts('ALERTS{alertname="PhalanxSiteDown"}'), "a cut counts as a dead site")
    sites.heal_wan()
    sites.expect("berlin", "primary", "pg3")
    # Berlin's clients have had no primary.
    sites.until_quiet("warning .*|critical PhalanxServiceRefusing .*")


def restore(sites: Sites) -> None:
    sites.step("phalanx export")
    ensure(sites.run("paris1", "cat backup.toml").count("site_addresses") == 2, "the export folds other services")
    sites.run("berlin1", "phalanx backend remove api api2")
    for member in ["paris1", "paris2"]:
        sites.run(member, "SIGNAL=KILL systemctl disable --now phalanx; phalanx detach; rm -r /var/lib/phalanx/*")
    ensure(sites.servers("paris", "api") == {""}, "paris serves without members")
    sites.until_firing("critical PhalanxSiteDown")

    sites.cut_wan()
    sites.step("enable --now phalanx")
    ensure("they are left out" in sites.step("backup.toml"), "the restore does not warn")
    sites.expect("paris", "api", "api3 api4")
    status, output = sites.attempt("paris1", "phalanx apply backup.toml --prune 2>&1")
    ensure(status == 1 and "never met" in output, f"the whole backup is not refused: {output}")
    sites.heal_wan()
    until("the catalogs have merged", lambda: "catalog_conflict" in sites.attempt("berlin1", "phalanx problems")[1])
    ensure(sites.servers("berlin", "api") == {"api1"}, "berlin uses the retired server again")
    sites.run("berlin1", "phalanx backend remove api api2")
    sites.expect("berlin", "primary", "pg3")
    sites.until_quiet("warning .*|critical (PhalanxSiteDown|PhalanxServiceRefusing .*)")


def go_back(sites: Sites) -> None:
    sites.step("haproxy keepalived")
    until("the master of paris has the VIP", lambda: sites.has_vip("paris1"))
    sites.step("leave --reset")
    sites.expect("paris", "primary", "pg3")
    sites.expect("berlin", "primary", "pg3")
    # A silent member counts as lost within this time, and its problems are raised.
    end = time.monotonic() + 20
    while time.monotonic() < end:
        ensure("LOST" not in sites.run("berlin1", "phalanx status"), "a retired member counts as lost")
        time.sleep(1)
    sites.until_quiet()
    ensure(not sites.blocks, "the page has further blocks")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--program", required=True)
    parser.add_argument("--host", nargs=2, action="append", metavar=("NAME", "NETNS"), required=True)
    arguments = parser.parse_args()
    with contextlib.ExitStack() as stack:
        # Each host mounts a file system of its own on `work`, and all see `shared`.
        work, shared = (stack.enter_context(tempfile.TemporaryDirectory(dir="/var/tmp")) for _ in range(2))
        environment = {"PATH": f"{work}:{shared}:{os.environ['PATH']}", "SHARED": shared}
        pids = {
            name: stack.enter_context(isolated_host(name, netns, work, arguments.program)) for name, netns in arguments.host
        }
        sites = Sites(pids, environment)
        try:
            for stage in [start_haproxy_and_servers, move, operate_database, deploy_in_a_cut, restore, go_back]:
                stage(sites)
        except (Failure, subprocess.TimeoutExpired):
            for log in sorted(sites.shared.glob("*-phalanx.log")):
                print(f"==== {log.name}", *log.read_text().splitlines()[-20:], sep="\n", file=sys.stderr)
            print(sites.attempt("berlin1", "phalanx problems")[1], sites.query("ALERTS"), file=sys.stderr)
            raise


if __name__ == "__main__":
    try:
        main()
    except (Failure, subprocess.TimeoutExpired) as failure:
        sys.exit(f"two sites: {failure}")
