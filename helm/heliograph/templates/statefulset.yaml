{{- $name := include "heliograph.fullname" . -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels:
    {{- include "heliograph.labels" . | nindent 4 }}
spec:
  replicas: {{ int .Values.nodes }}
  # Node ids begin with 1: the pod's number is the node's id.
  ordinals:
    start: 1
  serviceName: {{ $name }}-peers
  # A cluster forms only when all first members are there.
  podManagementPolicy: Parallel
  updateStrategy:
    type: RollingUpdate
  # A node that comes back without its disk is refused.
  persistentVolumeClaimRetentionPolicy:
    whenDeleted: Retain
    whenScaled: Retain
  selector:
    matchLabels:
      {{- include "heliograph.selector" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "heliograph.labels" . | nindent 8 }}
      annotations:
        checksum/config: {{ include (print $.Template.BasePath "/configmap.yaml") . | sha256sum }}
        {{- with .Values.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      serviceAccountName: {{ include "heliograph.serviceAccount" . }}
      automountServiceAccountToken: false
      # HELIOGRAPH_… variables are overrides of the configuration.
      enableServiceLinks: false
      terminationGracePeriodSeconds: {{ add (int .Values.shutdownSeconds) (int .Values.shutdownNoticeSeconds) 10 }}
      {{- with .Values.priorityClassName }}
      priorityClassName: {{ . }}
      {{- end }}
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.nodeSelector }}
      nodeSelector:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.tolerations }}
      tolerations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      affinity:
        podAntiAffinity:
          {{- if eq .Values.hostAntiAffinity "required" }}
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  {{- include "heliograph.selector" . | nindent 18 }}
          {{- else }}
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels:
                    {{- include "heliograph.selector" . | nindent 20 }}
          {{- end }}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              {{- include "heliograph.selector" . | nindent 14 }}
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      {{- if .Values.restore.from }}
      # It refuses a volume that holds data.
      initContainers:
        - name: restore
          {{- $from := printf "%s%s" (ternary "" "/restore/from/" (empty .Values.restore.claimName)) .Values.restore.from }}
          args: ["restore", "--from", {{ $from | quote }}, "--keys", "/restore/keys", "--scratch", "/restore/scratch", "--config", "/etc/heliograph/heliograph.toml"]
          {{- with .Values.restore.secretName }}
          envFrom:
            - secretRef: { name: {{ . | quote }} }
          {{- end }}
          {{- include "heliograph.node" . | nindent 10 }}
            - { name: restore-keys, mountPath: /restore/keys, readOnly: true }
            - { name: restore-scratch, mountPath: /restore/scratch }
            {{- if .Values.restore.claimName }}
            - { name: restore-from, mountPath: /restore/from, readOnly: true }
            {{- end }}
      {{- end }}
      containers:
        - name: heliograph
          args: ["serve", "--config", "/etc/heliograph/heliograph.toml"]
          ports:
            - { name: https, containerPort: 8443, protocol: TCP }
            - { name: health, containerPort: 7402, protocol: TCP }
            - { name: peers-quic, containerPort: 7400, protocol: UDP }
            - { name: peers-tripwire, containerPort: 7400, protocol: TCP }
            {{- if .Values.admin.service.enabled }}
            - { name: admin, containerPort: 7401, protocol: TCP }
            {{- end }}
            {{- if and .Values.acme.names .Values.acme.http }}
            - { name: http, containerPort: 8080, protocol: TCP }
            {{- end }}
            {{- if .Values.mesh.enabled }}
            - { name: mqtt, containerPort: 8883, protocol: TCP }
            {{- end }}
            {{- if .Values.mosaic.enabled }}
            - { name: mosaic, containerPort: 1320, protocol: UDP }
            - { name: mosaic-tcp, containerPort: 1320, protocol: TCP }
            {{- end }}
          # Opening a large log takes its time.
          startupProbe:
            httpGet: { path: /livez, port: health }
            periodSeconds: 5
            failureThreshold: 120
          livenessProbe:
            httpGet: { path: /livez, port: health }
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            {{- if .Values.acme.names }}
            # ACME challenges arrive through the Service, which routes only to ready pods.
            httpGet: { path: "/readyz?exclude=certificate", port: health }
            {{- else }}
            httpGet: { path: /readyz, port: health }
            {{- end }}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 2
          {{- include "heliograph.node" . | nindent 10 }}
      volumes:
        - name: config
          configMap:
            name: {{ $name }}
        - name: tls
          secret:
            secretName: {{ .Values.tls.secretName }}
            defaultMode: 0440
        {{- with .Values.joinSecretName }}
        - name: join
          secret:
            secretName: {{ . }}
            defaultMode: 0440
            # It may come when it is needed, and go after that.
            optional: true
        {{- end }}
        {{- with .Values.client.tlsSecretName }}
        - name: client
          secret:
            secretName: {{ . }}
            defaultMode: 0440
        {{- end }}
        {{- with .Values.calls.turnSecretName }}
        - name: calls
          secret:
            secretName: {{ . }}
            defaultMode: 0440
        {{- end }}
        {{- with .Values.admin.secretName }}
        - name: admin
          secret:
            secretName: {{ . }}
            defaultMode: 0440
        {{- end }}
        {{- if .Values.mesh.enabled }}
        - name: mesh
          projected:
            defaultMode: 0440
            sources:
              {{- with .Values.mesh.channelSecretName }}
              - secret:
                  name: {{ . }}
                  items: [{ key: channel-key, path: channel-key }]
              {{- end }}
              {{- with .Values.mesh.billing.secretName }}
              - secret:
                  name: {{ . }}
                  items:
                    - { key: api-key, path: btcpay/api-key }
                    - { key: webhook-secret, path: btcpay/webhook-secret }
              {{- end }}
              {{- range .Values.mesh.issuers }}
              {{- with .secretName }}
              - secret:
                  name: {{ . }}
                  items: [{ key: secret, path: issuers/{{ . }} }]
              {{- end }}
              {{- end }}
        {{- end }}
        {{- if .Values.restore.from }}
        - name: restore-keys
          secret:
            secretName: {{ .Values.restore.keysSecretName | quote }}
            defaultMode: 0440
        - name: restore-scratch
          emptyDir: {}
        {{- with .Values.restore.claimName }}
        - name: restore-from
          persistentVolumeClaim: { claimName: {{ . | quote }}, readOnly: true }
        {{- end }}
        {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
        labels:
          {{- include "heliograph.selector" . | nindent 10 }}
      spec:
        accessModes: ["ReadWriteOnce"]
        {{- with .Values.persistence.storageClass }}
        storageClassName: {{ . }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.persistence.size }}

