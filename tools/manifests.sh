#!/usr/bin/env bash
# Render the plain manifests from the Helm chart: tools/manifests.sh [DIRECTORY], by default deploy/kubernetes.
# Run tools/setup.sh test first, for helm.
set -euo pipefail
cd "$(dirname "$0")/.."
out=${1:-deploy/kubernetes}
PATH=$PWD/build/conda/bin:$PATH

render() { # HEADING ARGUMENT...
    printf '# %s\n# Made from the Helm chart by tools/manifests.sh; change the chart, not this file.\n' "$1"
    helm template weftnet deploy/helm/weftnet "${@:2}" | sed -e '1{/^---$/d}' -e '/^# Source: /d' -e '/^$/d'
}

render "Weftnet as the pod network of a Kubernetes cluster, or in Weave Net's place: docs/operate/kubernetes.md" \
    --set=update.reserve=true --kube-version=1.30.0 >"$out/weave-net.yaml"
render "PodMonitor, alerts and dashboard for the Prometheus Operator and Grafana: docs/operate/monitoring.md" \
    --show-only templates/monitoring.yaml --set=metrics.{podMonitor,rules,dashboard}.enabled=true \
    >"$out/monitoring.yaml"
