#!/usr/bin/env bash
# check.sh [write]: validates the manifests in kubernetes/ against the schemas of the oldest
# supported Kubernetes version and of newer ones. If Helm is available ($HELM, or in PATH), it also
# validates the rendered chart.
#
# The manifests must match the chart rendered with profiles/dev.yaml. `write` regenerates them.
# The validator is installed in a cache directory on the first run.
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
venv=${XDG_CACHE_HOME:-$HOME/.cache}/raftmq/kubernetes-validate

if ! cmp -s "$here/requirements.txt" "$venv/installed"; then
    rm -rf "$venv"
    python3 -m venv "$venv"
    "$venv/bin/pip" --quiet --disable-pip-version-check install -r "$here/requirements.txt"
    # The marker is written last, so that an interrupted installation is repeated.
    cp "$here/requirements.txt" "$venv/installed"
fi

rendered=$(mktemp -d)
trap 'rm -rf "$rendered"' EXIT
quietly() { said=$("$@" 2>&1) || { grep -v '^INFO' <<< "$said" >&2; exit 1; }; }

export CHART=$rendered/chart
"$here/chart.sh" "$CHART"

files=("$here"/kubernetes/*.yaml "$here/restore.yaml")
export HELM=${HELM:-helm}
if command -v "$HELM" > /dev/null; then
    quietly "$venv/bin/python" "$here/check_chart.py" "${1:-check}" "$rendered"
    files+=("$rendered"/*.yaml)
else
    echo "skipped the chart because helm is missing; install it with: go install helm.sh/helm/v4/cmd/helm@latest"
    [ $# -eq 0 ] || exit 1
fi
for version in 1.28.0 1.34.1 1.37.0; do
    # Strict mode rejects misspelled keys, which the API server would ignore.
    quietly "$venv/bin/kubernetes-validate" --strict -k "$version" "${files[@]}"
    echo "valid for Kubernetes $version: $(grep -c passed <<< "$said" || true) objects"
done

# Checks only the syntax of the scripts, because some need root and a cluster to run.
for script in "$here"/*.sh; do bash -n "$script"; done

# Tests that the load generator of k8s-test.sh detects lost and reordered messages.
python3 -B -m doctest "$here/k8s_load.py"
