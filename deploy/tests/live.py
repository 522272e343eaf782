#!/usr/bin/env python3
"""live.py SCENE: three nodes, a Prometheus with our rules, and an Alertmanager that tells a receiver.

quiet    A quiet while, a rolling restart and a change of leader fire nothing; every panel of the dashboards has data.
day      Nor does a quiet hour, repeated to a day.
RUNBOOK  The cluster is brought into its state, the alerts fire, its commands run as they are written, and the alerts end.

HALTGATE_BIN is the binary. Commands of machines that we do not have (systemctl, journalctl, chronyc) are stood in for below.
"""
import json
import os
import re
import shutil
import signal
import socket
import ssl
import subprocess
import sys
import tempfile
import threading
import time
import urllib.error
import urllib.parse
import urllib.request
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import yaml

ROOT = Path(__file__).resolve().parents[2]
sys.path.insert(0, str(ROOT / "deploy/grafana"))
sys.dont_write_bytecode = True
import dashboards  # noqa: E402

RULES = ROOT / "deploy/prometheus/alerts.yaml"
ALERTS = {rule["alert"]: rule for group in yaml.safe_load(RULES.read_text())["groups"] for rule in group["rules"] if "alert" in rule}

scratch = tempfile.TemporaryDirectory()
place = Path(scratch.name)
running: dict[object, subprocess.Popen] = {}
(place / "bin").mkdir()
(place / "bin/haltgate").symlink_to(Path(os.environ["HALTGATE_BIN"]).resolve())
os.environ["PATH"] = f"{place}/bin:{os.environ['PATH']}"


def run(command: str) -> str:
    """Exit code 4 means that the cluster could not answer just now, and that one repeats it."""
    for _ in range(10):
        done = subprocess.run(["bash", "-euo", "pipefail", "-c", command], text=True, capture_output=True, cwd=place)
        if done.returncode != 4:
            break
    if done.returncode:
        raise SystemExit(f"FAILED ({done.returncode}): {command}\n{done.stdout}{done.stderr}")
    return done.stdout


def until(what: str, seconds: float, true) -> float:
    begun = time.monotonic()
    while not true():
        if time.monotonic() - begun > seconds:
            raise SystemExit(f"FAILED: not within {seconds:.0f} s: {what}")
        time.sleep(1)
    return time.monotonic() - begun


# --- the cluster: node 3 is the one that suffers --------------------------------------------------------------------------

told = json.loads(run(f"haltgate local-cluster {place}/hg --base-port 0 --output json"))
hg, nodes = place / "hg", {node["id"]: node for node in told["nodes"]}
os.environ |= {
    "HALTGATE_ENDPOINTS": ",".join(node["grpc"] for node in nodes.values()),
    "HALTGATE_CA": told["ca"],
    "HALTGATE_CERT": told["clients"]["admin"]["cert"],
    "HALTGATE_KEY": told["clients"]["admin"]["key"],
}


# Whoever builds beside it on this machine must not unseat the leader.
for node in nodes:
    with (hg / f"node-{node}.toml").open("a") as config:
        config.write("\n[timing]\nheartbeat_ms = 500\nelection_min_ms = 5000\nelection_max_ms = 6000\n")
        config.write(f'\n[[channel]]\nname = "on-call"\nto.command = ["/bin/sh", "-c", "! test -e {place}/deaf"]\n')

agent = told["clients"]["agent"]
tls = ssl.create_default_context(cafile=told["ca"])
tls.load_cert_chain(agent["cert"], agent["key"])


def ask(path: str, key: str, **body: object) -> dict:
    """What an agent asks node 1 over HTTP."""
    headers = {"Content-Type": "application/json", "Idempotency-Key": key}
    request = urllib.request.Request(f"https://{nodes[1]['https']}/v1/{path}", json.dumps(body).encode(), headers)
    for _ in range(30):
        try:
            with urllib.request.urlopen(request, context=tls) as answer:
                return json.load(answer)
        except urllib.error.HTTPError as error:
            if error.code not in (429, 503):
                raise SystemExit(f"FAILED: {path}: {error.read().decode()}") from error
        time.sleep(1)
    raise SystemExit(f"FAILED: no answer to {path}")


