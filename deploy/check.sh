#!/usr/bin/env bash
# check.sh [write]: checks the manifests in kubernetes/ against the schemas of the oldest Kubernetes they support and of newer
# ones, and with a helm ($HELM, or in PATH) all that the chart renders. The manifests must be what it gives with
# profiles/dev.yaml; "write" makes them so. Keeps its tools in a cache folder, so that only the first run installs something.
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
venv=${XDG_CACHE_HOME:-$HOME/.cache}/raftmq/kubernetes-validate

if ! cmp -s "$here/requirements.txt" "$venv/installed"; then
    rm -rf "$venv"
    python3 -m venv "$venv"
    "$venv/bin/pip" --quiet --disable-pip-version-check install -r "$here/requirements.txt"
    # Last: an installation that was interrupted is made anew.
    cp "$here/requirements.txt" "$venv/installed"
fi

rendered=$(mktemp -d)
trap 'rm -rf "$rendered"' EXIT
quietly() { said=$("$@" 2>&1) || { echo "$said" >&2; exit 1; }; }

files=("$here"/kubernetes/*.yaml)
export HELM=${HELM:-helm}
if command -v "$HELM" > /dev/null; then
    quietly "$venv/bin/python" "$here/check_chart.py" "${1:-check}" "$rendered"
    files+=("$rendered"/*.yaml)
else
    echo "the chart was not rendered, since there is no helm: go install helm.sh/helm/v4/cmd/helm@latest"
    [ $# -eq 0 ] || exit 1
fi
for version in 1.28.0 1.34.1 1.37.0; do
    # Strict: a misspelt key is an error, which the server would ignore.
    quietly "$venv/bin/kubernetes-validate" --strict -k "$version" "${files[@]}"
    echo "valid for Kubernetes $version: $(grep -c passed <<< "$said" || true) objects"
done

# The scripts that need root and a cluster run elsewhere; here at least they parse.
for script in "$here"/*.sh; do bash -n "$script"; done

# The clients of k8s-test.sh notice a lost message, and one out of order.
python3 -B -m doctest "$here/k8s_load.py"
