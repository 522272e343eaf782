"""Tests that the SDK recognizes the requests of the proxy's cases in `tests/data/model-calls`."""

import json
from urllib.parse import urlsplit

from support.paths import ROOT

from haltgate._models import providers


def test_every_case_has_a_metered_route() -> None:
    for case in json.loads((ROOT / "tests/data/model-calls/cases.json").read_text()):
        url = urlsplit(f"https://{case['url']}")
        provider = providers.provider_at(url.netloc)
        route = provider and providers.route(provider, "POST", url.path)
        assert route and not route.is_free, case["name"]