def start(node: int, config: str = "", **more: str) -> None:
    with (hg / f"{node}.log").open("a") as log:
        command = ["haltgate", "server", "--config", str(hg / (config or f"node-{node}.toml"))]
        running[node] = subprocess.Popen(command, stdout=log, stderr=log, env=os.environ | more)


def end(node: int, how: int = signal.SIGTERM) -> None:
    running[node].send_signal(how)
    running[node].wait()


def systemctl(verb: str) -> None:
    """On the machine of each node that is down, or else on node 3's."""
    for node in [node for node in nodes if running[node].poll() is not None] or [3]:
        if verb != "start" and running[node].poll() is None:
            end(node, signal.SIGKILL if verb == "restart" else signal.SIGTERM)
        if verb != "stop":
            start(node)


def healthy() -> bool:
    return "healthy" in subprocess.run(["haltgate", "status"], text=True, capture_output=True).stdout


def keep_asking() -> None:
    """A call every two seconds, each of a session of its own, and its report."""
    while True:
        name = f"web-{time.time_ns()}"
        call = f"haltgate call --org acme --agent bot-1 --cost 0.001 web --timeout 2s --request-id {name} --output json"
        said = subprocess.run(["bash", "-c", call], capture_output=True, env=os.environ | {"HALTGATE_CERT": agent["cert"], "HALTGATE_KEY": agent["key"]})
        if not said.returncode:
            # Node 1 may be away, or without the others.
            with suppress(OSError, SystemExit):
                ask(f"sessions/{json.loads(said.stdout)['session']}/calls/{name}/outcome", f"{name}-over", ok=True)
        time.sleep(2)


# --- Prometheus -----------------------------------------------------------------------------------------------------------

heard: set[tuple[str, str]] = set()


class Receiver(BaseHTTPRequestHandler):
    """Whom Alertmanager tells."""

    def do_POST(self) -> None:
        told = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        heard.update((alert["labels"]["alertname"], alert["status"]) for alert in told["alerts"])
        self.send_response(200)
        self.end_headers()

    def log_message(self, *_: object) -> None:
        pass


def free_port() -> str:
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        return f"127.0.0.1:{free.getsockname()[1]}"


prometheus, alertmanager = free_port(), free_port()
receiver = HTTPServer(("127.0.0.1", 0), Receiver)
threading.Thread(target=receiver.serve_forever, daemon=True).start()
told_by = yaml.safe_load((ROOT / "deploy/prometheus/alertmanager.yml").read_text())
told_by["receivers"][0]["webhook_configs"][0]["url"] = f"http://127.0.0.1:{receiver.server_port}/"
told_by["route"] |= {"group_wait": "1s", "group_interval": "1s"}
(place / "alertmanager.yaml").write_text(yaml.safe_dump(told_by))
(place / "prometheus.yaml").write_text(yaml.safe_dump({
    "global": {"scrape_interval": "5s", "evaluation_interval": "5s"},
    "rule_files": [str(RULES)],
    "alerting": {"alertmanagers": [{"static_configs": [{"targets": [alertmanager]}]}]},
    "scrape_configs": [{"job_name": "haltgate", "file_sd_configs": [{"files": [f"{place}/targets.json"]}]}],
}))


def watch(*these: int) -> None:
    (place / "targets").write_text(json.dumps([{"targets": [nodes[node]["http"] for node in these]}]))
    (place / "targets").rename(place / "targets.json")


def get(path: str, **more: str) -> dict:
    with urllib.request.urlopen(f"http://{prometheus}/api/v1/{path}?{urllib.parse.urlencode(more)}") as answer:
        return json.load(answer)["data"]


def holds(expression: str) -> bool:
    return bool(get("query", query=expression)["result"])


