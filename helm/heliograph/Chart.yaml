apiVersion: v2
name: heliograph
description: A clustered, end-to-end encrypted, store-and-forward message relay
type: application
version: 0.2.0
appVersion: "0.2.0"
# The chart needs the pod index label and StatefulSet start ordinals, available since 1.28.
kubeVersion: ">=1.28.0-0"
