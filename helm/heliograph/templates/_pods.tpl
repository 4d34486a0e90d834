{{- /*
The fields that the specs of all pods share. The caller adds serviceAccountName and
automountServiceAccountToken.
*/ -}}
{{- define "heliograph.podSpec" -}}
# Service links would add HELIOGRAPH_* variables, a prefix that is reserved for configuration.
enableServiceLinks: false
{{- with concat (.Values.imagePullSecrets | default list) ((.Values.global).imagePullSecrets | default list) }}
imagePullSecrets:
  {{- range . }}
  - name: {{ if kindIs "map" . }}{{ .name | quote }}{{ else }}{{ . | quote }}{{ end }}
  {{- end }}
{{- end }}
{{- with .Values.nodeSelector }}
nodeSelector:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .Values.tolerations }}
tolerations:
  {{- toYaml . | nindent 2 }}
{{- end }}
securityContext:
  runAsNonRoot: true
  {{- $isDetected := .Capabilities.APIVersions.Has "security.openshift.io/v1" }}
  {{- /* OpenShift assigns these ids, and rejects a pod that sets others. */}}
  {{- if not (ternary .Values.openshift $isDetected (kindIs "bool" .Values.openshift)) }}
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  {{- end }}
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: RuntimeDefault
{{- end -}}

{{- /* The fields that all containers share. */ -}}
{{- define "heliograph.container" -}}
image: {{ include "heliograph.image" . }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: ["ALL"]
{{- end -}}

{{- /*
The labels of a pod that is not a node. They must not match the nodes' selector. Takes a list of the
root context and the pod's purpose, such as "backup".
*/ -}}
{{- define "heliograph.jobLabels" -}}
app.kubernetes.io/name: {{ include "heliograph.name" (index . 0) }}-{{ index . 1 }}
app.kubernetes.io/instance: {{ (index . 0).Release.Name | quote }}
{{- end -}}

{{- /* The `env` entries of a container that uses the object store. */ -}}
{{- define "heliograph.objectStoreEnv" -}}
{{- $store := .Values.objectStore | default dict -}}
{{- range $name, $value := dict "AWS_REGION" $store.region "AWS_ENDPOINT_URL" $store.endpoint "AWS_ENDPOINT_URL_STS" $store.stsEndpoint "AWS_ROLE_ARN" $store.roleArn }}
{{- if $value }}
- { name: {{ $name }}, value: {{ $value | quote }} }
{{- end }}
{{- end }}
{{- if $store.roleArn }}
- { name: AWS_WEB_IDENTITY_TOKEN_FILE, value: /object-store/token }
{{- end }}
{{- end -}}

{{- /* The `volumeMounts` entry for the volume below. */ -}}
{{- define "heliograph.objectStoreMount" -}}
{{- if (.Values.objectStore).roleArn -}}
- { name: object-store, mountPath: /object-store, readOnly: true }
{{- end -}}
{{- end -}}

{{- /* The volume with a ServiceAccount token that is valid only for the object store. */ -}}
{{- define "heliograph.objectStoreVolume" -}}
{{- if (.Values.objectStore).roleArn -}}
- name: object-store
  projected:
    sources:
      - serviceAccountToken:
          path: token
          audience: {{ .Values.objectStore.tokenAudience | default "sts.amazonaws.com" | quote }}
{{- end -}}
{{- end -}}

{{- /* The `env` entries that send a container's outgoing requests through the proxy. */ -}}
{{- define "heliograph.outboundProxyEnv" -}}
{{- $outbound := .Values.outbound | default dict -}}
{{- if or $outbound.proxy $outbound.proxySecretName -}}
{{- range list "HTTPS_PROXY" "HTTP_PROXY" -}}
- name: {{ . }}
  {{- if $outbound.proxySecretName }}
  valueFrom: { secretKeyRef: { name: {{ $outbound.proxySecretName | quote }}, key: url } }
  {{- else }}
  value: {{ $outbound.proxy | quote }}
  {{- end }}
{{ end -}}
- { name: NO_PROXY, value: {{ $outbound.noProxy | default "" | quote }} }
{{- end -}}
{{- end -}}

{{- /* The `env` entry that makes a container trust the private CAs in the volume below. */ -}}
{{- define "heliograph.outboundCaEnv" -}}
{{- if (.Values.outbound).caConfigMapName -}}
- { name: HELIOGRAPH_OUTBOUND__CA_FILE, value: /outbound-ca/{{ .Values.outbound.caKey | default "ca.crt" }} }
{{- end -}}
{{- end -}}

{{- /* The `volumeMounts` entry for the volume below. */ -}}
{{- define "heliograph.outboundCaMount" -}}
{{- if (.Values.outbound).caConfigMapName -}}
- { name: outbound-ca, mountPath: /outbound-ca, readOnly: true }
{{- end -}}
{{- end -}}

{{- /* The volume with the private CAs for outgoing requests. */ -}}
{{- define "heliograph.outboundCaVolume" -}}
{{- with (.Values.outbound).caConfigMapName -}}
- { name: outbound-ca, configMap: { name: {{ . | quote }} } }
{{- end -}}
{{- end -}}

{{- /* The `env` entry of a container that opens a node's volume. */ -}}
{{- define "heliograph.wrappingKeyEnv" -}}
{{- if .Values.persistence.wrappingKeySecretName -}}
- { name: HELIOGRAPH_STORAGE__WRAPPING_KEY_FILE, value: /wrapping-key/wrapping-key }
{{- end -}}
{{- end -}}

{{- /* The `volumeMounts` entry for the volume below. */ -}}
{{- define "heliograph.wrappingKeyMount" -}}
{{- if .Values.persistence.wrappingKeySecretName -}}
- { name: wrapping-key, mountPath: /wrapping-key, readOnly: true }
{{- end -}}
{{- end -}}

{{- /* The volume with the key that encrypts the storage keys. */ -}}
{{- define "heliograph.wrappingKeyVolume" -}}
{{- with .Values.persistence.wrappingKeySecretName -}}
- { name: wrapping-key, secret: { secretName: {{ . | quote }}, defaultMode: 0440 } }
{{- end -}}
{{- end -}}
