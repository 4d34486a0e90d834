{{- with (include "heliograph.values" . | fromJson).backup }}
{{- if .schedule }}
{{- $name := include "heliograph.fullname" $ }}
# Backs up the running cluster on a schedule with `heliograph backup`.
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ $name }}-backup
  labels:
    {{- include "heliograph.labels" $ | nindent 4 }}
spec:
  schedule: {{ .schedule | quote }}
  # Concurrent backups would only slow each other down.
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 3
      # A backup that hangs must not block later backups.
      activeDeadlineSeconds: 21600
      template:
        metadata:
          # These labels must not match the nodes' selector.
          labels:
            app.kubernetes.io/name: {{ $.Chart.Name }}-backup
            app.kubernetes.io/instance: {{ $.Release.Name }}
        spec:
          restartPolicy: Never
          automountServiceAccountToken: false
          enableServiceLinks: false
          {{- with $.Values.imagePullSecrets }}
          imagePullSecrets:
            {{- toYaml . | nindent 12 }}
          {{- end }}
          {{- with $.Values.nodeSelector }}
          nodeSelector:
            {{- toYaml . | nindent 12 }}
          {{- end }}
          {{- with $.Values.tolerations }}
          tolerations:
            {{- toYaml . | nindent 12 }}
          {{- end }}
          securityContext:
            runAsNonRoot: true
            runAsUser: 10001
            runAsGroup: 10001
            fsGroup: 10001
            seccompProfile:
              type: RuntimeDefault
          containers:
            - name: backup
              image: {{ include "heliograph.image" $ }}
              imagePullPolicy: {{ $.Values.image.pullPolicy }}
              args: ["backup", "--into", {{ .destination | quote }}, "--keep", {{ int .keep | quote }}, "--keys", "/keys/backups", "--scratch", "/scratch"]
              env:
                - name: HELIOGRAPH_ADMIN_URL
                  value: {{ include "heliograph.adminUrls" $ }}
                - { name: HELIOGRAPH_ADMIN_TOKEN_FILE, value: /admin/token }
                - { name: HELIOGRAPH_ADMIN_CA_FILE, value: /tls/ca.crt }
              envFrom:
                # The object store's AWS_ENDPOINT_URL, AWS_REGION, AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.
                - secretRef: { name: {{ .secretName | quote }} }
              resources:
                requests: { cpu: 50m, memory: 128Mi }
                limits: { memory: 512Mi }
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities:
                  drop: ["ALL"]
              volumeMounts:
                - { name: keys, mountPath: /keys }
                - { name: scratch, mountPath: /scratch }
                - { name: admin, mountPath: /admin, readOnly: true }
                - { name: tls, mountPath: /tls, readOnly: true }
          volumes:
            - name: keys
              persistentVolumeClaim: { claimName: {{ .keysClaimName | quote }} }
            - name: scratch
              emptyDir: {}
            - name: admin
              secret: { secretName: {{ $.Values.admin.secretName | quote }}, defaultMode: 0440 }
            - name: tls
              secret:
                secretName: {{ $.Values.client.tlsSecretName | default $.Values.tls.secretName | quote }}
                defaultMode: 0440
                items: [{ key: {{ ternary "ca.crt" "client-ca.crt" (not (empty $.Values.client.tlsSecretName)) }}, path: ca.crt }]
{{- end }}
{{- end }}

{{- /* The admin API URLs of all nodes. The backup needs only one of them to respond. */ -}}
{{- define "heliograph.adminUrls" -}}
{{- $root := . -}}
{{- $urls := list -}}
{{- range $node := untilStep 1 (int (add1 (int .Values.nodes))) 1 -}}
{{- $urls = append $urls (printf "https://%s-%d.%s:7401" (include "heliograph.fullname" $root) (int $node) (include "heliograph.peerDomain" $root)) -}}
{{- end -}}
{{- join "," $urls | quote -}}
{{- end -}}
