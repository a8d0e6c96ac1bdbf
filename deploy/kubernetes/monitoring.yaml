# PodMonitor, alerts and dashboard for the Prometheus Operator and Grafana: docs/operate/monitoring.md
# Made from the Helm chart by tools/manifests.sh; change the chart, not this file.
apiVersion: v1
kind: ConfigMap
metadata:
  name: weave-net-dashboard
  namespace: "kube-system"
  labels:
    app.kubernetes.io/name: weftnet
    grafana_dashboard: "1"
    name: weave-net
data:
  weftnet.json: |
    {
      "uid": "weftnet",
      "title": "Weftnet",
      "tags": ["weftnet", "network"],
      "schemaVersion": 39,
      "graphTooltip": 1,
      "refresh": "1m",
      "time": {"from": "now-6h", "to": "now"},
      "templating": {"list": [
        {
          "name": "datasource",
          "label": "Data source",
          "type": "datasource",
          "query": "prometheus"
        },
        {
          "name": "job",
          "label": "Job",
          "type": "query",
          "datasource": {"type": "prometheus", "uid": "${datasource}"},
          "query": "label_values(weft_info, job)",
          "refresh": 2
        },
        {
          "name": "instance",
          "label": "Node",
          "type": "query",
          "datasource": {"type": "prometheus", "uid": "${datasource}"},
          "query": "label_values(up{job=\"$job\"}, instance)",
          "refresh": 2,
          "sort": 1,
          "multi": true,
          "includeAll": true,
          "allValue": ".*",
          "current": {"text": "All", "value": "$__all"}
        }
      ]},
      "panels": [
        {
          "id": 1,
          "type": "stat",
          "title": "Nodes ready",
          "description": "Nodes whose router forwards frames.",
          "gridPos": {"x": 0, "y": 0, "w": 4, "h": 4},
          "datasource": {"type": "prometheus", "uid": "${datasource}"},
          "fieldConfig": {"defaults": {"unit": "none", "min": 0, "thresholds": {"mode": "absolute", "steps": [{"color": "green", "value": null}]}}, "overrides": []},
          "targets": [
            {"refId": "A", "expr": "sum(weft_ready{job=\"$job\", instance=~\"$instance\"})", "instant": true}
          ]
        },
        {
          "id": 2,
          "type": "stat",
          "title": "Nodes down",
          "description": "Nodes that Prometheus cannot scrape.",
          "gridPos": {"x": 4, "y": 0, "w": 4, "h": 4},
          "datasource": {"type": "prometheus", "uid": "${datasource}"},
          "fieldConfig": {"defaults": {"unit": "none", "min": 0, "thresholds": {"mode": "absolute", "steps": [{"color": "green", "value": null}, {"color": "red", "value": 1}]}}, "overrides": []},
          "targets": [
            {"refId": "A", "expr": "sum(1 - up{job=\"$job\", instance=~\"$instance\"})", "instant": true}
          ]
        },
        {
          "id": 3,
          "type": "stat",
          "title": "Errors",
          "description": "Conditions that last until an operator acts.",
          "gridPos": {"x": 8, "y": 0, "w": 4, "h": 4},
          "datasource": {"type": "prometheus", "uid": "${datasource}"},
          "fieldConfig": {"defaults": {"unit": "none", "min": 0, "thresholds": {"mode": "absolute", "steps": [{"color": "green", "value": null}, {"color": "red", "value": 1}]}}, "overrides": []},
          "targets": [
            {"refId": "A", "expr": "sum(weft_warnings{job=\"$job\", instance=~\"$instance\", severity=\"error\"})", "instant": true}
          ]
        },
        {
          "id": 4,
          "type": "stat",
          "title": "Warnings",
          "description": "Conditions in which a node is degraded or at risk.",
          "gridPos": {"x": 12, "y": 0, "w": 4, "h": 4},
          "datasource": {"type": "prometheus", "uid": "${datasource}"},
          "fieldConfig": {"defaults": {"unit": "none", "min": 0, "thresholds": {"mode": "absolute", "steps": [{"color": "green", "value": null}, {"color": "orange", "value": 1}]}}, "overrides": []},
          "targets": [
            {"refId": "A", "expr": "sum(weft_warnings{job=\"$job\", instance=~\"$instance\", severity=\"warning\"})", "instant": true}
          ]
        },
        {
          "id": 5,
          "type": "stat",
          "title": "Pods",
          "description": "Attached interfaces of containers.",
          "gridPos": {"x": 16, "y": 0, "w": 4, "h": 4},
          "datasource": {"type": "prometheus", "uid": "${datasource}"},
          "fieldConfig": {"defaults": {"unit": "none", "min": 0, "thresholds": {"mode": "absolute", "steps": [{"color": "green", "value": null}]}}, "overrides": []},
          "targets": [
            {"refId": "A", "expr": "sum(weft_attachments{job=\"$job\", instance=~\"$instance\", state=\"attached\"})", "instant": true}
          ]
        },
        {
          "id": 6,
          "type": "stat",
          "title": "Range in use",
          "description": "Addresses that these nodes have allocated, as a share of the range.",
          "gridPos": {"x": 20, "y": 0, "w": 4, "h": 4},
          "datasource": {"type": "prometheus", "uid": "${datasource}"},
          "fieldConfig": {"defaults": {"unit": "percentunit", "min": 0, "thresholds": {"mode": "absolute", "steps": [{"color": "green", "value": null}]}}, "overrides": []},
          "targets": [
            {"refId": "A", "expr": "sum(weave_ips{job=\"$job\", instance=~\"$instance\"}) / max(weave_max_ips{job=\"$job\", instance=~\"$instance\"})", "instant": true}
          ]
        },
        {
          "id": 7,
          "type": "row",
          "title": "Health",
          "gridPos": {"x": 0, "y": 4, "w": 24, "h": 1},
          "collapsed": false,
          "panels": []
        },
        {
          "id": 8,
          "type": "timeseries",
          "title": "Warnings by node and code",
          "description": "'weft status' on the node names the cause and the remedy.",
          "gridPos": {"x": 0, "y": 5, "w": 8, "h": 8},
          "datasource": {"type": "prometheus", "uid": "${datasource}"},
          "fieldConfig": {"defaults": {"unit": "none", "min": 0}, "overrides": []},
          "targets": [
            {"refId": "A", "expr": "weft_warnings{job=\"$job\", instance=~\"$instance\", severity!=\"info\"} > 0", "legendFormat": "{{instance}}: {{code}}"}
          ]
        },
        {
          "id": 9,
          "type": "timeseries",
          "title": "Peers known",
          "description": "The two lines differ while the network is partitioned.",
          "gridPos": {"x": 8, "y": 5, "w": 8, "h": 8},
          "datasource": {"type": "prometheus", "uid": "${datasource}"},
          "fieldConfig": {"defaults": {"unit": "none", "min": 0}, "overrides": []},
          "targets": [
            {"refId": "A", "expr": "min(weft_peers{job=\"$job\", instance=~\"$instance\"})", "legendFormat": "fewest"},
            {"refId": "B", "expr": "max(weft_peers{job=\"$job\", instance=~\"$instance\"})", "legendFormat": "most"}
          ]
        },
        {
          "id": 10,
          "type": "timeseries",
          "title": "Versions",
          "description": "Nodes by their version.",
          "gridPos": {"x": 16, "y": 5, "w": 8, "h": 8},
          "datasource": {"type": "prometheus", "uid": "${datasource}"},
          "fieldConfig": {"defaults": {"unit": "none", "min": 0}, "overrides": []},
          "targets": [
            {"refId": "A", "expr": "count by (version) (weft_info{job=\"$job\", instance=~\"$instance\"})", "legendFormat": "{{version}}"}
          ]
        },
        {
          "id": 11,
          "type": "row",
          "title": "Connections and traffic",
          "gridPos": {"x": 0, "y": 13, "w": 24, "h": 1},
          "collapsed": false,
          "panels": []
        },
        {
          "id": 12,
          "type": "timeseries",
          "title": "Connections",
          "description": "Each is counted at both ends. With fastdp the kernel forwards the frames, with sleeve the router.",
          "gridPos": {"x": 0, "y": 14, "w": 8, "h": 8},
          "datasource": {"type": "prometheus", "uid": "${datasource}"},
          "fieldConfig": {"defaults": {"unit": "none", "min": 0}, "overrides": []},
          "targets": [
            {"refId": "A", "expr": "sum by (state, type) (weave_connections{job=\"$job\", instance=~\"$instance\"})", "legendFormat": "{{state}} {{type}}"},
            {"refId": "B", "expr": "sum(weft_peer_degraded{job=\"$job\", instance=~\"$instance\"})", "legendFormat": "degraded"}
          ]
        },
        {
          "id": 13,
          "type": "timeseries",
          "title": "Connections ended and refused",
          "description": "Refused are those of hosts that are neither Nodes nor in ALLOWED_PEERS.",
          "gridPos": {"x": 8, "y": 14, "w": 8, "h": 8},
          "datasource": {"type": "prometheus", "uid": "${datasource}"},
          "fieldConfig": {"defaults": {"unit": "ops", "min": 0}, "overrides": []},
          "targets": [
            {"refId": "A", "expr": "sum(rate(weave_connection_terminations_total{job=\"$job\", instance=~\"$instance\"}[$__rate_interval]))", "legendFormat": "ended"},
            {"refId": "B", "expr": "sum(rate(weft_refused_connections_total{job=\"$job\", instance=~\"$instance\"}[$__rate_interval]))", "legendFormat": "refused"}
          ]
        },
        {
          "id": 14,
          "type": "timeseries",
          "title": "Round-trip time",
          "description": "The slowest peer of each of the ten slowest nodes.",
          "gridPos": {"x": 16, "y": 14, "w": 8, "h": 8},
          "datasource": {"type": "prometheus", "uid": "${datasource}"},
          "fieldConfig": {"defaults": {"unit": "s", "min": 0}, "overrides": []},
          "targets": [
            {"refId": "A", "expr": "topk(10, max by (instance) (weft_peer_rtt_seconds{job=\"$job\", instance=~\"$instance\"}))", "legendFormat": "{{instance}}"}
          ]
        },
        {
          "id": 15,
          "type": "timeseries",
          "title": "Traffic between nodes",
          "description": "UDP payload on the underlay.",
          "gridPos": {"x": 0, "y": 22, "w": 8, "h": 8},
          "datasource": {"type": "prometheus", "uid": "${datasource}"},
          "fieldConfig": {"defaults": {"unit": "bps", "min": 0}, "overrides": []},
          "targets": [
            {"refId": "A", "expr": "8 * sum(rate(weft_peer_tx_bytes_total{job=\"$job\", instance=~\"$instance\"}[$__rate_interval]))", "legendFormat": "sent"},
            {"refId": "B", "expr": "8 * sum(rate(weft_peer_rx_bytes_total{job=\"$job\", instance=~\"$instance\"}[$__rate_interval]))", "legendFormat": "received"}
          ]
        },
        {
          "id": 16,
          "type": "timeseries",
          "title": "Drops by reason",
          "description": "Some drops are normal; look for a change.",
          "gridPos": {"x": 8, "y": 22, "w": 8, "h": 8},
          "datasource": {"type": "prometheus", "uid": "${datasource}"},
          "fieldConfig": {"defaults": {"unit": "pps", "min": 0}, "overrides": []},
          "targets": [
            {"refId": "A", "expr": "sum by (reason) (rate(weft_drops_total{job=\"$job\", instance=~\"$instance\"}[$__rate_interval])) > 0", "legendFormat": "{{reason}}"}
          ]
        },
        {
          "id": 17,
          "type": "timeseries",
          "title": "Smallest MTU",
          "description": "Packets that fit the bridge but not the path need fragmentation.",
          "gridPos": {"x": 16, "y": 22, "w": 8, "h": 8},
          "datasource": {"type": "prometheus", "uid": "${datasource}"},
          "fieldConfig": {"defaults": {"unit": "none", "min": 0}, "overrides": []},
          "targets": [
            {"refId": "A", "expr": "min(weft_bridge_mtu_bytes{job=\"$job\", instance=~\"$instance\"})", "legendFormat": "bridge"},
            {"refId": "B", "expr": "min(weft_peer_mtu_bytes{job=\"$job\", instance=~\"$instance\"})", "legendFormat": "path to a peer"}
          ]
        },
        {
          "id": 18,
          "type": "row",
          "title": "Addresses and pods",
          "gridPos": {"x": 0, "y": 30, "w": 24, "h": 1},
          "collapsed": false,
          "panels": []
        },
        {
          "id": 19,
          "type": "timeseries",
          "title": "Addresses in use",
          "description": "The ten nodes with the most.",
          "gridPos": {"x": 0, "y": 31, "w": 8, "h": 8},
          "datasource": {"type": "prometheus", "uid": "${datasource}"},
          "fieldConfig": {"defaults": {"unit": "none", "min": 0}, "overrides": []},
          "targets": [
            {"refId": "A", "expr": "topk(10, weave_ips{job=\"$job\", instance=~\"$instance\"})", "legendFormat": "{{instance}}"}
          ]
        },
        {
          "id": 20,
          "type": "timeseries",
          "title": "Allocation problems",
          "description": "Requests that wait for an address, and unreachable peers that own a part of the range.",
          "gridPos": {"x": 8, "y": 31, "w": 8, "h": 8},
          "datasource": {"type": "prometheus", "uid": "${datasource}"},
          "fieldConfig": {"defaults": {"unit": "none", "min": 0}, "overrides": []},
          "targets": [
            {"refId": "A", "expr": "sum(weave_ipam_pending_allocates{job=\"$job\", instance=~\"$instance\"})", "legendFormat": "waiting requests"},
            {"refId": "B", "expr": "max(weave_ipam_unreachable_count{job=\"$job\", instance=~\"$instance\"})", "legendFormat": "unreachable owners"},
            {"refId": "C", "expr": "sum(increase(weft_attach_failures_total{job=\"$job\", instance=~\"$instance\"}[$__rate_interval]))", "legendFormat": "failed attachments"}
          ]
        },
        {
          "id": 21,
          "type": "timeseries",
          "title": "Time to attach a pod",
          "description": "The 99th percentile.",
          "gridPos": {"x": 16, "y": 31, "w": 8, "h": 8},
          "datasource": {"type": "prometheus", "uid": "${datasource}"},
          "fieldConfig": {"defaults": {"unit": "s", "min": 0}, "overrides": []},
          "targets": [
            {"refId": "A", "expr": "histogram_quantile(0.99, sum by (le) (rate(weft_attach_seconds_bucket{job=\"$job\", instance=~\"$instance\", operation=\"attach\"}[$__rate_interval])))", "legendFormat": "attach"}
          ]
        },
        {
          "id": 22,
          "type": "row",
          "title": "Network policy",
          "gridPos": {"x": 0, "y": 39, "w": 24, "h": 1},
          "collapsed": false,
          "panels": []
        },
        {
          "id": 23,
          "type": "timeseries",
          "title": "Denied packets",
          "description": "The ten policies that deny the most; see 'weft policy explain'.",
          "gridPos": {"x": 0, "y": 40, "w": 12, "h": 8},
          "datasource": {"type": "prometheus", "uid": "${datasource}"},
          "fieldConfig": {"defaults": {"unit": "pps", "min": 0}, "overrides": []},
          "targets": [
            {"refId": "A", "expr": "topk(10, sum by (policy) (rate(weft_policy_denied_packets_total{job=\"$job\", instance=~\"$instance\"}[$__rate_interval])))", "legendFormat": "{{policy}}"}
          ]
        },
        {
          "id": 24,
          "type": "timeseries",
          "title": "Allowed connections",
          "description": "The ten policies that allow the most.",
          "gridPos": {"x": 12, "y": 40, "w": 12, "h": 8},
          "datasource": {"type": "prometheus", "uid": "${datasource}"},
          "fieldConfig": {"defaults": {"unit": "ops", "min": 0}, "overrides": []},
          "targets": [
            {"refId": "A", "expr": "topk(10, sum by (policy) (rate(weft_policy_accepted_connections_total{job=\"$job\", instance=~\"$instance\"}[$__rate_interval])))", "legendFormat": "{{policy}}"}
          ]
        },
        {
          "id": 25,
          "type": "row",
          "title": "Control process",
          "gridPos": {"x": 0, "y": 48, "w": 24, "h": 1},
          "collapsed": false,
          "panels": []
        },
        {
          "id": 26,
          "type": "timeseries",
          "title": "CPU",
          "description": "The ten busiest nodes, in shares of a core. The router is not included.",
          "gridPos": {"x": 0, "y": 49, "w": 8, "h": 8},
          "datasource": {"type": "prometheus", "uid": "${datasource}"},
          "fieldConfig": {"defaults": {"unit": "percentunit", "min": 0}, "overrides": []},
          "targets": [
            {"refId": "A", "expr": "topk(10, rate(process_cpu_seconds_total{job=\"$job\", instance=~\"$instance\"}[$__rate_interval]))", "legendFormat": "{{instance}}"}
          ]
        },
        {
          "id": 27,
          "type": "timeseries",
          "title": "Memory",
          "description": "The ten largest resident sets. The router is not included.",
          "gridPos": {"x": 8, "y": 49, "w": 8, "h": 8},
          "datasource": {"type": "prometheus", "uid": "${datasource}"},
          "fieldConfig": {"defaults": {"unit": "bytes", "min": 0}, "overrides": []},
          "targets": [
            {"refId": "A", "expr": "topk(10, process_resident_memory_bytes{job=\"$job\", instance=~\"$instance\"})", "legendFormat": "{{instance}}"}
          ]
        },
        {
          "id": 28,
          "type": "timeseries",
          "title": "Repairs",
          "description": "Changes by other programs that the nodes have undone.",
          "gridPos": {"x": 16, "y": 49, "w": 8, "h": 8},
          "datasource": {"type": "prometheus", "uid": "${datasource}"},
          "fieldConfig": {"defaults": {"unit": "none", "min": 0}, "overrides": []},
          "targets": [
            {"refId": "A", "expr": "sum(increase(weft_host_restored_total{job=\"$job\", instance=~\"$instance\"}[$__rate_interval]))", "legendFormat": "packet filter"},
            {"refId": "B", "expr": "sum(increase(weft_policy_restored_total{job=\"$job\", instance=~\"$instance\"}[$__rate_interval]))", "legendFormat": "policy rules"},
            {"refId": "C", "expr": "sum(increase(weft_bridge_repairs_total{job=\"$job\", instance=~\"$instance\"}[$__rate_interval]))", "legendFormat": "bridge"},
            {"refId": "D", "expr": "sum(increase(weft_port_repairs_total{job=\"$job\", instance=~\"$instance\"}[$__rate_interval]))", "legendFormat": "ports"}
          ]
        }
      ]
    }
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: weave-net
  namespace: kube-system
  labels:
    app.kubernetes.io/name: weftnet
    name: weave-net
