apiVersion: v2
name: getvpn
description: Kubernetes operator for Group Encrypted Transport VPN, including its admission webhook and enrolment endpoint
type: application
version: 0.5.0
appVersion: 0.5.0
kubeVersion: ">=1.31.0-0"
keywords:
  - encryption
  - getvpn
  - ipsec
  - multicast
  - vpn
annotations:
  artifacthub.io/category: security
  artifacthub.io/license: Apache-2.0
  artifacthub.io/operator: "true"
