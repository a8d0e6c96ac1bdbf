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
