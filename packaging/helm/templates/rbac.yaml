apiVersion: v1
kind: ServiceAccount
metadata:
  name: phalanx
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "phalanx.labels" . | nindent 4 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: phalanx
  labels:
    {{- include "phalanx.labels" . | nindent 4 }}
rules:
  - apiGroups: [""]
    resources: [services, nodes]
    verbs: [list, watch]
  - apiGroups: [discovery.k8s.io]
    resources: [endpointslices]
    verbs: [list, watch]
  - apiGroups: [""]
    resources: [services/status]
    verbs: [patch]
  - apiGroups: [events.k8s.io]
    resources: [events]
    verbs: [create]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: phalanx
  labels:
    {{- include "phalanx.labels" . | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: phalanx
subjects:
  - kind: ServiceAccount
    name: phalanx
    namespace: {{ .Release.Namespace }}
---
# The configuration, and the Lease that elects the member that allocates addresses.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: phalanx
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "phalanx.labels" . | nindent 4 }}
rules:
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [phalanx]
    verbs: [list, watch]
  # RBAC cannot restrict `create` to a name.
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    verbs: [create]
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    resourceNames: [{{ .Values.config.kubernetes.class | replace "/" "-" }}-allocator]
    verbs: [get, update]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: phalanx
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "phalanx.labels" . | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: phalanx
subjects:
  - kind: ServiceAccount
    name: phalanx
    namespace: {{ .Release.Namespace }}
