{{- include "cairn.defaults" . }}
{{- if .Values.auth.certManager.issuerName }}
{{- $root := . }}
{{- $name := include "cairn.fullname" . }}
{{- range $kind := list "client" "peer" }}
{{- if not (get $root.Values.auth $kind).existingSecret }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}-{{ $kind }}
  labels: {{ include "cairn.labels" $root | nindent 4 }}
spec:
  secretName: {{ $name }}-{{ $kind }}-crt
  issuerRef:
    name: {{ $root.Values.auth.certManager.issuerName }}
    kind: {{ $root.Values.auth.certManager.issuerKind }}
  commonName: {{ if eq $kind "peer" }}{{ include "cairn.peerName" $root }}{{ else }}{{ $name }}{{ end }}
  usages: [server auth, client auth]
  ipAddresses: [127.0.0.1]
  dnsNames:
    - localhost
    - {{ $name }}
    - {{ $name }}.{{ $root.Release.Namespace }}
    - {{ $name }}.{{ $root.Release.Namespace }}.svc
    - {{ $name }}.{{ $root.Release.Namespace }}.svc.{{ $root.Values.clusterDomain }}
    - "*.{{ include "cairn.domain" $root }}"
    {{- if and $root.Values.readReplicas (eq $kind "client") }}
    - {{ $name }}-replicas
    - {{ $name }}-replicas.{{ $root.Release.Namespace }}
    - {{ $name }}-replicas.{{ $root.Release.Namespace }}.svc
    - {{ $name }}-replicas.{{ $root.Release.Namespace }}.svc.{{ $root.Values.clusterDomain }}
    {{- end }}
{{- end }}
{{- end }}
{{- end }}
