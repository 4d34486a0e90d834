{{- include "heliograph.objects" (list . "heliograph.statefulSet") }}

{{- define "heliograph.statefulSet" -}}
{{- $name := include "heliograph.fullname" . -}}
{{- $isAutomatic := include "heliograph.isAutomatic" . -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels:
    {{- include "heliograph.labels" . | nindent 4 }}
  {{- if $isAutomatic }}
  annotations:
    {{- include "heliograph.planAnnotations" . | nindent 4 }}
  {{- end }}
spec:
  {{- with include "heliograph.statefulSetReplicas" . }}
  replicas: {{ . }}
  {{- end }}
  # A pod's ordinal is its node id.
  ordinals:
    start: {{ include "heliograph.firstNode" . }}
  serviceName: {{ $name }}-peers
  # A new cluster forms only when all initial members are running.
  podManagementPolicy: Parallel
  updateStrategy:
    # Kubernetes' own rolling update would restart a healthy pod while another pod is down. The Job
    # restarts each pod when the cluster can spare it. With manual membership, the operator evicts
    # the pods, and the PodDisruptionBudget rejects an unsafe eviction.
    type: OnDelete
  # A volume may hold the only copy of some data, so only an operator deletes it.
  persistentVolumeClaimRetentionPolicy:
    whenDeleted: Retain
    whenScaled: Retain
  selector:
    matchLabels:
      {{- include "heliograph.selectorLabels" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "heliograph.labels" . | nindent 8 }}
      annotations:
        checksum/config: {{ include "heliograph.config" . | sha256sum }}
        {{- with .Values.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      serviceAccountName: {{ include "heliograph.serviceAccountName" . }}
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: {{ add (int .Values.shutdownTimeoutSeconds) (int .Values.shutdownDelaySeconds) 10 }}
      {{- with .Values.priorityClassName }}
      priorityClassName: {{ . }}
      {{- end }}
      {{- include "heliograph.podSpec" . | nindent 6 }}
      affinity:
        podAntiAffinity:
          {{- if eq .Values.hostAntiAffinity "required" }}
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  {{- include "heliograph.selectorLabels" . | nindent 18 }}
          {{- else }}
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels:
                    {{- include "heliograph.selectorLabels" . | nindent 20 }}
          {{- end }}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              {{- include "heliograph.selectorLabels" . | nindent 14 }}
      {{- if .Values.restore.from }}
      # Only node 1 restores, and only onto an empty volume. The other nodes copy its data.
      initContainers:
        - name: restore
          {{- $from := printf "%s%s" (ternary "" "/restore/from/" (empty .Values.restore.claimName)) .Values.restore.from }}
          args: ["restore", "--only-on-node", "1", "--from", {{ $from | quote }}, "--private-key-file", "/restore/key/private-key", "--scratch", "/restore/scratch", "--config", "/etc/heliograph/heliograph.toml"]
          {{- with .Values.restore.secretName }}
          envFrom:
            - secretRef: { name: {{ . | quote }} }
          {{- end }}
          {{- include "heliograph.nodeContainer" (merge (dict "usesObjectStore" true) (pick . "Values" "Chart" "Release" "Capabilities")) | nindent 10 }}
            {{- with include "heliograph.objectStoreMount" . }}{{ nindent 12 . }}{{ end }}
            - { name: restore-key, mountPath: /restore/key, readOnly: true }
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
            {{- if include "heliograph.isAdminExposed" . }}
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
          # Allow 10 minutes for startup, because opening a large Raft log is slow.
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
          {{- include "heliograph.nodeContainer" . | nindent 10 }}
      volumes:
        {{- with include "heliograph.outboundCaVolume" . }}{{ nindent 8 . }}{{ end }}
        {{- with include "heliograph.wrappingKeyVolume" . }}{{ nindent 8 . }}{{ end }}
        - name: config
          configMap:
            name: {{ $name }}
        - name: tls
          secret:
            secretName: {{ .Values.tls.secretName }}
            defaultMode: 0440
            {{- if $isAutomatic }}
            items:
              {{- range list "cluster-ca.crt" "cluster-ca.key" "client-ca.crt" "client-ca.key" }}
              - { key: {{ include "heliograph.tlsKey" (list $ .) }}, path: {{ . }} }
              {{- end }}
            {{- end }}
        {{- with and (not $isAutomatic) .Values.joinSecretName }}
        - name: join
          secret:
            secretName: {{ . }}
            defaultMode: 0440
            # The Secret needs to exist only while a node joins.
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
        {{- with .Values.mosaic.admission.secretName }}
        - name: mosaic
          secret:
            secretName: {{ . }}
            defaultMode: 0440
        {{- end }}
        {{- with (.Values.admin.oidc).secretName }}
        - name: oidc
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
              {{- /* Channels can share a Secret, but a path must appear only once. */}}
              {{- $channelSecrets := list }}
              {{- range .Values.mesh.channels }}
              {{- $channelSecrets = append $channelSecrets .secretName }}
              {{- end }}
              {{- range $channelSecrets | compact | uniq }}
              - secret:
                  name: {{ . }}
                  items: [{ key: channel-key, path: channels/{{ . }} }]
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
        - name: restore-key
          secret:
            secretName: {{ .Values.restore.privateKeySecretName | quote }}
            defaultMode: 0440
            # Pods must start after the Secret is deleted, also after a rollback to this revision.
            optional: true
        {{- with include "heliograph.objectStoreVolume" . }}{{ nindent 8 . }}{{ end }}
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
          {{- include "heliograph.selectorLabels" . | nindent 10 }}
      spec:
        accessModes: ["ReadWriteOnce"]
        {{- with .Values.persistence.storageClass }}
        storageClassName: {{ . }}
        {{- end }}
        resources:
          requests:
            storage: {{ include "heliograph.claimTemplateSize" . }}
{{- end }}

{{- /*
The fields shared by all containers that read the node's configuration. `volumeMounts` comes last, so
that the caller can append mounts. `usesObjectStore` in the context adds the store's variables.
*/ -}}
{{- define "heliograph.nodeContainer" -}}
{{- $name := include "heliograph.fullname" . -}}
{{- $isAutomatic := include "heliograph.isAutomatic" . -}}
{{ include "heliograph.container" . }}
env:
  - name: HELIOGRAPH_NODE__ID
    valueFrom:
      fieldRef:
        fieldPath: metadata.labels['apps.kubernetes.io/pod-index']
  {{- if $isAutomatic }}
  - name: HELIOGRAPH_NODE__ADDRESS
    value: {{ include "heliograph.peerHost" (list . "$(HELIOGRAPH_NODE__ID)") }}:7400
  {{- if include "heliograph.region" . }}
  # The Jobs reach the admin API by the pod's local name, which is not the node's address.
  - name: HELIOGRAPH_CLIENT__CERTIFICATE_NAMES
    value: {{ append (include "heliograph.certificateNames" . | fromJsonArray) (printf "%s-$(HELIOGRAPH_NODE__ID).%s" $name (include "heliograph.peerDomain" .)) | toJson | squote }}
  {{- end }}
  - { name: HELIOGRAPH_ADMIN_CA_FILE, value: /etc/heliograph/tls/client-ca.crt }
  {{- end }}
  {{- if and .Values.joinSecretName (not $isAutomatic) }}
  # Only a node with an empty disk reads the join token.
  - { name: HELIOGRAPH_NODE__JOIN_TOKEN_FILE, value: /etc/heliograph/join/$(HELIOGRAPH_NODE__ID) }
  {{- end }}
  {{- if .Values.admin.secretName }}
  # Defaults for CLI commands in the pod. An exposed admin API uses HTTPS, so its URL must contain a
  # name that the certificate is valid for.
  {{- if include "heliograph.isAdminExposed" . }}
  - name: HELIOGRAPH_ADMIN_URL
    value: https://{{ $name }}-$(HELIOGRAPH_NODE__ID).{{ include "heliograph.peerDomain" . }}:7401
  {{- else }}
  - { name: HELIOGRAPH_ADMIN_URL, value: "http://127.0.0.1:7401" }
  {{- end }}
  - { name: HELIOGRAPH_ADMIN_TOKEN_FILE, value: /etc/heliograph/admin/token }
  {{- end }}
  {{- with include "heliograph.outboundCaEnv" . }}{{ nindent 2 . }}{{ end }}
  {{- with include "heliograph.outboundProxyEnv" . }}{{ nindent 2 . }}{{ end }}
  {{- with include "heliograph.wrappingKeyEnv" . }}{{ nindent 2 . }}{{ end }}
  {{- if .usesObjectStore }}
  {{- with include "heliograph.objectStoreEnv" . | trim }}{{ nindent 2 . }}{{ end }}
  {{- end }}
  {{- with .Values.extraEnv }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
resources:
  {{- toYaml .Values.resources | nindent 2 }}
volumeMounts:
  {{- with include "heliograph.outboundCaMount" . }}{{ nindent 2 . }}{{ end }}
  {{- with include "heliograph.wrappingKeyMount" . }}{{ nindent 2 . }}{{ end }}
  - { name: data, mountPath: /var/lib/heliograph }
  {{- if $isAutomatic }}
  - { name: config, mountPath: /etc/heliograph/heliograph.toml, subPath: automatic.toml, readOnly: true }
  - { name: tls, mountPath: /etc/heliograph/tls, readOnly: true }
  {{- else }}
  - { name: config, mountPath: /etc/heliograph/heliograph.toml, subPath: config.toml, readOnly: true }
  # Each pod mounts only its own files from the Secret. Kubernetes does not update subPath mounts, so
  # after `init-tls --renew`, update the Secret and restart the pods. SIGHUP is not enough.
  - { name: tls, mountPath: /etc/heliograph/tls/cluster-ca.crt, subPath: cluster-ca.crt, readOnly: true }
  - { name: tls, mountPath: /etc/heliograph/tls/node.crt, subPathExpr: node-$(HELIOGRAPH_NODE__ID).crt, readOnly: true }
  - { name: tls, mountPath: /etc/heliograph/tls/node.key, subPathExpr: node-$(HELIOGRAPH_NODE__ID).key, readOnly: true }
  {{- end }}
  {{- if .Values.client.tlsSecretName }}
  - { name: client, mountPath: /etc/heliograph/client, readOnly: true }
  {{- else if not (or $isAutomatic .Values.acme.names) }}
  - { name: tls, mountPath: /etc/heliograph/client/tls.crt, subPathExpr: node-$(HELIOGRAPH_NODE__ID)-https.crt, readOnly: true }
  - { name: tls, mountPath: /etc/heliograph/client/tls.key, subPathExpr: node-$(HELIOGRAPH_NODE__ID)-https.key, readOnly: true }
  {{- end }}
  {{- if and .Values.admin.service.enabled (not (or $isAutomatic .Values.client.tlsSecretName)) }}
  # CLI commands in the pod use this CA to verify the node's certificate.
  - { name: tls, mountPath: /etc/heliograph/client/ca.crt, subPath: client-ca.crt, readOnly: true }
  {{- end }}
  {{- if and .Values.joinSecretName (not $isAutomatic) }}
  - { name: join, mountPath: /etc/heliograph/join, readOnly: true }
  {{- end }}
  {{- if .Values.calls.turnSecretName }}
  - { name: calls, mountPath: /etc/heliograph/calls, readOnly: true }
  {{- end }}
  {{- if (.Values.admin.oidc).secretName }}
  - { name: oidc, mountPath: /etc/heliograph/oidc, readOnly: true }
  {{- end }}
  {{- if .Values.mosaic.admission.secretName }}
  - { name: mosaic, mountPath: /etc/heliograph/mosaic, readOnly: true }
  {{- end }}
  {{- if .Values.mesh.enabled }}
  - { name: mesh, mountPath: /etc/heliograph/mesh, readOnly: true }
  {{- end }}
  {{- if .Values.admin.secretName }}
  - { name: admin, mountPath: /etc/heliograph/admin, readOnly: true }
  {{- end }}
{{- end }}
