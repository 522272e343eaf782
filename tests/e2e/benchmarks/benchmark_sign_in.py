"""Measures what JWTs cost one node: CPU time for each call, and the time to sign in a fleet.

A single node is the hardest case. It verifies every token, and no replication hides that cost.
"""

import json
import math
import statistics
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from http.client import HTTPException, HTTPSConnection
from uuid import uuid4

from support.benchmark import Target, cpu_seconds, print_table, print_targets
from support.cluster import NO_LOOP_DETECTION
from support.issuer import IssuerCluster, MockIssuer

ROUNDS, ROUND_SECONDS, CALLERS = 12, 2, 4
PODS, CONCURRENT_PODS, SIGN_IN_TIMEOUT = 10_000, 32, 90


def main() -> int:
    with MockIssuer() as issuer, IssuerCluster(issuer) as cluster:
        cluster.set_issuer("kubernetes", issuer.workload_settings())
        cluster.set_budget("org/acme", "unlimited")
        cluster.put_guard(NO_LOOP_DETECTION)
        targets = [compare_cpu_time(cluster), *sign_in_pods(cluster)]
    return 0 if print_targets(targets) else 1


def compare_cpu_time(cluster: IssuerCluster) -> Target:
    identity = ["org/acme/agent/payments.bot", "--team=payments"]
    credentials = {
        "API key": cluster.cli("access", "api-key", "issue", *identity)["key"],
        "JWT": pod_token(cluster.issuer, "bot"),
    }
    times = {name: [] for name in credentials}
    # The first round warms the node up. The order alternates, so that drift affects both alike.
    for number in range(ROUNDS + 1):
        for name in sorted(credentials, reverse=number % 2 == 1):
            microseconds = 1e6 * cpu_per_call(cluster, credentials[name])
            if number:
                times[name].append(microseconds)
    rows = [(name, statistics.median(each), min(each), max(each)) for name, each in times.items()]
    print_table(["Credential", "Median CPU time for a call (µs)", "Minimum", "Maximum"], rows)
    ratio = statistics.median(jwt / key for key, jwt in zip(*times.values(), strict=True))
    return Target("CPU time with a JWT, relative to an API key", ratio, "at most", 1.1)


def cpu_per_call(cluster: IssuerCluster, credential: str) -> float:
    """Returns the node's CPU time in seconds for a verdict and its report."""

    def make_calls(_: int) -> int:
        def post(path: str, **body: object) -> dict:
            headers = {"authorization": f"Bearer {credential}", "idempotency-key": uuid4().hex}
            connection.request("POST", path, json.dumps(body), headers)
            response = connection.getresponse()
            assert response.status == 200, response.read()
            return json.load(response)

        with closing(HTTPSConnection(cluster.https[0], context=cluster.tls)) as connection:
            calls = f"/v1/sessions/{post('/v1/sessions')['session']}/calls"
            count, end = 0, time.monotonic() + ROUND_SECONDS
            while time.monotonic() < end:
                verdict = post(calls, tool="search", params={"page": count})
                assert verdict["verdict"] == "ALLOW", verdict
                post(f"{calls}/{verdict['request_id']}/outcome", ok=True)
                count += 1
            return count

    pid = cluster.local.processes[1].pid
    before = cpu_seconds(pid)
    with ThreadPoolExecutor(CALLERS) as threads:
        count = sum(threads.map(make_calls, range(CALLERS)))
    return (cpu_seconds(pid) - before) / count


def sign_in_pods(cluster: IssuerCluster) -> list[Target]:
    """Each pod makes its own TLS connection, and opens a session with its own RS256 token."""
    tokens = [pod_token(cluster.issuer, f"service-{pod % 100}") for pod in range(PODS)]
    start = time.monotonic()

    def sign_in(token: str) -> bool:
        body = {"session_key": uuid4().hex}
        while time.monotonic() < start + SIGN_IN_TIMEOUT:
            with suppress(OSError, HTTPException):
                response = cluster.request("/v1/sessions", body, token)
                if response.status == 200:
                    return True
                assert response.status in (429, 503, 504), response.body
            time.sleep(0.1)
        return False

    with ThreadPoolExecutor(CONCURRENT_PODS) as threads:
        count = sum(threads.map(sign_in, tokens))
    seconds = time.monotonic() - start if count == PODS else math.nan
    return [
        Target("Pods that signed in", count, "exactly", PODS),
        Target("Seconds until all had signed in", seconds, "at most", 60),
    ]


def pod_token(issuer: MockIssuer, account: str) -> str:
    """Returns a token with all claims of a real one, because its size affects the CPU time."""
    names = {"serviceaccount": account, "pod": f"{account}-{uuid4().hex[:16]}", "node": "worker-1"}
    objects = {kind: {"name": name, "uid": str(uuid4())} for kind, name in names.items()}
    claims = {"kubernetes.io": {"namespace": "payments", **objects}, "nbf": int(time.time())}
    return issuer.pod_token(account=account, **claims)


if __name__ == "__main__":
    sys.exit(main())
