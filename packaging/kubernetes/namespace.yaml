apiVersion: v1
kind: Namespace
metadata:
  name: phalanx-system
  labels:
    # The stricter Pod Security levels forbid the host's network and NET_ADMIN.
    pod-security.kubernetes.io/enforce: privileged
    pod-security.kubernetes.io/audit: privileged
    pod-security.kubernetes.io/warn: privileged