{{- /* What each container has that reads the node's configuration. The mounts come last: more may follow. */ -}}
{{- define "heliograph.node" -}}
{{- $name := include "heliograph.fullname" . -}}
image: {{ include "heliograph.image" . }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
env:
  - name: HELIOGRAPH_NODE__ID
    valueFrom:
      fieldRef:
        fieldPath: metadata.labels['apps.kubernetes.io/pod-index']
  {{- if .Values.joinSecretName }}
  # Looked for by a node without a disk alone.
  - { name: HELIOGRAPH_NODE__JOIN_TOKEN_FILE, value: /etc/heliograph/join/$(HELIOGRAPH_NODE__ID) }
  {{- end }}
  {{- if .Values.admin.secretName }}
  # For commands within the pod. Off loopback the port speaks HTTPS, and has the certificate of a name.
  {{- if .Values.admin.service.enabled }}
  - name: HELIOGRAPH_ADMIN_URL
    value: https://{{ $name }}-$(HELIOGRAPH_NODE__ID).{{ include "heliograph.peers" . }}:7401
  {{- else }}
  - { name: HELIOGRAPH_ADMIN_URL, value: "http://127.0.0.1:7401" }
  {{- end }}
  - { name: HELIOGRAPH_ADMIN_TOKEN_FILE, value: /etc/heliograph/admin/token }
  {{- end }}
  {{- with .Values.extraEnv }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
resources:
  {{- toYaml .Values.resources | nindent 2 }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: ["ALL"]
volumeMounts:
  - { name: data, mountPath: /var/lib/heliograph }
  - { name: config, mountPath: /etc/heliograph/heliograph.toml, subPath: heliograph.toml, readOnly: true }
  # Of the secret each container sees its own files alone. Files that are mounted so stay as they were when the pod
  # started: after `init-tls --renew`, and once the secret has the new ones, restart the pods. SIGHUP is not enough.
  - { name: tls, mountPath: /etc/heliograph/tls/cluster-ca.crt, subPath: cluster-ca.crt, readOnly: true }
  - { name: tls, mountPath: /etc/heliograph/tls/node.crt, subPathExpr: node-$(HELIOGRAPH_NODE__ID).crt, readOnly: true }
  - { name: tls, mountPath: /etc/heliograph/tls/node.key, subPathExpr: node-$(HELIOGRAPH_NODE__ID).key, readOnly: true }
  {{- if .Values.client.tlsSecretName }}
  - { name: client, mountPath: /etc/heliograph/client, readOnly: true }
  {{- else if not .Values.acme.names }}
  - { name: tls, mountPath: /etc/heliograph/client/tls.crt, subPathExpr: node-$(HELIOGRAPH_NODE__ID)-https.crt, readOnly: true }
  - { name: tls, mountPath: /etc/heliograph/client/tls.key, subPathExpr: node-$(HELIOGRAPH_NODE__ID)-https.key, readOnly: true }
  {{- end }}
  {{- if and .Values.admin.service.enabled (not .Values.client.tlsSecretName) }}
  # By it commands within the pod know their node.
  - { name: tls, mountPath: /etc/heliograph/client/ca.crt, subPath: client-ca.crt, readOnly: true }
  {{- end }}
  {{- if .Values.joinSecretName }}
  - { name: join, mountPath: /etc/heliograph/join, readOnly: true }
  {{- end }}
  {{- if .Values.calls.turnSecretName }}
  - { name: calls, mountPath: /etc/heliograph/calls, readOnly: true }
  {{- end }}
  {{- if .Values.mesh.enabled }}
  - { name: mesh, mountPath: /etc/heliograph/mesh, readOnly: true }
  {{- end }}
  {{- if .Values.admin.secretName }}
  - { name: admin, mountPath: /etc/heliograph/admin, readOnly: true }
  {{- end }}
{{- end }}
