{{- include "heliograph.objects" (list . "heliograph.backup") }}

{{- define "heliograph.backup" -}}
{{- with .Values.backup }}
{{- /* A backup contains the whole cluster, so only one release takes it. */}}
{{- if and .schedule (include "heliograph.isOwner" $) }}
{{- $name := include "heliograph.fullname" $ }}
{{- /* Clients trust the CA in tls.secretName only if no other certificate is configured. */}}
{{- $hasClientCa := and (include "heliograph.isAutomatic" $) (not (or ($.Values.tls.certManager).enabled $.Values.client.tlsSecretName $.Values.acme.names)) }}
{{- if not .serviceAccountName }}
# A separate identity, so that the nodes get no access to the backups.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}-backup
  labels:
    {{- include "heliograph.labels" $ | nindent 4 }}
automountServiceAccountToken: false
---
{{- end }}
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
          labels:
            {{- include "heliograph.jobLabels" (list $ "backup") | nindent 12 }}
        spec:
          restartPolicy: Never
          automountServiceAccountToken: false
          serviceAccountName: {{ .serviceAccountName | default (print $name "-backup") }}
          {{- include "heliograph.podSpec" $ | nindent 10 }}
          containers:
            - name: backup
              {{- include "heliograph.container" $ | nindent 14 }}
              args: ["backup", "--into", {{ .destination | quote }}, "--keep", {{ int .keep | quote }}, "--public-key", {{ join "," .publicKeys | quote }}, "--scratch", "/scratch"{{ if $hasClientCa }}, "--client-ca-dir", "/client-ca"{{ end }}]
              env:
                - name: HELIOGRAPH_ADMIN_URL
                  value: {{ include "heliograph.adminUrls" $ }}
                - { name: HELIOGRAPH_ADMIN_TOKEN_FILE, value: /admin/token }
                - { name: HELIOGRAPH_ADMIN_CA_FILE, value: /tls/ca.crt }
                {{- with include "heliograph.outboundCaEnv" $ }}{{ nindent 16 . }}{{ end }}
                {{- with include "heliograph.outboundProxyEnv" $ }}{{ nindent 16 . }}{{ end }}
                {{- with include "heliograph.objectStoreEnv" $ | trim }}{{ nindent 16 . }}{{ end }}
              {{- with .secretName }}
              envFrom:
                # The object store's AWS_ENDPOINT_URL, AWS_REGION, AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.
                - secretRef: { name: {{ . | quote }} }
              {{- end }}
              resources:
                requests: { cpu: 50m, memory: 128Mi }
                limits: { memory: 512Mi }
              volumeMounts:
                {{- if $hasClientCa }}
                - { name: client-ca, mountPath: /client-ca, readOnly: true }
                {{- end }}
                - { name: scratch, mountPath: /scratch }
                - { name: admin, mountPath: /admin, readOnly: true }
                - { name: tls, mountPath: /tls, readOnly: true }
                {{- with include "heliograph.outboundCaMount" $ }}{{ nindent 16 . }}{{ end }}
                {{- with include "heliograph.objectStoreMount" $ }}{{ nindent 16 . }}{{ end }}
          volumes:
            {{- with include "heliograph.outboundCaVolume" $ }}{{ nindent 12 . }}{{ end }}
            {{- with include "heliograph.objectStoreVolume" $ }}{{ nindent 12 . }}{{ end }}
            {{- if $hasClientCa }}
            - name: client-ca
              secret:
                secretName: {{ $.Values.tls.secretName | quote }}
                items: [{ key: client-ca.crt, path: client-ca.crt }, { key: client-ca.key, path: client-ca.key }]
                defaultMode: 0440
            {{- end }}
            - name: scratch
              emptyDir: {}
            - name: admin
              secret: { secretName: {{ .tokenSecretName | default $.Values.admin.secretName | quote }}, defaultMode: 0440 }
            - name: tls
              secret:
                {{- include "heliograph.adminCaSecret" $ | nindent 16 }}
{{- end }}
{{- end }}
{{- end }}

{{- /* The admin API URLs of all nodes. The backup needs only one of them to respond. */ -}}
{{- define "heliograph.adminUrls" -}}
{{- $root := . -}}
{{- $urls := list -}}
{{- range $node := include "heliograph.nodeIds" . | splitList "," -}}
{{- $urls = append $urls (printf "https://%s-%d.%s:7401" (include "heliograph.fullname" $root) (int $node) (include "heliograph.peerDomain" $root)) -}}
{{- end -}}
{{- join "," $urls | quote -}}
{{- end -}}
