apiVersion: v2
name: heliograph
description: A clustered, end-to-end encrypted, store-and-forward message relay
type: application
version: 0.3.0-rc.3
appVersion: "0.3.0-rc.3"
# The chart needs the pod index label and StatefulSet start ordinals, available since 1.28.
kubeVersion: ">=1.28.0-0"
