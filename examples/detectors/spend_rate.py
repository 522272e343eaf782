"""Halts an agent whose spending rises far above its own average.

Set HALTGATE_URL, HALTGATE_CA and HALTGATE_DETECTOR_TOKEN as described in
docs/how-to/use-the-kill-switch.md.
"""

import json
import os
import ssl
import sys
import time
import urllib.error
import urllib.request
from collections import defaultdict

# Haltgate measures time in nanoseconds and money in billionths of a US dollar.
SECOND = DOLLAR = 1_000_000_000
RECENT = 60 * SECOND
BASELINE = 3600 * SECOND
FACTOR = 10
MINIMUM = 1 * DOLLAR


def main():
    # For each agent, this maps a call to the time and the cost of its settlement.
    charges = defaultdict(dict)
    since, sequence = time.time_ns() - BASELINE - RECENT, 0
    while True:
        try:
            hits = [hit for hit in settlements(since) if int(hit["entry"]["sequence"]) > sequence]
            for scope in {remember(charges, hit) for hit in hits}:
                check(scope, charges[scope], time.time_ns())
            if hits:
                last = hits[-1]["entry"]
                since, sequence = int(last["timestamp_ns"]), int(last["sequence"])
            request("detectors/check-in")
        except urllib.error.HTTPError as error:
            print(error.read().decode(), file=sys.stderr)
        except OSError as error:
            print(error, file=sys.stderr)
        time.sleep(2)


def settlements(since):
    """Yields the audit entries that record the cost of a call, oldest first."""
    token = ""
    while True:
        page = request("audit/search", kind="settlement", since_ns=since, oldest_first=True, page_token=token)
        if page["index_problem"]:
            raise OSError(page["index_problem"])
        yield from page["hits"]
        if not (token := page["next_page_token"]):
            return


def remember(charges, hit):
    """Stores the cost of a call, and returns the scope of its agent."""
    entry = hit["entry"]
    scope = f"org/{entry['organization_id']}/agent/{entry['agent_id']}"
    call = entry["session_id"], entry["call_number"]
    charges[scope][call] = int(entry["timestamp_ns"]), int(hit.get("cost_nanos", 0))
    return scope


def check(scope, calls, now):
    """Reports the agent if its recent spending is unusual. A new agent has an average of zero."""
    for call in [call for call, (at, _) in calls.items() if at < now - RECENT - BASELINE]:
        del calls[call]
    recent = sum(cost for at, cost in calls.values() if at >= now - RECENT)
    average = (sum(cost for _, cost in calls.values()) - recent) * RECENT / BASELINE
    if recent >= MINIMUM and recent > FACTOR * average:
        reason = f"spent ${recent / DOLLAR:.2f} in a minute; its average is ${average / DOLLAR:.2f}"
        request("detectors/report", scope=scope, severity="SEVERITY_HIGH", reason=reason)
        print(f"halted {scope}: {reason}", flush=True)


def request(path, **body):
    message = urllib.request.Request(
        f"{os.environ['HALTGATE_URL']}/v1/admin/{path}",
        json.dumps(body).encode(),
        {"Authorization": f"Bearer {os.environ['HALTGATE_DETECTOR_TOKEN']}"},
    )
    tls = ssl.create_default_context(cafile=os.environ.get("HALTGATE_CA"))
    with urllib.request.urlopen(message, timeout=30, context=tls) as response:
        return json.load(response)


if __name__ == "__main__":
    main()
