apiVersion: v1
kind: ConfigMap
metadata:
  name: phalanx
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "phalanx.labels" . | nindent 4 }}
data:
  phalanx.toml: |
    {{- include "phalanx.file" . | trim | nindent 4 }}
