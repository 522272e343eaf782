"""The Python program of test_open_requests.py, which describes its interface."""

import json
import os
import sys
import threading
from http.client import HTTPResponse
from urllib.request import Request, urlopen


def main() -> None:
    action, init_options = sys.argv[1], json.loads(sys.argv[2])
    if init_options is not None:
        import haltgate

        haltgate.init(**init_options)
    print(os.getpid(), flush=True)
    if action == "call":
        print(ask().read().decode())
    elif action == "close-stream":
        with ask(stream=True) as response:
            response.readline()
        sys.stdin.read()
    else:
        for _ in range(20):
            threading.Thread(target=ask, daemon=True).start()
        threading.Event().wait()


def ask(stream: bool = False) -> HTTPResponse:
    body = {"model": "gpt-4o", "messages": [{"role": "user", "content": "Hello"}], "stream": stream}
    headers = {"authorization": "Bearer not-a-key", "content-type": "application/json"}
    url = os.environ["OPENAI_BASE_URL"] + "/chat/completions"
    response: HTTPResponse = urlopen(Request(url, json.dumps(body).encode(), headers))
    return response


if __name__ == "__main__":
    main()
