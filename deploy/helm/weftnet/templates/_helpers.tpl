{{/*
Complete .Values; each template begins with this. Helm drops the default of a value that is null, and with
--reuse-values has only the defaults of the older chart. Templates cannot read values.yaml.
*/}}
{{- define "weftnet.complete" }}
{{- $_ := include "weftnet.dropNulls" .Values }}
{{- if not .Values.host }}{{ $_ := set .Values "host" (dict "machineId" "/etc/machine-id") }}{{ end }}
{{- $_ := include "weftnet.fill" (list .Values (include "weftnet.defaults" . | fromYaml)) }}
{{- /* Not in values.yaml, where it would be merged with a user's limit: that limit is the request too, and may be below 100m. */}}
{{- if not (hasKey (.Values.resources.limits | default dict) "cpu") }}
{{- $_ := include "weftnet.fill" (list .Values.resources (dict "requests" (dict "cpu" "100m"))) }}
{{- end }}
{{- end }}

{{- define "weftnet.defaults" -}}
image: {repository: localhost/weftnet}
encryption: {}
apiServer: {port: 6443}
cni: {binDir: /opt/cni/bin, confDir: /etc/cni/net.d}
host: {loadModules: true, dropIns: true}
privileged: false
extraCapabilities: []
env: {}
metrics: {enabled: true, port: 6782, podMonitor: {interval: 30s}, rules: {}, dashboard: {}}
resources: {}
update: {strategy: surge, maxSurge: 10%, maxUnavailable: 1}
{{- end }}

{{- define "weftnet.dropNulls" }}
{{- range $key, $value := omit . "global" }}
{{- if kindIs "invalid" $value }}{{ $_ := unset $ $key }}
{{- else if kindIs "map" $value }}{{ include "weftnet.dropNulls" $value }}
{{- end }}
{{- end }}
{{- end }}

{{/* (list VALUES DEFAULTS). Helm's merge would replace false, too. */}}
{{- define "weftnet.fill" }}
{{- range $key, $default := last . }}
{{- if not (hasKey (first $) $key) }}{{ $_ := set (first $) $key $default }}
{{- else if kindIs "map" $default }}{{ include "weftnet.fill" (list (get (first $) $key) $default) }}
{{- end }}
{{- end }}
{{- end }}

{{/* A scalar as text. toString would turn 1000000 into 1e+06. */}}
{{- define "weftnet.text" }}{{ kindIs "string" . | ternary . (toJson .) }}{{ end }}

{{/* A list of maps as one map of texts; later ones win. */}}
{{- define "weftnet.texts" }}
{{- $all := dict }}
{{- range . }}{{ range $key, $value := . }}{{ $_ := set $all $key (include "weftnet.text" $value) }}{{ end }}{{ end }}
{{- toYaml $all }}
{{- end }}

{{/* An object's labels: (list . FURTHER_LABELS...) */}}
{{- define "weftnet.labels" }}
{{- $ours := dict "name" "weave-net" "app.kubernetes.io/name" "weftnet" }}
{{- include "weftnet.texts" (concat (list (first .).Values.commonLabels $ours) (rest .)) }}
{{- end }}

{{/* The objects have Weave Net's names, so that they replace its objects. */}}
{{- define "weftnet.metadata" -}}
name: weave-net
labels:
  {{- include "weftnet.labels" (list .) | nindent 2 }}
{{- end }}

{{- define "weftnet.image" -}}
image: {{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion | include "weftnet.text" }}{{ with .Values.image.digest }}@{{ . }}{{ end }}
{{- with .Values.image.pullPolicy }}
imagePullPolicy: {{ . }}
{{- end }}
{{- end }}

{{/* Where the pods of both DaemonSets run. */}}
{{- define "weftnet.placement" -}}
hostNetwork: true
dnsPolicy: Default # the cluster's DNS needs this network first
{{- with .Values.nodeSelector }}
nodeSelector:
  {{- include "weftnet.texts" (list .) | nindent 2 }}
{{- end }}
{{- with .Values.affinity }}
affinity:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .Values.tolerations }}
tolerations:
{{ toYaml . }}
{{- end }}
{{- with .Values.imagePullSecrets }}
imagePullSecrets:
{{ toYaml . }}
{{- end }}
{{- if include "weftnet.reserves" . }}
topologySpreadConstraints: # at most two of our pods on a node: an update preempts the placeholder
- maxSkew: 2
  minDomains: 2 # more than the one node of a DaemonSet's pod, so that the skew counts from 0
  topologyKey: kubernetes.io/hostname
  whenUnsatisfiable: DoNotSchedule
  labelSelector:
    matchExpressions:
    - {key: name, operator: In, values: [weave-net, weave-net-reserve]}
{{- end }}
{{- end }}

