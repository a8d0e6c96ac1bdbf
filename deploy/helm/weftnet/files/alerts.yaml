# Prometheus rules for Weftnet nodes that are scraped as the job weave-net: docs/operate/monitoring.md
#
# Many nodes report the fault of one host. The recording rules find that host, so that one cause raises one alert.
# They depend on their order, and so are in one group with the alerts. A network is a pair of cluster and job.
groups:
- name: weftnet
  rules:
  # Each target with its peer name and nickname, which it keeps while it is down.
  - record: weftnet:node
    expr: |
      topk by (cluster, job, instance) (1,
        group without (name, version) (label_replace(weft_info{job="weave-net"}, "peer", "$1", "name", "(.*)"))
        or on (cluster, job, instance) (weftnet:node and on (cluster, job, instance) up{job="weave-net"})
        or on (cluster, job, instance)
          group without () (label_replace(up{job="weave-net"}, "nickname", "$1", "instance", "(.*)")))

  # The current warnings, each with its kind. One without a kind is a fault of the node that has it.
  #   link, mutual  both ends report each other
  #   refused, lost  the node reports a host that it is not connected to
  #   shared  all nodes that it concerns report the same
  #   effect  often the result of another fault of the node
  - record: weftnet:warning
    expr: |
      label_replace(label_replace(label_replace(label_replace(label_replace(label_replace(label_replace(label_replace(
        (weft_warnings{severity!="info"} > 0) * on (cluster, job, instance) group_left (peer, nickname) weftnet:node,
        "kind", "link", "code", "udp-blocked|link-silent|link-lossy|link-flapping"),
        "kind", "mutual", "code", "clock-skew|ipv6-prefix-mismatch"),
        "kind", "refused", "code", "password-mismatch|key-refused|ring-rejected|name-collision|peer-not-allowed|mesh-client-limited"),
        "kind", "lost", "code", "peer-unreachable|owner-unreachable"),
        "kind", "shared", "code", "container-name-twice|network-conflict|networks-share-subnet|isolation-.*|lan-loop"),
        "kind", "shared", "code", "address-conflict|addresses-low|ring-large|rival-root-key|records-lapsed|member-replaced|.*old-routers"),
        "kind", "shared", "code", "api-unreachable|host-keys-unconfined|release-too-old|secret-not-applied|policy-(stale|not-installed|version-unknown)"),
        "kind", "effect", "code", "task-failing|allocation-blocked|pods-not-served|reattach-failed|docker-container")

  # The nodes that take no part in the network, for a cause that they show themselves.
  - record: weftnet:disabled
    expr: |
      weftnet:node and on (cluster, job, instance)
        (up == 0 or weft_ready == 0 or weftnet:warning{code=~"not-a-member|state-unconfirmed"})

  # For each of the others, the size of its part of the network: itself and the peers that its frames reach.
  - record: weftnet:part
    expr: |
      (weft_peers - on (cluster, job, instance) group_left weft_routes{route="unreachable"} or weft_peers)
      * on (cluster, job, instance) group_left (peer, nickname) (weftnet:node unless weftnet:disabled)

  # The nodes that do not reach all running ones, except the largest part if there is only one of that size.
  - record: weftnet:apart
    expr: |
      weftnet:part < on (cluster, job) group_left count by (cluster, job) (weftnet:part)
      unless (
        (weftnet:part == on (cluster, job) group_left max by (cluster, job) (weftnet:part))
        >= on (cluster, job) group_left
          count by (cluster, job) (weftnet:part == on (cluster, job) group_left max by (cluster, job) (weftnet:part)))

  # A node that is cut off again and again has a fault of its links. Otherwise two alerts would take turns, and none fire.
  - record: weftnet:is_apart
    expr: weftnet:apart * 0 + 1 or weftnet:part * 0

  - record: weftnet:unsteady
    expr: changes(weftnet:is_apart[20m]) >= 4 and max_over_time(weftnet:is_apart[10m]) == 1 unless weftnet:disabled

  - record: weftnet:alone
    expr: weftnet:apart == 1 and on (cluster, job) weftnet:part > 1 unless weftnet:unsteady

  # The warning process-restarted distinguishes crashes from planned restarts.
  - record: weftnet:restarting
    expr: |
      (resets(weft_router_uptime_seconds[30m]) > 3) * on (cluster, job, instance) group_left (peer, nickname) weftnet:node
      unless on (cluster, job, instance) max_over_time(weft_warnings{code="process-restarted"}[30m]) == 0

  # The nodes with an alert that explains what they report of others, and what others report of them.
  - record: weftnet:explained
    expr: weftnet:disabled or weftnet:apart or weftnet:unsteady or weftnet:restarting

  # What the node "by" reports of the host "peer". That is empty for a host that is known only by its address, and
  # where the warning names no host. A path has to be degraded in two scrapes.
  # A target that has never responded is taken to be the host that nodes have lost.
  - record: weftnet:report
    expr: |
      (
        weft_peer_warnings * on (cluster, job, instance, code) group_left (kind, severity) weftnet:warning{kind!=""}
        or on (cluster, job, instance, code) group without (peer, nickname) (weftnet:warning{kind!~"|effect"})
        or label_replace(sum_over_time(weft_peer_degraded[5m]) >= 2, "kind", "link", "", "")
      )
      * on (cluster, job, instance) group_left (by) label_replace(weftnet:node, "by", "$1", "peer", "(.*)")
      unless on (cluster, job, instance) weftnet:explained
      unless on (cluster, job, peer) weftnet:explained{peer!=""}
      unless on (cluster, job, kind) label_replace(weftnet:explained{peer=""}, "kind", "lost", "", "")

  # The pairs of hosts of which one reports the other, in both directions. All faults of links count as one.
  - record: weftnet:claim
    expr: |
      group by (cluster, job, kind, code, severity, by, peer) (weftnet:report{kind="mutual", peer!=""})
      or group by (cluster, job, kind, by, peer) (
        weftnet:report{kind="link", peer!=""} unless on (cluster, job, peer) weftnet:report{kind=~"refused|lost"})

  - record: weftnet:pair
    expr: |
      weftnet:claim or group without (other) (
        label_replace(label_replace(label_replace(weftnet:claim,
          "other", "$1", "by", "(.*)"), "by", "$1", "peer", "(.*)"), "peer", "$1", "other", "(.*)"))

  # The fault of a pair is that of the host that is in more pairs than the other.
  - record: weftnet:culprit
    expr: |
      count without (by) (weftnet:pair) > min without (by) (
        weftnet:pair * on (cluster, job, kind, code, by) group_left count without (peer) (weftnet:pair))

  # Each host with the labels of its target; one that is not scraped has the nickname that others report.
  - record: weftnet:host
    expr: |
      topk by (cluster, job, peer) (1,
        weftnet:node{peer!=""}
        or on (cluster, job, peer) group by (cluster, job, peer, nickname) (weftnet:report{peer!=""}))

  # The hosts that have a fault in common, of which none is more to blame than another.
  - record: weftnet:group
    expr: |
      group by (cluster, job, kind, code, severity, nickname) (
        (
          weftnet:pair
            unless on (cluster, job, kind, code, peer) weftnet:culprit
            unless on (cluster, job, kind, code, by) label_replace(weftnet:culprit, "by", "$1", "peer", "(.*)")
        ) * on (cluster, job, peer) group_left (nickname) weftnet:host
        or weftnet:report{kind="shared", peer!=""}
        or label_replace(weftnet:unsteady, "kind", "link", "", "")
        or label_replace(weftnet:apart unless weftnet:alone unless weftnet:unsteady, "kind", "partition", "", ""))

  # The reports of no known host, unless another alert may have the same cause.
  - record: weftnet:unnamed
    expr: |
      weftnet:report{kind!="shared", peer=""}
      unless on (cluster, job) weftnet:explained
      unless on (cluster, job, kind) weftnet:report{peer!=""}
      unless (weftnet:report{kind="lost"} and on (cluster, job) weftnet:report{kind="refused", peer!=""})
      unless (weftnet:report{kind="lost"} and on (cluster, job, nickname) weftnet:report{kind="refused"})

  # The faults of a node itself. What others refuse is its fault too, if that leaves it alone.
  - record: weftnet:own
    expr: |
      weftnet:warning{kind=""} unless (weftnet:warning{code="process-restarted"} and on (cluster, job, instance) weftnet:restarting)
      or group without (kind) (
        (weftnet:warning{kind="refused"} and on (cluster, job, instance)
          (weftnet:alone or (weft_ready == 0 and weft_peers == 1 and on (cluster, job) weftnet:part > 1)))
        or (weftnet:warning{kind="shared"} and on (cluster, job, code) count by (cluster, job, code) (weftnet:warning) == 1
          unless on (cluster, job, code) weftnet:group)
        or (weftnet:warning{kind="effect"} unless on (cluster, job, instance)
          (weftnet:warning{kind="", severity="error"} or weftnet:disabled or weftnet:apart)))

  # One series for each cause: a node's own, the gravest that others report of a host, a group's, and the remaining ones.
  - record: weftnet:fault
    expr: |
      weftnet:own
      or label_replace(weftnet:alone unless on (cluster, job, instance) weftnet:warning{kind="refused"}, "kind", "partition", "", "")
      or weftnet:host * on (cluster, job, peer) group_left (kind, code, severity) topk by (cluster, job, peer) (1,
        weftnet:report{kind="refused", severity="error"}
        or on (cluster, job, peer) weftnet:report{kind="refused"}
        or on (cluster, job, peer) weftnet:report{code="owner-unreachable"}
        or on (cluster, job, peer) weftnet:report{kind="lost"}
        or on (cluster, job, peer) weftnet:culprit{kind="mutual"}
        or on (cluster, job, peer) weftnet:culprit)
      or count by (cluster, job, kind, code, severity) (
        weftnet:group or (weftnet:warning{kind="shared"} unless on (cluster, job, code) (weftnet:own or weftnet:group)))
      or count by (cluster, job, kind) (weftnet:unnamed{kind="link"})
      or count by (cluster, job, kind, code, severity, nickname) (
        weftnet:unnamed{nickname!=""}
        or on (cluster, job, kind) weftnet:unnamed{code="owner-unreachable"}
        or on (cluster, job, kind) weftnet:unnamed{kind!="link"})

  # Connections that keep ending, unless a warning or another alert explains that.
  - record: weftnet:flapping
    expr: |
      (increase(weave_connection_terminations_total[15m]) > 5 * weft_peers)
      * on (cluster, job, instance) group_left (peer, nickname) weftnet:node
      unless on (cluster, job, instance) weftnet:warning{kind=~"link|refused"}
      unless on (cluster, job) weftnet:explained

  - alert: WeftnetError
    expr: weftnet:fault{severity="error"}
    for: 5m
    labels:
      severity: critical
      # It must not be empty, or the series ALERTS would have the template's text.
      nickname: &hosts >-
        {{- with $labels.nickname }}{{ . }}{{ else }}
        {{- range $i, $host := printf "weftnet:group{cluster=%q, job=%q, kind=%q, code=%q}" $labels.cluster $labels.job $labels.kind $labels.code | query | sortByLabel "nickname" }}
        {{- if lt $i 6 }}{{ if $i }}, {{ end }}{{ $host.Labels.nickname }}{{ end }}{{ else }}(none){{ end }}{{ end }}
    annotations:
      summary: &summary >-
        {{- with $labels.code }}{{ . }}{{ else }}{{ if eq $labels.kind "link" }}Degraded links{{ else }}Partitioned{{ end }}{{ end }}:
        {{ with $labels.nickname }}{{ . }}{{ else }}
        {{- $hosts := printf "weftnet:group{cluster=%q, job=%q, kind=%q, code=%q}" $labels.cluster $labels.job $labels.kind $labels.code | query }}
        {{- if not $hosts }}reported by {{ $hosts = printf "group by (nickname) (weftnet:warning{cluster=%q, job=%q, kind=%q, code=~%q})" $labels.cluster $labels.job $labels.kind (or $labels.code ".*") | query }}{{ end }}
        {{- range $i, $host := sortByLabel "nickname" $hosts }}
        {{- if lt $i 6 }}{{ if $i }}, {{ end }}{{ $host.Labels.nickname }}{{ else if eq $i 6 }} and others{{ end }}{{ end }}{{ end }}
      description: Something does not work until you act. 'weft status' on the host, or on a node that reports it, names the cause and the remedy.

  - alert: WeftnetWarning
    expr: weftnet:fault{severity="warning", kind!="lost"}
    for: 15m
    labels:
      severity: warning
      nickname: *hosts
    annotations:
      summary: *summary
      description: Something is degraded or at risk. 'weft status' on the host, or on a node that reports it, names the cause and the remedy.

  - alert: WeftnetPeersLost
    expr: weftnet:fault{kind="lost"}
    for: 15m
    labels:
      severity: warning
    annotations:
      summary: *summary
      description: Other nodes cannot connect to the host. Run 'weft doctor' on it, or 'weft status' on another node.

  - alert: WeftnetDown
    expr: (up == 0) * on (cluster, job, instance) group_left (peer, nickname) weftnet:node
    for: 5m
    labels:
      severity: critical
    annotations:
      summary: "{{ $labels.nickname }} serves no metrics"
      description: The node is down, or its metrics port is closed or taken. Check its log, and on Kubernetes the Events of its Node.

  - alert: WeftnetAbsent
    expr: absent(up{job="weave-net"})
    for: 15m
    labels:
      severity: warning
    annotations:
      summary: Prometheus finds no Weftnet node
      description: No other alert of Weftnet can fire. Check that Prometheus has the job weave-net, or selects the PodMonitor of that name.

  - alert: WeftnetNotReady
    expr: |
      (weft_ready == 0) * on (cluster, job, instance) group_left (peer, nickname) weftnet:node
      unless on (cluster, job, instance) weftnet:own{severity="error"}
    for: 5m
    labels:
      severity: critical
    annotations:
      summary: "{{ $labels.nickname }} is not ready"
      description: Its router is down, or containers wait for the IPAM ring. See 'weft status' on the node.

  - alert: WeftnetPartitioned
    expr: weftnet:fault{kind="partition"}
    for: 10m
    labels:
      severity: critical
      nickname: *hosts
    annotations:
      summary: *summary
      description: Containers there cannot reach those of other running nodes. See 'weft status connections' on the host.

  - alert: WeftnetRestarting
    expr: weftnet:restarting
    labels:
      severity: warning
    annotations:
      summary: The router of {{ $labels.nickname }} keeps restarting
      description: Traffic may pause each time. The node's log has the cause.

  # A host at fault loses the connections of all others together. If none stands out, there is one alert for the network.
  - alert: WeftnetConnectionsFlapping
    expr: |
      weftnet:flapping > on (cluster, job) group_left 1.25 * avg by (cluster, job) (weftnet:flapping)
      or on (cluster, job) (weftnet:flapping and on (cluster, job) count by (cluster, job) (weftnet:flapping) == 1)
      or on (cluster, job) count by (cluster, job) (weftnet:flapping)
    for: 15m
    labels:
      severity: warning
    annotations:
      summary: Connections of {{ or $labels.nickname (printf "%.0f nodes" $value) }} keep ending
      description: The lines 'connection closed' in the node's log have the reasons.

  - alert: WeftnetPathDegraded
    expr: weftnet:fault{kind="link"}
    for: 15m
    labels:
      severity: warning
      nickname: *hosts
    annotations:
      summary: *summary
      description: UDP is blocked, or links lose packets or fall silent. On the host, 'weft status connections' names each fault.

  - alert: WeftnetAttachFailing
    expr: |
      (increase(weft_attach_failures_total{operation="attach"}[10m]) > 0)
      * on (cluster, job, instance) group_left (peer, nickname) weftnet:node
      unless on (cluster, job, instance) (weftnet:own{severity="error"} or weftnet:disabled)
    for: 15m
    labels:
      severity: warning
    annotations:
      summary: Containers on {{ $labels.nickname }} keep failing to get their interface
      description: The node's log, and on Kubernetes the Events of the pods, have the cause.
