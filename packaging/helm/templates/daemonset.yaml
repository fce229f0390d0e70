apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: phalanx
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "phalanx.labels" . | nindent 4 }}
    app.kubernetes.io/component: member
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: phalanx
  # Each connection has one backup, so only one member may be replaced at a time.
  updateStrategy:
    type: RollingUpdate
    rollingUpdate:
      maxUnavailable: 1
      maxSurge: 0
  minReadySeconds: 2
  template:
    metadata:
      labels:
        {{- include "phalanx.labels" . | nindent 8 }}
      annotations:
        {{- merge (dict "phalanx/restart-digest" (include "phalanx.restartDigest" .)) .Values.podAnnotations | toYaml | nindent 8 }}
    spec:
      serviceAccountName: phalanx
      hostNetwork: true
      {{- with pick .Values "priorityClassName" "nodeSelector" "tolerations" "affinity" "imagePullSecrets" }}
      {{- range $field, $value := . }}
      {{- if $value }}
      {{ $field }}: {{ toJson $value }}
      {{- end }}
      {{- end }}
      {{- end }}
      enableServiceLinks: false
      # The preStop hook, and then the transfer of the member's connections that SIGTERM starts.
      terminationGracePeriodSeconds: 210
      containers:
        - name: phalanx
          image: {{ printf "%s:%s" .Values.image.repository (.Values.image.tag | default .Chart.AppVersion) | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args: [run, --config, /etc/phalanx/phalanx.toml, --config-map, phalanx]
          {{- if .Values.podMonitor.enabled }}
          ports:
            - {name: metrics, containerPort: {{ include "phalanx.metricsPort" . }}}
          {{- end }}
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
            httpGet: {host: 127.0.0.1, port: {{ include "phalanx.adminPort" . }}, path: /healthz}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 5
          livenessProbe:
            httpGet: {host: 127.0.0.1, port: {{ include "phalanx.adminPort" . }}, path: /livez}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 3
          lifecycle:
            # Lets another change of the cluster finish before this member leaves.
            preStop:
              exec:
                command: [phalanx, wait, --safe, --or-alone, --timeout, 30s]
          resources: {{ toJson .Values.resources }}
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
            {{- if include "phalanx.bgpSecrets" . }}
            - {name: bgp, mountPath: /etc/phalanx-bgp, readOnly: true}
            {{- end }}
            - {name: socket, mountPath: /run/phalanx}
            - {name: state, mountPath: /var/lib/phalanx}
            - {name: tun, mountPath: /dev/net/tun}
      volumes:
        - name: config
          configMap:
            name: phalanx
        - name: secret
          secret:
            secretName: {{ .Values.existingSecret | default "phalanx" }}
            defaultMode: 0400
        {{- with include "phalanx.bgpSecrets" . }}
        - name: bgp
          projected:
            defaultMode: 0400
            sources:
              {{- range splitList " " . }}
              - secret: {name: {{ quote . }}, items: [{key: password, path: {{ quote . }}}]}
              {{- end }}
        {{- end }}
        - name: socket
          emptyDir: {}
        # Lets a member restart while the API server is unreachable, or the ConfigMap is invalid.
        - name: state
          hostPath: {path: /var/lib/phalanx, type: DirectoryOrCreate}
        # member.route_table and kubernetes.method = "gue" need a TUN device.
        - name: tun
          hostPath: {path: /dev/net/tun, type: CharDevice}
