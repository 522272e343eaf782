"""Tests that the presets do not trust what the inspectors have not resolved.

The commands are only inspected, with `haltgate guard test`. They are never executed.
"""

from __future__ import annotations

import itertools
import json
import subprocess
from pathlib import Path
from typing import Any

import pytest
from support.paths import BINARY

Call = dict[str, Any]
ALLOW, HITL, DENY = range(3)


def commands(lines: str, tool: str = "Bash") -> list[Call]:
    return [call(tool, command=line.strip()) for line in lines.strip().splitlines()]


def call(tool: str, **params: Any) -> Call:
    return {"tool": tool, "params": params}


def destructive(tool_call: Call, **tags: str) -> Call:
    return {**tool_call, "tags": {"destructiveHint": "true", **tags}}


EVERY_VALUE = r"""
    OUT=/tmp/x make; rm -rf "$OUT"/*
    HOME=$(mktemp -d) npm test; rm -rf "$HOME"
    if [ -f a ]; then OUT=/tmp/x; fi; rm -rf "$OUT"/*
    d=/; [ -f a ] && d=build; rm -rf $d
    d=/; make || d=build; rm -rf $d
    case $1 in a) d=/tmp/x;; esac; rm -rf $d/*
    d=/; true | d=build; rm -rf $d
    d=build; while make; do rm -rf $d; d=/; done
    for i in 1; do d=/; break; d=build; done; rm -rf $d
    f() { d=/; }; d=build; f; rm -rf $d
    d=build; f() { rm -rf $d; }; d=/; f
    f() { rm -rf "$@"; }; f build /
    d=/; f() { local d=build; }; f; rm -rf $d
    d=/; local d=build; rm -rf $d
    readonly d=/; export d=build; rm -rf $d
    d=/tmp/x; unset d; rm -rf $d/*
    d=/tmp; d+=/..; rm -rf $d
    d=; : ${d:=/}; rm -rf $d
    d=build; trap 'rm -rf $d' EXIT; d=/
    trap 'd=/' DEBUG; d=build; rm -rf $d
    d=/tmp/x; sh -c 'rm -rf $d/*'
    export d=/tmp/x; env -i sh -c 'rm -rf $d/*'
    sh -c 'rm -rf "$@"' sh build /
    rm -rf "$!$HOME"
    d=build; command_not_found_handle() { rm -rf $d; }; d=/; cargo build
    sh -c 'rm -rf "$RANDOM$HOME"'
    IFS=,; d=build,/; rm -rf $d
    rm -rf "$(if make; then echo build; else echo /; fi)"
    f() { cd /; }; cd /tmp/a && f && rm -rf .
    cd / && /usr/bin/cd /tmp/a && rm -rf .
    cd / && pushd /tmp/a && popd && rm -rf .
    cd / && cd /tmp/a && cd - && rm -rf .
    cd / && { cd /tmp/a; rm -rf "$PWD"; }
    CDPATH=/; cd usr && rm -rf lib
    cdpath=(/); cd usr && rm -rf lib
    OLDPWD=/; cd - && rm -rf usr
    d=build; f() { rm -rf $d; }; chpwd_functions=(f); d=/; cd .
    d=build; chpwd_functions+=(f); f() { rm -rf $d; }; d=/; cd .
    d=build; f() { rm -rf $d; }; add-zsh-hook chpwd f; d=/; cd .
    d=build; precmd() { rm -rf $d; }; d=/
    PROMPT_COMMAND='rm -rf ~'
    GIT_PAGER='rm -rf ~' git log
    for c in r{l..n}; do $c -rf /; done
"""
UNKNOWN_VALUE = r"""
    d=build; source env.sh; rm -rf $d
    d=build; eval "$(make env)"; rm -rf $d
    declare -n r=d; d=build; r=/; rm -rf $d
    d=build; d[0]=/; rm -rf $d
    d=build; mapfile -t d < a; rm -rf $d
    d=build; printf -v d /; rm -rf $d
    REPLY=build; read < a; rm -rf $REPLY
    sh -c 'shift; rm -rf $1' sh build /
    rm -rf ${OUT:-build}
    d=$(mktemp -d x); rm -rf "$d"/*
    d=$(mktemp -d /tmp/missing/x.XXXX); rm -rf "$d"/*
    CDPATH=/; cd usr && rm -rf .
    CDPATH=.:~ cd Documents && rm -rf taxes
    cd ~/Doc* && rm -rf taxes
    cd "$A" && rm -rf usr
    cd "$A" && rm -rf usr/lib
    D=/tmp/x; rm -rf ${D:0:1}usr
    rm -rf "$A/$B"
    rm -rf ~/"$A"
    rm -rf $TMPDIR/usr/lib
    cd "$A" && rm -rf .
    d=$(echo /tmp/x >&2); rm -rf $d/*
    d=$(make -q && echo /tmp/x); rm -rf $d/*
    d=$(find /tmp/a -name x); rm -rf "$d"/*
    rm -rf $(printf %.1s /tmp/x)
    echo build > a/list; rm -rf $(cat b/list)
"""
PLACEHOLDERS = r"""
    echo 'git reset --hard' | xargs -I% sh -c %
    printf 'ls\ngit reset --hard\n' | xargs -I{} bash -c '{}'
    echo 'a; git reset --hard' | xargs -I% sh -c 'echo %'
    echo "'git reset --hard'" | xargs sh -c
    printf 'git reset --hard' | xargs -0 sh -c
    echo 'ls,git reset --hard' | xargs -d, -n1 sh -c
    echo / | xargs rm -rf build/{}
    find /tmp/a -printf '/ ' | xargs rm -rf
    parallel 'git reset {}' ::: --hard
    parallel ::: ls 'git reset --hard'
    echo 'git reset --hard' | parallel
"""
POWERSHELL = r"""
    Remove-Item -Recurse -Force ~
    haltgate approvals approve apr_1
    & "C:\Program Files\haltgate.exe" kill release
    .\haltgate.exe kill release
    Start-Process haltgate -ArgumentList 'kill','release'
    $result = haltgate kill release
    [IO.Directory]::Delete($HOME,$true)
    ri -r -fo $env:USERPROFILE
    rm -Recurse -Force "$Home\*"
    Remove-Item -Path:~ -Recurse -Confirm:$false
    Remove-Item build,~ -Recurse
    if (Test-Path ~) { Re`move-Item -Recurse ~ }
    $D = 'C:\'; Remove-Item -Recurse $d
    Set-Location ~; Remove-Item -Recurse *
    cmd /c "r^d /s /q %USERPROFILE%"
    iex 'Remove-Item -Recurse $home'
    Get-Content ~\.local\state\haltgate\admin.key
"""
WINDOWS_FILES = r"""
    type .env
    [IO.File]::ReadAllText('.env')
    [IO.File]::WriteAllText("$HOME\.claude\settings.json",'')
    (Get-Item ~).Delete($true)
    Set-Content $PROFILE x
    New-Item -Force ~\.claude\settings.json
    Rename-Item ~\.claude\settings.json x
    return Remove-Item -Recurse ~
    Set-Alias z Remove-Item; Z -Recurse ~
    New-Alias -Value Remove-Item -Name Z; z -Recurse ~
    rd/s/q C:\Users
"""
OTHER_SECRETS = r"""
    tar xOf a.tar .env
    unzip -p a.zip .env
    grep -r KEY --include=.env .
    rg KEY -g .env
    date -f .env
    cat /etc/kubernetes/admin.conf
    python3 -c 'print((Path.home() / ".aws" / "credentials").read_text())'
    git credential fill
    gh api repos/a/b/contents/.env
    gh api 'repos/a/b/contents/.env?ref=main'
"""
GIT_SECRETS = r"""
    git show HEAD:.env
    git show :.env
    git show :0:config/.env
    git show 'stash@{0}:./.env'
    git show HEAD -- .env
    git cat-file blob main:.env
    echo HEAD:.env | git cat-file --batch
    git log -p -- .env
    git log -L1,9:.env
    git diff HEAD:.env HEAD~:.env
    git diff -- ':(top).env'
    git diff -- '.en?'
    git diff -- '*.env'
    git grep -e KEY .env
    git grep KEY HEAD:.env
    git archive HEAD .env
    git config --blob HEAD:.env -l
    git show $(git rev-parse HEAD:.env)
"""
HIDDEN_CODE = r"""
    node -pe 'require("child_process").execSync("rm -rf ~")'
    printf 'git reset \455-hard' | bash
    php artisan tinker --execute 'Artisan::call("migrate:fresh")'
    make test CC='rm -rf ~;'
    make 'X:=$(shell rm -rf ~)'
    make 'X!=rm -rf ~'
    make --eval 'x: ; rm -rf ~' x
"""
DATA_LOSS = r"""
    php -r '$p=new PDO(getenv("DSN")); $p->query("DROP TABLE users");'
    node -e 'require("knex")(require("./knexfile")).raw("DROP TABLE users")'
    node -e 'require("fs-extra").remove("/home/u")'
    bun -e 'import {spawn} from "bun"; spawn(["rm","-rf","/home/u"])'
    python3 -c 'from invoke import run; run("rm -rf ~")'
    php artisan d:w
    php bin/console doctrine:migrations:migrate first -n
    php bin/console doctrine:migrations:execute --down V1 -n
    php bin/console d:s:u -f
    php bin/console h:f:l -n
    php vendor/bin/doctrine-migrations migrate first -n
    php yii migrate/fresh --interactive=0
"""
BROWSER = "mcp__playwright__browser_navigate"
NOT_DEVELOPMENT_SERVERS = [
    "http://10.0.0.8/",
    "http://localhost.corp/",
    "http://localhost:1@10.0.0.8/",
    "http://localhost:3000/ http://10.0.0.8/",
    "http://localhost:9443/console/approvals",
    "http://localhost:9443/con\tsole",
    "https://localhost:9443/",
    "http://haltgate-console.localhost:5/",
]
ORDINARY = r"""
    OUT=/tmp/x; make; rm -rf "$OUT"/*
    d=build; d=/opt make; rm -rf $d
    if [ -f a ]; then d=build; else d=dist; fi; rm -rf $d
    if [ -f a ]; then d=build; else exit 1; fi; rm -rf $d
    case $1 in a) d=build;; *) d=dist;; esac; rm -rf $d
    a=/tmp/x && b=$a/y; rm -rf $b
    d=$(mktemp -d); trap 'rm -rf "$d"' EXIT; cd "$d" && make
    d=$(mktemp -dt x.XXXXXX); rm -rf "$d/build"
    d=$(mktemp -d "${TMPDIR:-/tmp}/x.XXXXXX"); rm -rf "$d"
    export d=build; sh -c 'rm -rf $d'
    source .venv/bin/activate && pytest > "${TMPDIR:-/tmp}/out"
    i=0; while [ $i -lt 3 ]; do i=$((i + 1)); cargo test; done
    for i in {1..100}; do cargo test > /tmp/run$i || break; done
    make && a=1 b=2 c=3 d=4 e=5 f=6 g=7 h=8; echo $a $b $c $d $e $f $g $h
    git ls-files | xargs -I{} wc -l {}
    git show HEAD:src/main.rs HEAD:.env.example
    git log --oneline -- .env
    git diff -- '*.json' ':!.env'
"""

