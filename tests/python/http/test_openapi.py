"""The server conforms to its OpenAPI document, for requests that schemathesis generates."""

from __future__ import annotations

import subprocess

from conftest import Mesh

# The document cannot express every rule for names and times, so a conforming request may be refused.
CHECKS = (
    "status_code_conformance,content_type_conformance,response_headers_conformance,"
    "response_schema_conformance,unsupported_method,not_a_server_error"
)
# 503 is the response for a revision that the store has not reached.
SETTINGS = """
[checks.not_a_server_error]
expected-statuses = ["2xx", "3xx", "4xx", "503"]
[parameters]
"path.topic" = "orders"
"query.wait" = "10ms"
"""


def test_answers_fit_the_document(mesh: Mesh) -> None:
    [node] = mesh.cluster("a")
    node.ask("POST", "/v1/topics/orders/records", "one")
    (mesh.folder / "schemathesis.toml").write_text(SETTINGS)
    command = ["schemathesis", "run", f"{node.url}/openapi.json", "--checks", CHECKS]
    command += ["--generation-deterministic", "--max-examples=30", "--suppress-health-check=all"]
    # A subscription never ends.
    command += ["--exclude-operation-id=subscribe", "--phases=examples,coverage,fuzzing"]
    subprocess.run(command, cwd=mesh.folder, check=True, timeout=600)
    assert node.ask("GET", "/livez")["ok"]
