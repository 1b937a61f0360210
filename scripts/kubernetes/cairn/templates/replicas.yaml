{{- include "cairn.defaults" . }}
{{- if gt (int .Values.readReplicas) 0 }}
{{- $client := include "cairn.certificates" (dict "root" . "kind" "client") }}
{{- $peer := include "cairn.certificates" (dict "root" . "kind" "peer") }}
{{- $clients := include "cairn.scheme" (dict "root" . "kind" "client") }}
{{- $peers := include "cairn.scheme" (dict "root" . "kind" "peer") }}
{{- $name := include "cairn.fullname" . }}
{{- $ports := .Values.service.ports }}
{{- $sources := list }}
{{- range until (int .Values.replicaCount) }}
{{- $sources = append $sources (printf "%s://%s-%d.%s:%v" $peers $name . (include "cairn.domain" $) $ports.peer) }}
{{- end }}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-replicas
  labels: {{ include "cairn.labels" . | nindent 4 }}
spec:
  type: {{ .Values.service.type }}
  selector: {{ include "cairn.replicaSelector" . | nindent 4 }}
  ports:
    - {name: client, port: {{ $ports.client }}, targetPort: client}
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
    metadata:
      labels:
        {{- include "cairn.replicaSelector" . | nindent 8 }}
        {{- include "cairn.versionLabels" . | nindent 8 }}
        {{- with .Values.podLabels }}{{ include "cairn.texts" . | nindent 8 }}{{ end }}
      {{- with .Values.podAnnotations }}
      annotations: {{- include "cairn.texts" . | nindent 8 }}
      {{- end }}
    spec:
      {{- include "cairn.podSettings" . | trim | nindent 6 }}
      containers:
        - name: cairn
          image: {{ include "cairn.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          securityContext: {{ toYaml .Values.containerSecurityContext | nindent 12 }}
          command: [cairn]
          args:
            - --name=$(POD_NAME)
            - --data-dir=/var/lib/cairn/data
            - --replica-of={{ join "," $sources }}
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
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            {{- toYaml .Values.readinessProbe | nindent 12 }}
          {{- with .Values.resources }}
          resources: {{ toYaml . | nindent 12 }}
          {{- end }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/cairn}
            {{- if $client }}
            - {name: client-certs, mountPath: /certs/client, readOnly: true}
            {{- end }}
            {{- if $peer }}
            - {name: peer-certs, mountPath: /certs/peer, readOnly: true}
            {{- end }}
      volumes:
        - name: data
          emptyDir: {}
        {{- if $client }}
        - name: client-certs
          secret: {secretName: {{ include "cairn.text" $client }}}
        {{- end }}
        {{- if $peer }}
        - name: peer-certs
          secret: {secretName: {{ include "cairn.text" $peer }}}
        {{- end }}
{{- end }}
