"""Tests that the SDK recognizes the proxy's providers and its cases in `tests/data/model-calls`."""

import json
import shutil
import subprocess
import sys
from pathlib import Path
from urllib.parse import urlsplit

from support.paths import ROOT

from haltgate._models import providers


def test_every_case_has_a_metered_route() -> None:
    for case in json.loads((ROOT / "tests/data/model-calls/cases.json").read_text()):
        url = urlsplit(f"https://{case['url']}")
        provider = providers.provider_at(url.netloc)
        route = provider and providers.route(provider, "POST", url.path)
        assert route and not route.is_free, case["name"]


def test_new_provider_needs_only_generated_data(tmp_path: Path) -> None:
    catalog = "crates/model-api/data/providers.toml"
    for name in "scripts/generate", "sdk/python/haltgate", "sdk/typescript/src":
        shutil.copytree(ROOT / name, tmp_path / name)
    for name in catalog, "sdk/default-rules.toml", "crates/protocol/src/guard_config/file.rs":
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / name, tmp_path / name)
    with (tmp_path / catalog).open("a") as file:
        file.write(
            '[[providers]]\nid = "new"\nhosts = ["new.test"]\nbases = { "" = ["anthropic"] }'
        )
    subprocess.run([tmp_path / "scripts/generate/sdk-data"], check=True)
    program = """
import haltgate, urllib.request
haltgate.init()
try:
    urllib.request.urlopen("https://new.test/messages", b"{}")
except haltgate.Denied:
    print("redirected")
"""
    output = subprocess.check_output([sys.executable, "-c", program], cwd=tmp_path / "sdk/python")
    assert output == b"redirected\n"
