# Written by `phalanx static-pod`, which replaces this file. All control plane nodes can use it.
apiVersion: v1
kind: Pod
metadata:
  name: phalanx-control-plane
  namespace: kube-system
  labels:
    component: phalanx-control-plane
    tier: control-plane
  annotations:
    # The kubelet restarts the pod when this changes.
    phalanx/configuration: "@DIGEST@"
spec:
  hostNetwork: true
  priorityClassName: system-node-critical
  priority: 2000001000
  # Otherwise the kubelet starts no container until it has read the Services from the API server.
  enableServiceLinks: false
  terminationGracePeriodSeconds: 60
  containers:
    - name: phalanx
      image: @IMAGE@
      imagePullPolicy: IfNotPresent
      args: [run, --config, /etc/phalanx/phalanx.toml]
      startupProbe:
        httpGet: {host: 127.0.0.1, port: @ADMIN_PORT@, path: /livez}
        periodSeconds: 2
        timeoutSeconds: 5
        failureThreshold: 150
      readinessProbe:
        httpGet: {host: 127.0.0.1, port: @ADMIN_PORT@, path: /healthz}
        periodSeconds: 2
        timeoutSeconds: 2
        failureThreshold: 5
      livenessProbe:
        httpGet: {host: 127.0.0.1, port: @ADMIN_PORT@, path: /livez}
        periodSeconds: 10
        timeoutSeconds: 5
        failureThreshold: 3
      # There is no CPU limit, because a throttled member delays packets and looks dead to its peers.
      resources:
        requests:
          cpu: 100m
          memory: 100Mi
      securityContext:
        runAsUser: 0
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        seccompProfile:
          type: RuntimeDefault
        capabilities:
          drop: [ALL]
          add: [@CAPABILITIES@]
      volumeMounts:
        - {name: config, mountPath: /etc/phalanx, readOnly: true}
        - {name: socket, mountPath: /run/phalanx}
        - {name: tun, mountPath: /dev/net/tun}
  volumes:
    - name: config
      hostPath: {path: @DIRECTORY@, type: Directory}
    # On the host, so that commands work without the API server.
    - name: socket
      hostPath: {path: /run/phalanx-control-plane, type: DirectoryOrCreate}
    - name: tun
      hostPath: {path: /dev/net/tun, type: CharDevice}
