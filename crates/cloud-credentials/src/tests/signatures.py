"""Writes signatures.json with botocore's signer: `pip install botocore && python signatures.py`."""

import hashlib
import json
from pathlib import Path

from botocore.auth import SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials

HOST = "https://bedrock-runtime.us-east-1.amazonaws.com"
ARN = "arn%3Aaws%3Abedrock%3Aus-east-1%3A123456789012%3Ainference-profile%2Fus.nova-v1%3A0"
JSON = [("content-type", "application/json")]
REPEATED = [("x-amzn-bedrock-trace", "a   b"), ("x-amzn-bedrock-trace", "c")]
CASES = [
    ("POST", f"{HOST}/model/amazon.nova-v1%3A0/converse", JSON, '{"text": "é"}', None),
    ("POST", f"{HOST}/model/{ARN}/converse-stream", JSON, "{}", "session/token+="),
    ("POST", f"{HOST}/model/anthropic.claude-v1:0/invoke", JSON + REPEATED, "{}", None),
    ("GET", f"{HOST}:443/models?type=A%20B&next=a%2Fb%3D&empty=", [], "", "token"),
    ("POST", "http://127.0.0.1:8080/v1/messages?beta=true", JSON, "{}", None),
]

vectors = []
for method, url, headers, body, token in CASES:
    request = AWSRequest(method, url, data=body.encode())
    for name, value in headers:
        request.headers.add_header(name, value)
    request.headers["x-amz-content-sha256"] = hashlib.sha256(body.encode()).hexdigest()
    SigV4Auth(Credentials("AKID", "secret", token), "bedrock", "us-east-1").add_auth(request)
    vectors.append(
        {
            "method": method,
            "url": url,
            "headers": headers,
            "body": body,
            "token": token,
            "date": request.headers["x-amz-date"],
            "authorization": request.headers["authorization"],
        }
    )
Path(__file__).with_suffix(".json").write_text(json.dumps(vectors, indent=2) + "\n")
