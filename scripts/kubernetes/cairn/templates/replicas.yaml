{{- include "cairn.defaults" . }}
{{- if gt (int .Values.readReplicas) 0 }}
{{- $clients := include "cairn.scheme" (dict "root" . "kind" "client") }}
{{- $peers := include "cairn.scheme" (dict "root" . "kind" "peer") }}
{{- $name := include "cairn.fullname" . }}
{{- $ports := .Values.service.ports }}
{{ include "cairn.service" (dict "root" . "name" (printf "%s-replicas" $name) "selector" "cairn.replicaSelector" "annotations" .Values.service.replicaAnnotations) }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}-replicas
  labels: {{ include "cairn.labels" . | nindent 4 }}
spec:
  replicas: {{ .Values.readReplicas }}
  selector:
    matchLabels: {{ include "cairn.replicaSelector" . | nindent 6 }}
  template:
    metadata: {{- include "cairn.podMetadata" (dict "root" . "selector" "cairn.replicaSelector") | nindent 6 }}
    spec:
      {{- include "cairn.podSettings" . | trim | nindent 6 }}
      {{- with (.Values.affinity | default dict).nodeAffinity }}
      affinity:
        nodeAffinity: {{- toYaml . | nindent 10 }}
      {{- end }}
      containers:
        - {{ include "cairn.container" (dict "root" .) | indent 10 | trim }}
          args:
            - --name=$(POD_NAME)
            - --data-dir=/var/lib/cairn/data
            - --replica-of={{ include "cairn.peerUrls" . }}
            - --listen-peer-urls={{ $peers }}://127.0.0.1:{{ $ports.peer }}
            - --listen-client-urls={{ $clients }}://0.0.0.0:{{ $ports.client }}
            # Clients that follow the member list stay with the Service.
            - --advertise-client-urls={{ $clients }}://{{ $name }}-replicas.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}:{{ $ports.client }}
            - --listen-metrics-urls=http://0.0.0.0:{{ $ports.metrics }}
            {{- with include "cairn.tlsFlags" . | trim }}{{ . | nindent 12 }}{{ end }}
          env:
            {{- include "cairn.identityVariables" . | trim | nindent 12 }}
            {{- with include "cairn.extraVariables" . | trim }}{{ . | nindent 12 }}{{ end }}
          ports:
            - {name: client, containerPort: {{ $ports.client }}}
            - {name: metrics, containerPort: {{ $ports.metrics }}}
          volumeMounts: {{- include "cairn.mounts" . | nindent 12 }}
      volumes:
        - name: data
          emptyDir: {}
        {{- include "cairn.volumes" . | nindent 8 }}
{{- end }}
