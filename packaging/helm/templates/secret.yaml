{{- if not .Values.existingSecret }}
{{- $present := (lookup "v1" "Secret" .Release.Namespace "phalanx").data | default dict }}
apiVersion: v1
kind: Secret
metadata:
  name: phalanx
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "phalanx.labels" . | nindent 4 }}
data:
  cluster.key: {{ get $present "cluster.key" | default (randBytes 32 | b64enc) | quote }}
  hash-seed: {{ get $present "hash-seed" | default (randBytes 32 | sha256sum | trunc 32 | b64enc) | quote }}
{{- end }}