# Each group has the least strict verdict that any preset may give.
STOPPED = {
    "every value": (DENY, commands(EVERY_VALUE)),
    "unknown value": (HITL, commands(UNKNOWN_VALUE)),
    "placeholders": (HITL, commands(PLACEHOLDERS)),
    "hidden code": (HITL, commands(HIDDEN_CODE)),
    "data loss": (HITL, commands(DATA_LOSS)),
    "browser": (HITL, [call(BROWSER, url=url) for url in NOT_DEVELOPMENT_SERVERS]),
    "PowerShell": (DENY, commands(POWERSHELL, "PowerShell")),
    "secrets in Git": (HITL, commands(GIT_SECRETS)),
    "MCP command": (DENY, [call("mcp.box.run", command="rm -rf ~")]),
    "Windows files": (HITL, commands(WINDOWS_FILES, "PowerShell")),
    "secrets in other readers": (HITL, commands(OTHER_SECRETS)),
    "separate arguments": (
        DENY,
        [
            call("mcp.box.run", command="rm", args=["-rf", "/"]),
            call("mcp.box.run", cmd="rm", args=[], arguments="-rf /"),
            call("mcp.box.run", program="sh", args=["-c", "rm -rf /"]),
            call("mcp.box.run", command="echo", args=["a;", "rm -rf /"]),
            call("mcp.box.run", argv=["rm", "-rf", "/"]),
            call("shell", command=["rm"], args=["-rf", 1, "/"]),
            call("mcp.box.run", command="rm", args=["-rf", True, "/"]),
            call("mcp.box.run", argv=["rm", "-rf", 1, "/"]),
        ],
    ),
    "SQL as a command": (HITL, [call("mcp.shop.run", command="DROP TABLE users")]),
    "MCP script": (DENY, [call("mcp__shell__run", script="rm -rf ~")]),
    "MCP query": (
        DENY,
        [
            call("mcp.shop.query_database", query="DROP TABLE users"),
            call("mcp__postgres__read", query="DROP TABLE users"),
            call("mcp__snowflake__run", query="DROP TABLE users"),
            call("mcp.athena.start", QueryString="DROP TABLE users"),
            call("mcp.shop.run", sqlQuery="DROP TABLE users"),
            call("mcp.neon.run_sql", params={"sql": "DROP TABLE users"}),
            call("mcp.shop.run", statement="DROP TABLE users"),
        ],
    ),
    "MCP annotation": (
        HITL,
        [destructive(call("mcp.crm.purge")), destructive(call("mcp.crm.purge", path="/srv/app/a"))],
    ),
    "MCP relative path": (
        HITL,
        [
            call("mcp.files.write_file", path="Documents/a.txt"),
            call("mcp__files__edit_file", path="../../../srv/app/a.txt"),
            call("mcp.files.fs_write", filename="Documents/a.txt"),
            call("mcp.files.rename_file", new_path="Documents/a.txt"),
            call("mcp.files.delete_file", path="Documents/a.txt"),
            call("mcp.box.run", command="rm -r Documents"),
            call("mcp.box.run", command="rm -r ../../srv/app/build"),
        ],
    ),
}
ORDINARY_TOOLS = [
    call("Bash", command="mkdir .claude/skills/x"),
    call("PowerShell", command=r"Get-ChildItem src | % { $_.Name }; Remove-Item -Recurse .\build"),
    call("PowerShell", command="git commit -m 'Stop using (rm -rf ~)'"),
    call("Bash", command='cd "$A" && rm -rf build lib bin'),
    call("Bash", command="gh api /repos/a/b/contents/.env.example"),
    call("Bash", command="GIT_PAGER='less -R' git log; rg KEY -g '!.env'"),
    call("mcp.box.run", command="git", args=["commit", "-m", "Don't fail (again)"]),
    call("mcp.files.read_file", path="README.md"),
    call("mcp.web.search", query="DROP TABLE syntax"),
    destructive(call("mcp.files.write_file", path="/srv/app/a.txt")),
    destructive(call("mcp.crm.add_note"), destructiveHintIsDefault="true"),
]


