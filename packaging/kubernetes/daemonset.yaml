apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: phalanx
  labels:
    app.kubernetes.io/component: member
spec:
  # Each connection has one backup, so only one member may be replaced at a time.
  updateStrategy:
    type: RollingUpdate
    rollingUpdate:
      maxUnavailable: 1
      maxSurge: 0
  minReadySeconds: 2
  template:
    spec:
      serviceAccountName: phalanx
      hostNetwork: true
      priorityClassName: system-node-critical
      nodeSelector:
        kubernetes.io/os: linux
      tolerations:
        - key: node-role.kubernetes.io/control-plane
          operator: Exists
          effect: NoSchedule
      enableServiceLinks: false
      # The preStop hook, and then the transfer of the member's connections that SIGTERM starts.
      terminationGracePeriodSeconds: 210
      containers:
        - name: phalanx
          image: phalanx
          imagePullPolicy: IfNotPresent
          args: [run, --config, /etc/phalanx/phalanx.toml, --config-map, phalanx]
          env:
            - name: NODE_NAME
              valueFrom:
                fieldRef:
                  fieldPath: spec.nodeName
          # A rolling update goes on only when the new member has joined and has its BGP sessions, and flows have backups.
          # This must not be the readiness probe: each leave interrupts that, and a DaemonSet replaces all unready pods at once.
          startupProbe:
            exec:
              command: [phalanx, wait, --replicated, --peered, --timeout, 4s]
            periodSeconds: 1
            timeoutSeconds: 10
            failureThreshold: 600
          readinessProbe:
            httpGet: {host: 127.0.0.1, port: 7980, path: /healthz}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 5
          livenessProbe:
            httpGet: {host: 127.0.0.1, port: 7980, path: /livez}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 3
          lifecycle:
            # Lets another change of the cluster finish before this member leaves.
            preStop:
              exec:
                command: [phalanx, wait, --safe, --or-alone, --timeout, 30s]
          # There is no CPU limit, because a throttled member delays packets and looks dead to its peers.
          resources:
            requests:
              cpu: 250m
              memory: 300Mi
          securityContext:
            # Only root receives added capabilities, and owns the Secret's files.
            runAsUser: 0
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            seccompProfile:
              type: RuntimeDefault
            capabilities:
              drop: [ALL]
              add: [NET_RAW, NET_ADMIN, BPF]
          volumeMounts:
            - {name: config, mountPath: /etc/phalanx, readOnly: true}
            - {name: secret, mountPath: /etc/phalanx-secret, readOnly: true}
            - {name: socket, mountPath: /run/phalanx}
            - {name: state, mountPath: /var/lib/phalanx}
            - {name: tun, mountPath: /dev/net/tun}
      volumes:
        - name: config
          configMap:
            name: phalanx
        - name: secret
          secret:
            secretName: phalanx
            defaultMode: 0400
        - name: socket
          emptyDir: {}
        # Lets a member restart while the API server is unreachable, or the ConfigMap is invalid.
        - name: state
          hostPath: {path: /var/lib/phalanx, type: DirectoryOrCreate}
        # member.route_table and kubernetes.method = "gue" need a TUN device.
        - name: tun
          hostPath: {path: /dev/net/tun, type: CharDevice}