def firing() -> dict[str, str]:
    alerts = get("alerts")["alerts"]
    return {alert["labels"]["alertname"]: alert["annotations"]["summary"] for alert in alerts if alert["state"] == "firing"}


# --- states ---------------------------------------------------------------------------------------------------------------


def lead_with_3() -> None:
    raft_id = next(member["raft_id"] for member in json.loads(run("haltgate status --output json"))["members"] if member["node"] == 3)
    run(f"haltgate transfer-leader --to {raft_id} || true")


def quorum_lost() -> None:
    end(2, signal.SIGKILL)
    end(3, signal.SIGKILL)


def leader_killed() -> None:
    lead_with_3()
    end(3, signal.SIGKILL)


def others_data() -> None:
    """Node 3 founds a cluster of its own on an empty directory, and comes back with that."""
    end(3)
    (hg / "data-3").rename(hg / "data-3.mine")
    head, *members = (hg / "node-3.toml").read_text().split("[[cluster.members]]")
    alone = next(member for member in members if "id = 3" in member).split("[timing]")[0]
    (hg / "alone.toml").write_text(f"{head}[cluster]\nbootstrap = true\n\n[[cluster.members]]{alone}")
    start(3, "alone.toml")
    until("node 3 founds a cluster", 30, lambda: "haltgate_ready 1" in run(f"curl -s http://{nodes[3]['http']}/metrics || true"))
    end(3)
    start(3)


def paused_and_halted() -> None:
    running[3].send_signal(signal.SIGSTOP)
    time.sleep(3)
    run("haltgate kill engage org/acme --reason 'runaway spend'")


def stopped_by_hand() -> None:
    run("haltgate kill engage org/acme --reason 'runaway spend'")
    run(f"haltgate emergency-stop --config {hg}/node-3.toml")


def disk_full(times: float = 2) -> None:
    """The node wants so many times the room that there is."""
    config = hg / "node-3.toml"
    (hg / "before.toml").write_text(config.read_text())
    free = os.statvfs(hg)
    config.write_text(config.read_text().replace("[listen]", f"min_free_disk_mib = {int(free.f_bavail * free.f_frsize * times) >> 20}\n\n[listen]", 1))
    systemctl("restart")


def room_made() -> None:
    (hg / "before.toml").rename(hg / "node-3.toml")
    systemctl("restart")


def certificate_ends() -> None:
    run(f"haltgate pki issue node/3 --dir {hg} --name node-3 --host 127.0.0.1 --days 3 --force")
    until("the node has read it", 60, lambda: holds(ALERTS["HaltgateCertificateExpiring"]["expr"]))
    (hg / "node-3.crt").write_text((hg / "ca.crt").read_text())


def clock_off() -> None:
    end(3)
    run(f"gcc -O2 -shared -fPIC -o {place}/levers.so {ROOT}/chaos/src/rig/preload.c")
    start(3, LD_PRELOAD=f"{place}/levers.so", CHAOS_AHEAD_S="3")


def unsigned() -> None:
    """Each node's key is retired, and none can put another in its place."""
    for node in nodes:
        (hg / f"data-{node}/audit.retired").mkdir()
    for key in json.loads(run("haltgate audit key list --output json")):
        if not key["retired_sequence"]:
            run(f"haltgate audit key retire {key['key_id']} --reason lost")
    until("an entry is five minutes without its seal", 360, lambda: holds(ALERTS["HaltgateAuditLogUnsigned"]["expr"]))


def revoked() -> None:
    """An agent goes on asking with a key, though it was revoked."""
    key = json.loads(run("haltgate api-key issue org/acme/agent/bot-2 --output json"))["key"]
    run("haltgate identity revoke org/acme/agent/bot-2 --reason 'lost laptop'")
    asks = ["curl", "-s", "--rate", "3/s", "--cacert", told["ca"], "-H", f"x-api-key: {key}"]
    running["bot-2"] = subprocess.Popen([*asks, f"https://{nodes[1]['https']}/v1/sessions/[1-9999]"], stdout=subprocess.DEVNULL)
    until("it is refused once a second", 300, lambda: holds(ALERTS["HaltgateIdentitiesRefused"]["expr"]))