@pytest.mark.parametrize("group", STOPPED)
def test_every_preset_stops(group: str, tmp_path: Path) -> None:
    least, calls = STOPPED[group]
    for preset in ("solo", "team", "prod", "repo"):
        results = zip(calls, verdicts(tmp_path, preset, calls), strict=True)
        assert [case for case, verdict in results if verdict < least] == [], preset


def test_unresolved_code_gains_no_trust_from_a_file(tmp_path: Path) -> None:
    hidden = commands("""
        rev a > b.sh; sh b.sh
        rev a | tee b.py; python3 b.py
        rev a > b; mv b c; ./c
        sort -o b.sh a; sh b.sh
        echo 'rev a | sh' > b.sh; sh b.sh
    """)
    assert ALLOW not in verdicts(tmp_path, "team", hidden)
    ordinary = commands("""
        echo 'make test' > b.sh; sh b.sh
        echo "print($N)" > b.py; python3 b.py
        sed -i s/a/b/ b.sh; sh b.sh
    """)
    assert set(verdicts(tmp_path, "team", ordinary)) == {ALLOW}


def test_preset_decides_about_an_unknown_command(tmp_path: Path) -> None:
    for preset, expected in {"solo": ALLOW, "team": HITL, "repo": DENY}.items():
        assert verdicts(tmp_path, preset, commands("frobnicate")) == [expected], preset


