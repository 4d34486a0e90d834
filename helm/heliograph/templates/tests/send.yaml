{{- include "heliograph.objects" (list . "heliograph.testPod") }}

{{- define "heliograph.testPod" -}}
{{- /*
The test connects to each pod by name and registers a device. It is omitted if the certificate does
not cover the pod names, or if registration is restricted.
*/ -}}
{{- if not (or .Values.client.tlsSecretName (include "heliograph.usesAcme" .) (has (.Values.settings).registration (list "invite" "closed"))) -}}
{{- $name := include "heliograph.fullname" . -}}
{{- $nodes := include "heliograph.nodeIds" . | splitList "," -}}
# `helm test` sends a message through each node, and receives all of them through one node.
apiVersion: v1
kind: Pod
metadata:
  name: {{ $name }}-test
  labels:
    {{- include "heliograph.jobLabels" (list . "test") | nindent 4 }}
  annotations:
    helm.sh/hook: test
    # Keep the pod until the next test, so that `kubectl logs` can show why it failed.
    helm.sh/hook-delete-policy: before-hook-creation
spec:
  restartPolicy: Never
  automountServiceAccountToken: false
  {{- include "heliograph.podSpec" . | nindent 2 }}
  # The image has no shell, so each command runs in its own container, in this order.
  initContainers:
    {{- range $node := $nodes }}
    - name: send-{{ $node }}
      args: ["send", {{ include "heliograph.testClientArgs" (list $ $node) }}, "--to", "test-$(POD)", "--unencrypted", "--text", "through node {{ $node }}"]
      {{- include "heliograph.testContainer" $ | nindent 6 }}
    {{- end }}
  containers:
    - name: receive
      args: ["receive", {{ include "heliograph.testClientArgs" (list $ (first $nodes)) }}, "--ack", "--wait", "10s"]
      {{- include "heliograph.testContainer" . | nindent 6 }}
  volumes:
    - name: keys
      emptyDir: {}
    - name: tls
      secret:
        secretName: {{ .Values.tls.secretName | quote }}
        defaultMode: 0440
        items: [{ key: {{ include "heliograph.tlsKey" (list . "client-ca.crt") }}, path: client-ca.crt }]
        # If the Secret is missing, the command fails with an error instead of the pod waiting forever.
        optional: true
{{- end }}
{{- end }}

{{- /*
The arguments that connect the test device to a node. Takes a list of the root context and the node
id. Each run registers a new device, because the key is deleted with the pod.
*/ -}}
{{- define "heliograph.testClientArgs" -}}
{{- $root := index . 0 -}}
{{- $url := printf "https://%s-%d.%s:8443" (include "heliograph.fullname" $root) (int (index . 1)) (include "heliograph.peerDomain" $root) -}}
"--url", {{ $url | quote }}, "--ca-file", "/tls/client-ca.crt", "--device", "test-$(POD)", "--key-file", "/keys/device"
{{- with include "heliograph.publicHost" $root }}, "--gateway-name", {{ quote . }}{{ end }}
{{- end -}}

{{- define "heliograph.testContainer" -}}
{{ include "heliograph.container" . }}
env:
  - name: POD
    valueFrom:
      fieldRef:
        fieldPath: metadata.uid
resources:
  requests: { cpu: 10m, memory: 32Mi }
  limits: { memory: 128Mi }
volumeMounts:
  - { name: keys, mountPath: /keys }
  - { name: tls, mountPath: /tls, readOnly: true }
{{- end -}}