def restless() -> None:
    for _ in range(10):
        run("haltgate transfer-leader")


def half_joined() -> None:
    """Whoever took node 3 in again did not wait until it votes."""
    run("haltgate members remove 3 --justification 'a new machine'")
    end(3)
    shutil.rmtree(hg / "data-3")
    start(3)
    run(f"haltgate join --config {hg}/node-3.toml --wait 1ms || true")
    until("it is a learner", 30, lambda: holds(ALERTS["HaltgateLearnerNotPromoted"]["expr"]))


def unwatched() -> None:
    watch()
    until("Prometheus has let go of them", 60, lambda: holds(ALERTS["HaltgateMetricsAbsent"]["expr"]))


def loops() -> None:
    for each in range(25):
        session = ask("sessions", f"loop-{each}")["session"]
        for number in range(4):
            ask(f"sessions/{session}/calls", f"loop-{each}-{number}", tool="web", params={})
    examples["ses_0123"] = session


def dear_call() -> None:
    session = ask("sessions", "dear")["session"]
    ask(f"sessions/{session}/calls", "dear-1", tool="pay", params={}, estimate="0.01")
    ask(f"sessions/{session}/calls/dear-1/outcome", "dear-2", ok=True, cost="150")


def asked_for() -> None:
    """A call of which a person is asked."""
    (hg / "asks.toml").write_text('rules = [{ id = "refund", effect = "ask", tools = ["refund"] }]\n')
    run(f"haltgate guard put org/acme {hg}/asks.toml")
    session = ask("sessions", f"refund-{time.time_ns()}")["session"]
    examples["apr_0123"] = ask(f"sessions/{session}/calls", "refund-1", tool="refund", params={})["approval"]["id"]
    until("the question is old", 200, lambda: holds("haltgate_approvals_oldest_seconds > 170"))


def channel_deaf() -> None:
    """The program of the channel that each node has says no."""
    (place / "deaf").touch()
    asked_for()


# A runbook's state, and the alerts that it fires.
STATES = {
    "no-verdicts": (quorum_lost, ["HaltgateNoVerdicts"]),
    "node-down": (leader_killed, ["HaltgateNodeDown"]),
    "diverged": (others_data, ["HaltgateNodeDiverged"]),
    "halted": (stopped_by_hand, ["HaltgateCallsHalted", "HaltgateEmergencyStop"]),
    "halt-not-confirmed": (paused_and_halted, ["HaltgateHaltNotConfirmed"]),
    "disk": (disk_full, ["HaltgateDiskFull"]),
    "disk:nearly": (lambda: disk_full(0.8), ["HaltgateDiskNearlyFull"]),
    "certificate": (certificate_ends, ["HaltgateCertificateExpiring", "HaltgateCertificateReloadFailed"]),
    "clock": (clock_off, ["HaltgateClockWrong"]),
    "circuits": (loops, ["HaltgateCircuitsTrip"]),
    "costs": (dear_call, ["HaltgateCostsNotBooked"]),
    "approvals": (asked_for, ["HaltgateApprovalsUnanswered"]),
    "channels": (channel_deaf, ["HaltgateChannelFails"]),
    "refused": (revoked, ["HaltgateIdentitiesRefused"]),
    "slow": (restless, ["HaltgateFrequentLeaderChanges"]),
    "record": (unsigned, ["HaltgateAuditLogUnsigned"]),
    "members": (half_joined, ["HaltgateLearnerNotPromoted"]),
    "not-watched": (unwatched, ["HaltgateMetricsAbsent"]),
}

# What people mend elsewhere, before they look whether it is.
MENDED = {
    "disk": room_made,
    "not-watched": lambda: watch(*nodes),
    "channels": lambda: (place / "deaf").unlink(),
    "record": lambda: run(f"rmdir {hg}/data-?/audit.retired"),
}

