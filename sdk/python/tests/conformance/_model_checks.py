"""The checks that model calls are metered, and that a stop ends the run."""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Any
from unittest import mock

from conformance import CACHED_TOKENS, INPUT_TOKENS, MODEL, OUTPUT_TOKENS
from conformance._cluster import RealCluster
from conformance._ledger import charges
from conformance._trial import CheckSkipped, Target, Trial, require
from haltgate._transport.http import Response

# This is enough for two runs of two model calls each, but not for three.
TOKEN_CAP = 5_500


def check_metering(target: Target) -> None:
    """The tokens of each model call are reported once, whether or not it is streamed."""
    for variant in target.variants:
        for stream in False, True:
            with target.trial() as trial:
                trial.run(("free", 5), stream=stream, variant=variant)
                trial.expect_runs([("free", 5)])
                require(not trial.error, f"the agent failed with {trial.error!r}")
            fields = "model", "tokens_in", "tokens_cached", "tokens_out", "usage_estimated"
            reported = [[*map(report.get, fields)] for report in _usage(target, trial)]
            expected = [[MODEL, INPUT_TOKENS, CACHED_TOKENS, OUTPUT_TOKENS, None]] * 2
            require(reported == expected, f"with stream={stream}, the usage was {reported}")


def check_model_budget(target: Target) -> None:
    """A token budget ends the run, at the latest after the call that exceeds it."""
    if not isinstance(target.cluster, RealCluster) or not target.cluster.has_admin:
        raise CheckSkipped("this check needs a real node, which --dir selects")
    for stream in False, True:
        with target.trial() as trial:
            trial.session = trial.new_session(tags=target.cluster.cap_tokens(TOKEN_CAP))
            for amount in range(1, 6):
                trial.run(("free", amount), stream=stream)
                if trial.error:
                    break
            trial.expect_stop("")
        calls, tokens = trial.model_calls, INPUT_TOKENS + OUTPUT_TOKENS
        # The proxy reserves about 3,000 tokens for Claude Code's prompt and least thinking. A model
        # without HTTP is charged afterward, so its last call can exceed the cap.
        affordable = TOKEN_CAP // tokens
        fewest, most = (3, affordable) if _uses_http(target) else (4, affordable + 1)
        require(fewest <= len(calls) <= most, f"the model received {len(calls)} requests")
        # For the other adapters, `test_provider_clients.py` checks the limits of HTTP requests.
        if _uses_http(target):
            fits = all(limit and limit <= TOKEN_CAP - n * tokens for n, limit in enumerate(calls))
            require(fits, f"the requests had the output limits {calls}")


def check_model_halt(target: Target) -> None:
    """After a halt, no model call starts, and the run ends with `RunStopped`."""
    for variant in target.variants:
        for stream in False, True:
            with target.trial(needs_admin=True) as trial:
                _halt_at_tool_call(trial)
                # The first run finds the halt at its tool call, and the second at its model call.
                for _ in range(2):
                    trial.run(("free", 5), stream=stream, variant=variant)
                    trial.expect_stop("run_halted")
                    trial.expect_runs([])
                    calls = len(trial.model_calls)
                    require(calls == 1, f"the model received {calls} requests")


def check_counted_once(target: Target) -> None:
    """Each model call counts once, also if it bypasses a configured proxy, and a halt stops it."""
    proxy = {} if _uses_http(target) else {"HALTGATE_PROXY_URL": "http://127.0.0.1:1"}
    with mock.patch.dict(os.environ, proxy), target.trial(needs_admin=True) as trial:
        trial.run(("free", 5))
        trial.expect_runs([("free", 5)])
        require(len(usage := _usage(target, trial)) == 2, f"the usage was {usage}")
        trial.halt()
        trial.run(("free", 6))
        trial.expect_stop("run_halted")
        require(len(trial.model_calls) == 2, "a model call started after the halt")


def _usage(target: Target, trial: Trial) -> list[dict[str, Any]]:
    if not _uses_http(target):
        return list(trial.client.usage.values())
    if not isinstance(target.cluster, RealCluster) or not target.cluster.has_admin:
        raise CheckSkipped("this check needs a real node, which --dir selects")
    return charges(trial.session, target.cluster)


def _uses_http(target: Target) -> bool:
    return hasattr(target.driver, "serve_model")


def _halt_at_tool_call(trial: Trial) -> None:
    def halt_first(send: Callable[[], Response]) -> Response:
        trial.client.around_verdict = None
        trial.halt()
        return send()

    trial.client.around_verdict = halt_first