spec:
  selector:
    matchLabels:
      name: weave-net
  podMetricsEndpoints:
  - path: /metrics
    interval: 30s
    relabelings:
    - action: keep
      sourceLabels: [__meta_kubernetes_pod_container_name]
      regex: weave
    # The pod declares no port: with hostNetwork, the second pod of an update would conflict.
    - action: replace
      sourceLabels: [__meta_kubernetes_pod_ip]
      targetLabel: __address__
      replacement: $1:6782
    - action: replace # an IPv6 address needs brackets
      sourceLabels: [__meta_kubernetes_pod_ip]
      regex: (.*:.*)
      targetLabel: __address__
      replacement: "[$1]:6782"
    - action: replace
      sourceLabels: [__meta_kubernetes_pod_node_name]
      targetLabel: instance
    - action: replace
      targetLabel: job
      replacement: weave-net
    # Both pods of an update are one target, whose series continue.
    - action: labeldrop
      regex: pod|container
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: weave-net
  namespace: kube-system
  labels:
    app.kubernetes.io/name: weftnet
    name: weave-net
spec:
  # Prometheus alerts for Weftnet nodes that are scraped as the job weave-net: docs/operate/monitoring.md
  groups:
  - name: weftnet
    rules:
    - alert: WeftnetError
      expr: weft_warnings{job="weave-net", severity="error"} > 0
      for: 5m
      labels:
        severity: critical
      annotations:
        summary: "{{ $labels.instance }} reports {{ $labels.code }}"
        description: Something does not work until you act. 'weft status' on the node names the cause and the remedy.
  
    - alert: WeftnetWarning
      expr: weft_warnings{job="weave-net", severity="warning", code!~"peer-unreachable|owner-unreachable"} > 0
      for: 15m
      labels:
        severity: warning
      annotations:
        summary: "{{ $labels.instance }} reports {{ $labels.code }}"
        description: The node is degraded or at risk. 'weft status' on it names the cause and the remedy.
  
    # Every other node reports a dead one, so these make one alert.
    - alert: WeftnetPeersLost
      expr: count by (cluster, job, code) (weft_warnings{job="weave-net", code=~"peer-unreachable|owner-unreachable"} > 0)
      for: 15m
      labels:
        severity: warning
      annotations:
        summary: "{{ $value }} nodes report {{ $labels.code }}"
        description: Bring the host back, or delete its Node. 'weft status' on another node names it.
  
    - alert: WeftnetDown
      expr: up{job="weave-net"} == 0
      for: 5m
      labels:
        severity: critical
      annotations:
        summary: "{{ $labels.instance }} serves no metrics"
        description: The node is down, or its metrics port is closed or taken. Check its log and the Events of its Node.
  
    - alert: WeftnetAbsent
      expr: absent(up{job="weave-net"})
      for: 15m
      labels:
        severity: warning
      annotations:
        summary: Prometheus finds no Weftnet node
        description: No other alert of Weftnet can fire. Check that Prometheus selects the PodMonitor weave-net.
  
    - alert: WeftnetNotReady
      expr: weft_ready{job="weave-net"} == 0
      for: 5m
      labels:
        severity: critical
      annotations:
        summary: "{{ $labels.instance }} is not ready"
        description: Its router is down, or containers wait for the IPAM ring. See 'weft status' on the node.
  
    - alert: WeftnetPartitioned
      expr: weft_peers{job="weave-net"} < on (cluster, job) group_left count by (cluster, job) (weft_peers{job="weave-net"})
      for: 10m
      labels:
        severity: critical
      annotations:
        summary: "{{ $labels.instance }} knows only {{ $value }} of the running nodes"
        description: Its containers cannot reach those of the others. See 'weft status connections' on the node.
  
    - alert: WeftnetRestarting
      expr: resets(weft_router_uptime_seconds{job="weave-net"}[30m]) > 3
      labels:
        severity: warning
      annotations:
        summary: The router of {{ $labels.instance }} keeps restarting
        description: Traffic may pause each time. The node's log has the cause.
  
    - alert: WeftnetConnectionsFlapping
      expr: increase(weave_connection_terminations_total{job="weave-net"}[15m]) > 5 * weft_peers{job="weave-net"}
      for: 15m
      labels:
        severity: warning
      annotations:
        summary: Connections of {{ $labels.instance }} keep ending
        description: The lines 'connection closed' in the node's log have the reasons.
  
    - alert: WeftnetPathDegraded
      expr: count without (peer, nickname) (weft_peer_degraded{job="weave-net"} == 1)
      for: 15m
      labels:
        severity: warning
      annotations:
        summary: "{{ $labels.instance }} has {{ $value }} degraded connections"
        description: On the node, 'weft status connections' names each fault.
  
    - alert: WeftnetAttachFailing
      expr: increase(weft_attach_failures_total{job="weave-net", operation="attach"}[10m]) > 0
      for: 15m
      labels:
        severity: warning
      annotations:
        summary: Containers on {{ $labels.instance }} keep failing to get their interface
        description: The Events of the pods and the node's log have the cause.
