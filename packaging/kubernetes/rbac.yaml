apiVersion: v1
kind: ServiceAccount
metadata:
  name: phalanx
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: phalanx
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
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: phalanx
subjects:
  - kind: ServiceAccount
    name: phalanx
---
# The configuration, and the Lease that elects the member that allocates addresses.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: phalanx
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
    # CLASS-allocator: change it together with kubernetes.class.
    resourceNames: [phalanx-allocator]
    verbs: [get, update]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: phalanx
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: phalanx
subjects:
  - kind: ServiceAccount
    name: phalanx
