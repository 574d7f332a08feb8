apiVersion: v2
name: getvpn-crds
description: The getvpn CRDs, for clusters where the operator is installed separately
type: application
version: 0.5.0
appVersion: 0.5.0
kubeVersion: ">=1.31.0-0"
annotations:
  artifacthub.io/category: security
  artifacthub.io/license: Apache-2.0
