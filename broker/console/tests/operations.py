"""Compares the operations of the HTTP API with the requests in the console's scripts."""

import re
from pathlib import Path

ASSETS = Path(__file__).resolve().parents[1] / "assets"

FOR_APPLICATIONS = "Applications make it. The console consumes no messages, so that viewing them changes nothing."
NEEDS_CERTIFICATE = "It needs an operator certificate, which a browser session does not have."
RUNBOOK_STEP = "It is a step of a runbook whose other steps need a shell on the nodes."

# The reason for each operation that has no screen.
WITHOUT_SCREEN = {
    "Receive": FOR_APPLICATIONS,
    "Acknowledge": FOR_APPLICATIONS,
    "CommitTransaction": FOR_APPLICATIONS,
    "AdmitBrokerGroup": NEEDS_CERTIFICATE,
    "PromoteCatalog": NEEDS_CERTIFICATE,
    "TransferCatalog": RUNBOOK_STEP,
    "ReadmitNode": RUNBOOK_STEP,
    "AcceptClockJump": RUNBOOK_STEP,
    "ListLosses": RUNBOOK_STEP,
    "AcceptLoss": RUNBOOK_STEP,
    "DrainBrokerGroup": "The caller must repeat it until the broker group is empty, which can take hours.",
    "RebalanceCluster": "It belongs to adding a broker group, which needs a shell. The console moves single topics.",
    "TriggerSnapshot": "Nodes build their snapshots by themselves, so only tests and diagnoses need it.",
    "GetMetrics": "It returns text for Prometheus. The pages show the load of each node.",
}


def has_screen(scripts, verb, path, name):
    """Returns whether a script has the path, and, for a change, whether one checks the permission to offer it."""
    parts = [r"\$\{[^}]+\}" if it.startswith("{") else re.escape(it) for it in path[1:].split("/")]
    has_path = re.search(f"['`]{'/'.join(parts)}['`]", scripts)
    return bool(has_path) and (verb == "get" or f"('{name}')" in scripts)


def faults(openapi):
    """Returns each operation with neither a screen nor a reason, or with both, and each name that is no operation."""
    scripts = "".join(it.read_text() for it in ASSETS.glob("*.js"))
    routes = [(verb, path, it) for path, verbs in openapi["paths"].items() for verb, it in verbs.items()]
    screens = {it["operationId"]: has_screen(scripts, verb, path, it["operationId"]) for verb, path, it in routes}
    named = set(re.findall(r"(?:\bmay\w*\(|\)\)\(|needs: )'(\w+)'", scripts)) | WITHOUT_SCREEN.keys()
    return [
        *(f"{it} has neither a screen nor a reason" for it in screens if not screens[it] and it not in WITHOUT_SCREEN),
        *(f"{it} has a screen, so remove its reason" for it in WITHOUT_SCREEN if screens.get(it)),
        *(f"{it} is no operation of the API" for it in sorted(named - screens.keys())),
    ]
