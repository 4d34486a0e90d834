{{- include "heliograph.objects" (list . "heliograph.chaos") }}

{{- define "heliograph.chaos" -}}
{{- with .Values.chaos }}
{{- if .enabled }}
{{- $name := include "heliograph.fullname" $ }}
{{- /* The admin API never uses the certificate in client.tlsSecretName. */}}
{{- $clientSecret := and (not .publicCa) $.Values.client.tlsSecretName }}
{{- $service := printf "https://%s.%s.svc.%s:%d" $name $.Release.Namespace $.Values.clusterDomain (int $.Values.service.port) }}
# The template of a chaos test. Start a test with `kubectl create job NAME --from=cronjob/{{ $name }}-chaos`.
# Such a Job is not part of the release, so it keeps running during the upgrade that it tests.
apiVersion: batch/v1
kind: CronJob
{{ include "heliograph.metadata" (list $ "-chaos") }}
spec:
  # The field is required, but a suspended CronJob starts nothing by itself.
  schedule: "@yearly"
  suspend: true
  # The log of a finished Job contains its report.
  successfulJobsHistoryLimit: 10
  failedJobsHistoryLimit: 10
  jobTemplate:
    spec:
      # A retry could turn a failed test into a successful Job.
      backoffLimit: 0
      template:
        metadata:
          labels:
            {{- include "heliograph.jobLabels" (list $ "chaos") | nindent 12 }}
        spec:
          restartPolicy: Never
          automountServiceAccountToken: false
          # After SIGTERM, the test reads its mailboxes and deletes its devices for up to 4 minutes.
          terminationGracePeriodSeconds: 270
          {{- include "heliograph.podSpec" $ | nindent 10 }}
          containers:
            - name: chaos
              {{- include "heliograph.container" $ | nindent 14 }}
              command: ["/usr/bin/chaos"]
              args:
                - external
                - {{ print "--url=" (join "," (.urls | default (list $service))) | quote }}
                {{- if not .publicCa }}
                - --ca-file=/{{ if $clientSecret }}client{{ else }}tls{{ end }}/ca.crt
                {{- end }}
                - --admin-url
                - {{ include "heliograph.adminUrls" $ }}
                - --admin-token-file=/admin/token
                - --admin-ca-file=/tls/ca.crt
                - {{ print "--duration=" (.duration | default "10m") | quote }}
                - {{ print "--max-downtime=" (.maxDowntime | default "30s") | quote }}
                - --rate={{ int (.rate | default 20) }}
                - --out=/scratch/run
                - --print-reports
              resources:
                requests: { cpu: 100m, memory: 64Mi }
                limits: { memory: 256Mi }
              volumeMounts:
                - { name: scratch, mountPath: /scratch }
                - { name: admin, mountPath: /admin, readOnly: true }
                - { name: tls, mountPath: /tls, readOnly: true }
                {{- if $clientSecret }}
                - { name: client, mountPath: /client, readOnly: true }
                {{- end }}
          volumes:
            {{- with $clientSecret }}
            - name: client
              secret: { secretName: {{ . | quote }}, defaultMode: 0440, items: [{ key: ca.crt, path: ca.crt }] }
            {{- end }}
            - name: scratch
              emptyDir: {}
            {{- include "heliograph.adminVolumes" (list $ "") | nindent 12 }}
{{- end }}
{{- end }}
{{- end }}