{{- define "weftnet.reserves" -}}
{{- if and .Values.update.reserve (eq .Values.update.strategy "surge") }}true{{ end }}
{{- end }}

{{/* A container's securityContext: (list . CAPABILITIES) */}}
{{- define "weftnet.securityContext" -}}
{{- $privileged := (first .).Values.privileged -}}
securityContext:
  privileged: {{ $privileged }}
  readOnlyRootFilesystem: true
  {{- if not $privileged }}
  seLinuxOptions: {type: spc_t, level: s0} # to write to the host's directories
  capabilities:
    drop: [ALL]
    add: [{{ join ", " (last .) }}]
  {{- end }}
{{- end }}

{{/* The environment of weave-init and weave. A value that is not set is left to the ConfigMap. */}}
{{- define "weftnet.environment" -}}
{{- $set := dict }}
{{- /* Begin variables, generated from weftnet/options by `make reference`. */}}
{{- if eq (toString (.Values.encryption).disabled) "true" }}{{ $_ := set $set "WEFT_NO_PASSWORD" 1 }}{{ end }}
{{- if eq (toString (.Values.encryption).hostKeys) "true" }}{{ $_ := set $set "WEFT_HOST_KEYS" 1 }}{{ end }}
{{- if .Values.range }}{{ $_ := set $set "IPALLOC_RANGE" .Values.range }}{{ end }}
{{- if .Values.range6 }}{{ $_ := set $set "IPALLOC_RANGE6" .Values.range6 }}{{ end }}
{{- if .Values.ipFamilies }}{{ $_ := set $set "IP_FAMILIES" .Values.ipFamilies }}{{ end }}
{{- if .Values.noMasqCIDRs }}{{ $_ := set $set "NO_MASQ_CIDRS" (join "," .Values.noMasqCIDRs) }}{{ end }}
{{- if eq (toString (.Values.policy).audit) "true" }}{{ $_ := set $set "POLICY_AUDIT" 1 }}{{ end }}
{{- if eq (toString (.Values.policy).ownNode) "true" }}{{ $_ := set $set "POLICY_OWN_NODE" 1 }}{{ end }}
{{- if eq (toString (.Values.policy).endConnections) "true" }}{{ $_ := set $set "POLICY_END_CONNECTIONS" 1 }}{{ end }}
{{- if (.Values.policy).resolvers }}{{ $_ := set $set "POLICY_RESOLVERS" (join "," (.Values.policy).resolvers) }}{{ end }}
{{- if not (kindIs "invalid" (.Values.policy).domainMinTTL) }}{{ $_ := set $set "POLICY_DOMAIN_MIN_TTL" (int (.Values.policy).domainMinTTL) }}{{ end }}
{{- if and (not (kindIs "invalid" .Values.mtu)) (ne (int .Values.mtu) 0) }}{{ $_ := set $set "WEAVE_MTU" (int .Values.mtu) }}{{ end }}
{{- if and (not (kindIs "invalid" .Values.workers)) (ne (int .Values.workers) 0) }}{{ $_ := set $set "WEFT_WORKERS" (int .Values.workers) }}{{ end }}
{{- if eq (toString .Values.flowCache) "false" }}{{ $_ := set $set "WEFT_NO_FLOW_CACHE" 1 }}{{ end }}
{{- if .Values.allowedPeers }}{{ $_ := set $set "ALLOWED_PEERS" (join " " .Values.allowedPeers) }}{{ end }}
{{- if eq (toString (.Values.host).raiseNeighbourLimits) "false" }}{{ $_ := set $set "RAISE_NEIGHBOUR_LIMITS" 0 }}{{ end }}
{{- /* End of generated part. */}}
{{- if and (has .Values.ipFamilies (list "ipv6" "both")) (not .Values.range6) }}
{{- fail "ipFamilies needs a prefix in range6, as fd00:32::/56" }}
{{- end }}
{{- with .Values.cni.extraPlugins }}{{ $_ := set $set "CNI_EXTRA_PLUGINS" (toJson .) }}{{ end }}
{{- with .Values.host.runtimeSocket }}{{ $_ := set $set "CONTAINER_RUNTIME_ENDPOINT" (print "unix://" .) }}{{ end }}
{{- if ne .Values.cni.binDir "/opt/cni/bin" }}{{ $_ := set $set "WEAVE_CNI_PLUGIN_DIR" .Values.cni.binDir }}{{ end }}
{{- if ne .Values.cni.confDir "/etc/cni/net.d" }}{{ $_ := set $set "WEAVE_CNI_CONFIG_DIR" .Values.cni.confDir }}{{ end }}
{{- if .Values.apiServer.host }}
{{- $_ := set $set "KUBERNETES_SERVICE_HOST" .Values.apiServer.host }}
{{- $_ := set $set "KUBERNETES_SERVICE_PORT" (int .Values.apiServer.port) }}
{{- end }}
{{- if not .Values.metrics.enabled }}
{{- $_ := set $set "WEAVE_METRICS_ADDR" "off" }}
{{- else if ne (int .Values.metrics.port) 6782 }}
{{- $_ := set $set "WEAVE_METRICS_ADDR" (printf ":%d" (int .Values.metrics.port)) }}
{{- end -}}
envFrom:
- configMapRef: # IPALLOC_RANGE, WEAVE_MTU and the others
    name: weave-net-settings
    optional: true
