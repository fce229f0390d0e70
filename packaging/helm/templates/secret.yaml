{{- if not .Values.existingSecret }}
{{- $present := (lookup "v1" "Secret" .Release.Namespace "phalanx").data | default dict }}
{{- if and (not $present) (lookup "apps/v1" "DaemonSet" .Release.Namespace "phalanx") }}
{{- fail (printf "members are running, but the Secret phalanx is missing, and members with a new key could not join them. Restore it with `helm -n %s get manifest %s | kubectl apply -f -`, or copy your existingSecret to that name. To start over, which breaks all connections, delete the DaemonSet." .Release.Namespace .Release.Name) }}
{{- end }}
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