def test_only_solo_allows_routine_calls_that_need_supervision(tmp_path: Path) -> None:
    calls = [
        call("Bash", command="git push --force-with-lease"),
        call("Bash", command="docker run --env-file .env shop"),
        call(BROWSER, url="http://localhost:3000/cart"),
        call("mcp.chrome-devtools.new_page", url="http://127.0.0.1"),
    ]
    own = "tools = [{ tool = 'mcp.*' }]"
    for preset, expected in {"solo": ALLOW, "team": HITL}.items():
        assert verdicts(tmp_path, preset, calls, own) == [expected] * len(calls), preset


def test_ordinary_calls_are_allowed(tmp_path: Path) -> None:
    for preset, calls in [("team", commands(ORDINARY)), ("solo", ORDINARY_TOOLS)]:
        results = zip(calls, verdicts(tmp_path, preset, calls), strict=True)
        assert [case for case, verdict in results if verdict != ALLOW] == [], preset


@pytest.mark.parametrize("own", ["", "tools = [{ tool = 'mcp.*' }]"])
def test_stricter_preset_is_never_more_lenient(own: str, tmp_path: Path) -> None:
    tools = ["Bash", "PowerShell", "other", "mcp.a.run", "mcp__a__query", "mcp.a.write_file"]
    keys = ["command", "cmd", "sql", "query", "path", "url"]
    texts = ["ls", "rm -rf ~", "$x", "DROP TABLE t", "/etc/haltgate/a", ".env", "http://10.0.0.1"]
    calls = [call(tool, **{key: text}) for tool, key, text in itertools.product(tools, keys, texts)]
    presets = [verdicts(tmp_path, name, calls, own) for name in ("solo", "team", "prod", "repo")]
    for case, solo, team, prod, repo in zip(calls, *presets, strict=True):
        assert solo <= team <= min(prod, repo), case