- configMapRef: # KUBERNETES_SERVICE_HOST and _PORT: reach the API without kube-proxy
    name: kubernetes-services-endpoint
    optional: true
# Both again, so that the node can compare them with the volume settings.
- {prefix: AT_START_, configMapRef: {name: weave-net-settings, optional: true}}
- {prefix: AT_START_, configMapRef: {name: kubernetes-services-endpoint, optional: true}}
env:
- name: NODE_NAME
  valueFrom:
    fieldRef:
      fieldPath: spec.nodeName
- name: HOST_ROOT
  value: /host
- name: WEFT_SYSCTL_ROOT # the container's own /proc/sys is read-only
  value: /host/proc/sys
{{- range $name, $value := mergeOverwrite $set .Values.env }}
- name: {{ $name }}
  value: {{ include "weftnet.text" $value | replace "$" "$$" | quote }}{{/* Kubernetes would expand $(NAME) */}}
{{- end }}
{{- with .Values.extraEnv }}
{{ toYaml . }}
{{- end }}
{{- end }}

{{/* What weave and weave-spare see. Below /host are the paths that runtimes and plugins name. */}}
{{- define "weftnet.mounts" -}}
volumeMounts:
- {name: pod, mountPath: /run/pod}
- {name: password, mountPath: /run/secrets/weave-passwd, readOnly: true}
- {name: settings, mountPath: /run/settings, readOnly: true}
- {name: run-weave, mountPath: /run/weave}
- {name: state, mountPath: /var/lib/weave}
- {name: cni-bin, mountPath: {{ quote .Values.cni.binDir }}}
- {name: cni-conf, mountPath: {{ quote .Values.cni.confDir }}}
- {name: xtables-lock, mountPath: /run/xtables.lock}
- {name: dev-net, mountPath: /dev/net}
- {name: sysctl-net, mountPath: /host/proc/sys/net}
- {name: state, mountPath: /host/var/lib/weave}
- {name: cni-state, mountPath: /host/var/lib/cni}
- {name: cni-bin, mountPath: {{ print "/host" .Values.cni.binDir | quote }}}
- {name: cni-conf, mountPath: {{ print "/host" .Values.cni.confDir | quote }}, readOnly: true}
- {name: run, mountPath: /host/run, readOnly: true, mountPropagation: HostToContainer}
- {name: run, mountPath: /host/var/run, readOnly: true, mountPropagation: HostToContainer}
{{- if .Values.host.machineId }}
- {name: machine-id, mountPath: /host/etc/machine-id, readOnly: true}
{{- end }}
{{- if .Values.host.dropIns }}
- {name: networkd, mountPath: /host/etc/systemd/network, readOnly: true}
- {name: network-manager, mountPath: /host/etc/NetworkManager/conf.d, readOnly: true}
{{- end }}
{{- with .Values.host.runtimeSocket }}
- {name: runtime, mountPath: {{ print "/host" (dir .) | quote }}, readOnly: true, mountPropagation: HostToContainer}
{{- end }}
{{- range $index, $each := .Values.host.extraMounts }}
- {name: extra-{{ $index }}, mountPath: {{ print "/host" $each.path | quote }}, readOnly: {{ $each.readOnly | default false }}}
{{- end }}
{{- end }}

{{- define "weftnet.resources" -}}
{{- if . -}}
resources:
  {{- toYaml . | nindent 2 }}
{{- else -}}
resources: {}
{{- end }}
{{- end }}
