#!/usr/bin/env bash
# chart.sh DIRECTORY: assembles the Helm chart in DIRECTORY, from helm/ and the alerts and dashboards
# in grafana/. It replaces a chart that is already there.
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
chart=${1:?usage: chart.sh DIRECTORY}

# Only an assembled chart has a `files` directory, so this never deletes the chart's source.
if [ -f "$chart/Chart.yaml" ] && [ -f "$chart/files/alerts.yml" ]; then
    rm -r "$chart"
elif [ -e "$chart" ]; then
    echo "error: $chart exists and is not an assembled chart; name a new directory" >&2
    exit 1
fi
mkdir -p "$chart/files"
cp -R "$here"/helm/* "$chart"
cp -R "$here"/../grafana/{alerts.yml,dashboards} "$chart/files"