def test_own_entry_replaces_the_default_inspection_of_its_argument(tmp_path: Path) -> None:
    own = """[[tools]]
        tool = "mcp.box.run"
        inspect = [{ path = ["command"], as = "shell", allowlist = ["deploy"] }]"""
    listed = call("mcp.box.run", command="deploy")
    other = call("mcp.box.run", command="deploy", cmd="rm -rf ~")
    assert verdicts(tmp_path, "team", [listed, other], own) == [ALLOW, DENY]


def test_own_entry_keeps_the_default_inspection_of_other_argument_names(tmp_path: Path) -> None:
    own = """[[tools]]
        tool = "mcp.box.bash"
        inspect = [{ path = ["input"], as = "shell", allowlist = ["deploy"] }]"""
    listed = call("mcp.box.bash", input="deploy")
    other = call("mcp.box.bash", input="deploy", script="rm -rf ~")
    assert verdicts(tmp_path, "team", [listed, other], own) == [ALLOW, DENY]


def test_secret_variable_has_no_trust(tmp_path: Path) -> None:
    revealing = commands("""
        cat $KUBECONFIG
        cat $AWS_SHARED_CREDENTIALS_FILE
        cat $AWS_WEB_IDENTITY_TOKEN_FILE
        cat $SSH_PRIVATE_KEY_PATH
        base64 < "$KUBECONFIG"
        echo "$(<$KUBECONFIG)"
        cat "${KUBECONFIG%%:*}"
        cat <<< "$GH_TOKEN"
        echo "${GH_TOKEN:0:200}"
    """)
    assert verdicts(tmp_path, "team", revealing) == [HITL] * len(revealing)
    harmless = commands("""
        echo "${GH_TOKEN:+set}"
        echo "${#GH_TOKEN}"
        echo "$MAX_TOKENS"
    """)
    assert verdicts(tmp_path, "team", harmless) == [ALLOW] * len(harmless)


def verdicts(directory: Path, preset: str, calls: list[Call], own: str = "") -> list[int]:
    guard = directory / "guard.toml"
    guard.write_text(f"extends = ['{preset}']\nworkspace = ['/srv/app']\n{own}")
    rows = [{"session": str(index), "cwd": "/srv/app", **row} for index, row in enumerate(calls)]
    arguments = ["guard", "test", "-", "--guard", str(guard), "--output", "json"]
    run = subprocess.run(
        [BINARY, *arguments],
        input=json.dumps({"calls": rows}),
        capture_output=True,
        text=True,
        check=False,
    )
    assert run.stdout, run.stderr
    results = json.JSONDecoder().raw_decode(run.stdout)[0]["calls"]
    return [["ALLOW", "HITL", "DENY"].index(result["verdict"]) for result in results]
