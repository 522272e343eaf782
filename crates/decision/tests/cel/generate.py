"""Generates expected_results.txt.gz, which has 2,000 random expressions and their results in CEL.

CEL is the Common Expression Language. policy_expressions.rs checks that Haltgate computes the same
results. The first line of the file has the arguments as JSON, and each further line has a result
followed by its expression.

Usage: pip install common-expression-language && python generate.py
"""

import gzip
import json
import pathlib
import random
import re

import cel

ARGS = {"n": 3, "m": -2, "s": "abc", "t": "", "ns": [1, 2, 3], "ss": ["a", "bc"], "o": {"n": 7}}
# The grammar, as (leaves, productions) for each type. B is a Boolean, N is a number, S is a string,
# and L is a list of numbers. X and Y are conditions on the loop variable x, for numbers and for
# strings respectively.
# Leaves are separated by "|" and productions by ";".
FORMS = {
    "B": (
        "true|false|has(args.n)|has(args.o.no)|(args.no > 1)|('n' in args.o)",
        "B && B;B || B;(B || B);!(B);N < N;N <= N;N > N;N >= N;N == N;N != N;S == S;S < S;N in L;S in args.ss;L == L;"
        "(S).startsWith(S);(S).endsWith(S);(S).contains(S);(L).all(x, X);(L).exists(x, X);args.ss.exists(x, Y)",
    ),
    "N": ("0|1|2|3|7|args.n|args.m|args.o.n|args['n']|args.ns[1]", "N + N;N - N;N * N;(N - N);(-(N));size(S);size(L)"),
    "S": ("''|'a'|'bc'|\"abc\"|args.s|args.t", "S + S"),
    "L": ("[]|[1, 2, 3]|args.ns", "[N];[N, N];L + L"),
    "X": ("x > 1|x == args.n", "x < N;x * x >= N;x in L"),
    "Y": ("x == 'a'", "(S).contains(x);size(x) == N"),
}


def generate(kind, depth):
    """Returns a random expression of the type `kind`, with at most `depth` levels of productions."""
    leaves, forms = FORMS[kind]
    if depth == 0 or depth < 3 and random.random() < 0.3:
        return random.choice(leaves.split("|"))
    # Choose a production, and replace each type letter in it with an expression of that type.
    return re.sub(r"\b[BNSLXY]\b", lambda hole: generate(hole[0], depth - 1), random.choice(forms.split(";")))


def evaluate(text):
    try:
        return json.dumps(cel.evaluate(text, {"args": ARGS}))
    except Exception:
        return "error"


random.seed(11)
lines = [json.dumps(ARGS)] + [f"{evaluate(text)} {text}" for text in (generate("B", 3) for _ in range(2000))]
output = pathlib.Path(__file__).with_name("expected_results.txt.gz")
output.write_bytes(gzip.compress("\n".join(lines).encode(), mtime=0))
