apiVersion: v2
name: heliograph
description: A relay for sealed messages, on a cluster that loses none
type: application
version: 0.2.0
appVersion: "0.2.0"
# From 1.28 on a pod knows its own number, and pods can be numbered from 1.
kubeVersion: ">=1.28.0-0"
