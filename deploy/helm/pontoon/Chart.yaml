apiVersion: v2
name: pontoon
description: One region of a Pontoon cluster, and functions with their sidecars
type: application
version: 0.10.0
appVersion: 0.10.0
# The containers of functions start before their sidecars and end after them.
kubeVersion: ">=1.29.0-0"
