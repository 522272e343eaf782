"""Finds the usage that only Claude Code's running totals show, such as that of a compaction."""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from typing import Any

from haltgate._adapters.claude_estimates import MODEL_AFFIXES
from haltgate._models.usage import Usage

_FIELDS = (
    *("inputTokens", "outputTokens", "cacheReadInputTokens", "cacheCreationInputTokens"),
    *("cacheCreationEphemeral1hInputTokens", "webSearchRequests"),
)


class Totals:
    """Compares each model's totals with its charges. A resumed session starts from `initial`."""

    def __init__(self, initial: dict[str, Any]) -> None:
        self._previous = {model: _counts(total) for model, total in initial.items()}
        self._charged: defaultdict[str, Counter[str]] = defaultdict(Counter)

    def record_charge(self, usage: Usage) -> None:
        reads, writes = usage.cache_read_tokens, usage.cache_write_tokens
        uncached = usage.input_tokens - reads - writes
        long_writes = usage.details.get("cache_write_1h_tokens", 0)
        counts = uncached, usage.output_tokens, reads, writes, long_writes, 0
        self._charged[_name(usage.model or "")].update(dict(zip(_FIELDS, counts, strict=True)))

    def take_uncharged(self, totals: dict[str, Any], has_open_requests: bool) -> list[Usage]:
        """Returns the increase in the totals that has not been charged yet."""
        # A gateway's response can use a different model name from Claude Code's totals.
        names = set(map(_name, totals))
        aliases = [name for name in self._charged if name not in names]
        usages = []
        for model, total in totals.items():
            previous = self._previous.get(model, Counter())
            uncharged, self._previous[model] = _counts(total) - previous, _counts(total) | previous
            for name in _name(model), *aliases:
                charged = self._charged[name]
                uncharged, self._charged[name] = uncharged - charged, charged - uncharged
            if uncharged:
                counts = (uncharged[field] for field in _FIELDS)
                uncached, output, reads, writes, long_writes, searches = counts
                details = {"cache_write_1h_tokens": long_writes, "web_searches": searches}
                tokens, name = uncached + reads + writes, model.partition("[")[0]
                usages.append(Usage(max(tokens, 1), output, reads, writes, details, name))
        # An overestimate in this turn must not offset the usage of later turns.
        if not has_open_requests:
            self._charged.clear()
        return usages


def _counts(total: dict[str, Any]) -> Counter[str]:
    return Counter({field: total.get(field) or 0 for field in _FIELDS})


def _name(model: str) -> str:
    return re.sub(MODEL_AFFIXES, "", model)