# What stands in runbooks, and what it is here.
approver = told["clients"]["approver"]
examples = {
    "haltgate approvals reject": f"HALTGATE_CERT={approver['cert']} HALTGATE_KEY={approver['key']} haltgate approvals reject",
    "/etc/haltgate/node.toml": f"{hg}/node-3.toml",
    "/etc/haltgate": str(hg),
    "/var/lib/haltgate": f"{hg}/data-3",
    "10.0.0.3": "127.0.0.1",
    "127.0.0.1:9091": nodes[3]["http"],
    "127.0.0.1:9090": prometheus,
    "journalctl -u haltgate -n 50": f"tail -n 50 {hg}/3.log",
    "journalctl -u haltgate": f"cat {hg}/3.log",
}
STAND_INS = {
    "systemctl start haltgate": lambda: systemctl("start"),
    "systemctl stop haltgate": lambda: systemctl("stop"),
    "systemctl restart haltgate": lambda: systemctl("restart"),
    "systemctl restart chrony": lambda: None,
    "chronyc makestep": lambda: systemctl("restart"),
    "timedatectl": lambda: None,
}


def follow(page: str) -> None:
    """Runs the commands of a runbook, in their order. Those after "Verify" may take a minute to hold."""
    text = (ROOT / f"docs/runbooks/{page}.md").read_text()
    for part, block in re.findall(r"^\*\*(\w+)|^```sh\n(.*?)^```", text, re.M | re.S):
        if part:
            step = part
            if part == "Verify" and page in MENDED:
                MENDED[page]()
        for line in block.splitlines():
            print(f"  {step.lower():8} {line}", flush=True)
            if line in STAND_INS:
                STAND_INS[line]()
                continue
            for example, here in examples.items():
                line = line.replace(example, here)
            if step == "Verify":
                works = ["bash", "-euo", "pipefail", "-c", line]
                until(line, 60, lambda: subprocess.run(works, capture_output=True, cwd=place).returncode == 0)
            else:
                run(line)


FIRED = 'count by (alertname) (count_over_time(ALERTS{alertstate="firing"}[1d]))'


def nothing_fired() -> None:
    if fired := get("query", query=FIRED)["result"]:
        raise SystemExit(f"FAILED: a healthy cluster fired {[alert['metric']['alertname'] for alert in fired]}")


def quiet() -> None:
    """Fires nothing."""
    time.sleep(60)
    for node in nodes:
        end(node)
        start(node)
        until("the cluster is whole again", 60, healthy)
    lead_with_3()
    time.sleep(30)
    nothing_fired()
    print("a quiet while, a rolling restart, a change of leader: nothing fired")
    panels()


