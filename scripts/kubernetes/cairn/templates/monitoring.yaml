{{- include "cairn.defaults" . }}
{{- $name := include "cairn.fullname" . }}
{{- $job := printf "%s/%s" .Release.Namespace $name }}
{{- if .Values.metrics.podMonitor.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ $name }}
  labels: {{ include "cairn.labels" . | nindent 4 }}
    {{- include "cairn.texts" .Values.metrics.podMonitor.additionalLabels | indent 4 }}
spec:
  selector:
    matchLabels:
      app.kubernetes.io/instance: {{ include "cairn.text" .Release.Name }}
    matchExpressions:
      - key: app.kubernetes.io/name
        operator: In
        values:
          {{- range list "cairn.selector" "cairn.replicaSelector" }}
          - {{ get (include . $ | fromYaml) "app.kubernetes.io/name" | toJson }}
          {{- end }}
  podMetricsEndpoints:
    - port: metrics
      relabelings:
        - {action: replace, targetLabel: job, replacement: {{ toJson $job }}}
        # A pod keeps its name when its address changes.
        - {action: replace, targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name]}
{{- end }}
{{- if .Values.metrics.prometheusRule.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ $name }}
  labels: {{ include "cairn.labels" . | nindent 4 }}
    {{- include "cairn.texts" .Values.metrics.prometheusRule.additionalLabels | indent 4 }}
spec:
  {{- /* Every selector gets the job, so that two releases do not fire each other's alerts. */}}
  {{- $own := printf "job=%q" $job }}
  {{- $rules := .Files.Get "alerts.yml" | required "the chart lacks alerts.yml" | replace `job=~".*(cairn|etcd).*"` $own }}
  {{- $rules = regexReplaceAll `\b(cairn|etcd)_\w+` $rules (printf "${0}{%s}" $own) | replace "}{" "," }}
  {{- /* The Prometheus Operator routes an alert by this label, which an aggregation drops. */}}
  {{- $rules = replace "labels: { " (printf "labels: { namespace: %q, " .Release.Namespace) $rules }}
  {{- /* Each rollout renames the pods of the read replicas. Kubernetes shortens the beginning of their names to 58 characters. */}}
  {{- $pods := printf "%s-replicas-" $name | trunc 58 }}
  {{- $rules = regexReplaceAll `(cairn_replica_current{[^}]*)}\[` $rules (printf `${1},replica!~"%s.*"}[` $pods) }}
  {{- $groups := ($rules | fromYaml).groups }}
  {{- with $page := .Values.metrics.prometheusRule.runbookUrl }}
  {{- range $groups }}{{ range .rules }}
  {{- $_ := set .annotations "runbook_url" (print $page (regexFind "#.*" .annotations.runbook_url)) }}
  {{- end }}{{ end }}
  {{- end }}
  groups: {{ toJson $groups }}
{{- end }}
