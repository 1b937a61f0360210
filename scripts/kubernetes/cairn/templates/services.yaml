{{- include "cairn.defaults" . }}
{{- $ports := .Values.service.ports }}
{{ include "cairn.service" (dict "root" . "name" (include "cairn.fullname" .) "selector" "cairn.selector" "annotations" .Values.service.memberAnnotations) }}
---
# The names of the members, which have to find each other before they are ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "cairn.fullname" . }}-headless
  labels: {{ include "cairn.labels" . | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{ include "cairn.selector" . | nindent 4 }}
  ports:
    - {name: client, port: {{ $ports.client }}, targetPort: client}
    - {name: peer, port: {{ $ports.peer }}, targetPort: peer}
    - {name: metrics, port: {{ $ports.metrics }}, targetPort: metrics}