def day(minutes: int = 60) -> None:
    """What a healthy cluster says in so many minutes, again and again for a day, fires nothing."""
    begun = int(time.time()) + 30
    time.sleep(30 + 60 * minutes)
    nothing_fired()
    scraped = '{job="haltgate", __name__!~"ALERTS.*|haltgate_halt_lag_epochs"}'
    recorded = get("query_range", query=scraped, start=str(begun), end=str(begun + 60 * minutes), step="60")["result"]
    series = []
    for one in recorded:
        name, values = one["metric"].pop("__name__"), [float(value) for _, value in one["values"]]
        values = values[:1] * (minutes + 1 - len(values)) + values
        grown = values[-1] - values[0] if re.search("_(total|bucket|count|sum|sequence|index)$", name) else 0
        # The tests' time begins with 0.
        since = begun if name.endswith("expiry_seconds") else 0
        labels = ",".join(f"{label}={json.dumps(value)}" for label, value in one["metric"].items())
        repeated = (values[at % minutes] + at // minutes * grown - since for at in range(24 * 60 + 1))
        series.append({"series": f"{name}{{{labels}}}", "values": " ".join(f"{value:f}" for value in repeated)})
    fired = {"expr": FIRED, "eval_time": "1d", "exp_samples": []}
    test = {"interval": "1m", "input_series": series, "promql_expr_test": [fired]}
    (place / "day.json").write_text(json.dumps({"rule_files": [str(RULES)], "evaluation_interval": "1m", "tests": [test]}))
    run("promtool test rules day.json")
    print(f"{minutes} quiet minutes of {len(series)} series, repeated to a day: nothing fired")


def panels() -> None:
    count = 0
    for name in dashboards.DASHBOARDS:
        for panel in dashboards.dashboard(name)["panels"]:
            for target in panel["targets"]:
                count += 1
                if not get("query", query=target["expr"].replace("$cluster", ".*"))["result"]:
                    raise SystemExit(f"FAILED: no data for {name}, {panel['title']}: {target['expr']}")
    print(f"dashboards: each of {count} expressions has data")
    for node in nodes.values():
        run(f"curl -s http://{node['http']}/metrics | promtool check metrics")


def state(page: str) -> None:
    bring_about, expected = STATES[page]
    until("a healthy cluster", 120, healthy)
    bring_about()
    for name in expected:
        amount, unit = re.fullmatch(r"(\d+)([smh])", ALERTS[name].get("for", "0s")).groups()
        waits = int(amount) * {"s": 1, "m": 60, "h": 3600}[unit]
        took = until(f"{name} fires", waits + 30, lambda: name in firing())
        until(f"the receiver hears of {name}", 30, lambda: (name, "firing") in heard)
        print(f"  fires after {took:.0f} s (for {waits} s): {name}: {firing().get(name)}", flush=True)
    follow(page.partition(":")[0])
    run("haltgate kill release org/acme --justification 'over' || true")
    # What looks back over a while goes on for as long: minutes are waited for.
    for name in expected:
        if not re.search("increase|offset 1h", ALERTS[name]["expr"]):
            back = 60 * max(map(int, re.findall(r"\[(\d+)m]", ALERTS[name]["expr"])), default=0)
            print(f"  ends after {until(f'{name} ends', back + 60, lambda: name not in firing()):.0f} s: {name}", flush=True)
            until(f"the receiver hears that {name} is over", 30, lambda: (name, "resolved") in heard)


try:
    for node in nodes:
        start(node)
    until("the cluster is formed", 60, lambda: not subprocess.run(["haltgate", "init", "--config", f"{hg}/node-1.toml"], capture_output=True).returncode)
    run("haltgate budget set org/acme 1000.00")
    watch(*nodes)
    with (place / "prometheus.log").open("w") as log:
        running["prometheus"] = subprocess.Popen(
            ["prometheus", f"--config.file={place}/prometheus.yaml", f"--storage.tsdb.path={place}/tsdb", f"--web.listen-address={prometheus}"],
            stdout=log, stderr=log)
        # Debian's reads its templates in /usr/share alone, and it is unpacked elsewhere.
        share = Path(shutil.which("prometheus-alertmanager")).parents[1] / "share"
        running["alertmanager"] = subprocess.Popen(
            ["unshare", "--map-root-user", "--mount", "sh", "-c", 'mount --bind "$0" /usr/share && exec "$@"', share,
             "prometheus-alertmanager", f"--config.file={place}/alertmanager.yaml", f"--storage.path={place}/alerts",
             f"--web.listen-address={alertmanager}", "--cluster.listen-address="],
            stdout=log, stderr=log)
    threading.Thread(target=keep_asking, daemon=True).start()
    for name, address in {"Prometheus": prometheus, "Alertmanager": alertmanager}.items():
        ready = ["curl", "-sf", "-o", "/dev/null", f"http://{address}/-/ready"]
        until(f"{name} is there", 60, lambda: subprocess.run(ready).returncode == 0)
    seen = 'count(count_over_time(up{job="haltgate"}[5m]) > 2) == 3'
    until("Prometheus has looked at each node", 60, lambda: holds(seen))
    [scene] = sys.argv[1:]
    {"quiet": quiet, "day": day}.get(scene, lambda: state(scene))()
except SystemExit:
    print(run(f"tail -n 10 {hg}/?.log"))
    raise
finally:
    for process in running.values():
        if process.poll() is None:
            process.kill()
            process.wait()
    scratch.cleanup()
