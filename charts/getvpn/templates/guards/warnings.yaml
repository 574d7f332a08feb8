# Warns about a change of a group that cuts pods off.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: getvpn-withdrawn-namespaces
  {{- include "getvpn.metadata" . | nindent 2 }}
spec:
  failurePolicy: Ignore
  matchConstraints:
    resourceRules:
      - apiGroups: [getvpn.dev]
        apiVersions: ["*"]
        operations: [UPDATE]
        resources: [getvpngroups]
  variables:
    - name: removed
      expression: >-
        object.spec.?allowedNamespaces.?from.orValue('') == 'All' ? []
        : oldObject.spec.?allowedNamespaces.?names.orValue([]).filter(name, name != object.metadata.namespace
        && !(name in object.spec.?allowedNamespaces.?names.orValue([])))
    - name: inUse
      expression: variables.removed.filter(name, oldObject.?status.?admissions.orValue([]).exists(entry, entry['namespace'] == name))
  validations:
    - expression: size(variables.inUse) == 0
      messageExpression: >-
        'the pods of namespace `' + variables.inUse[0] + '` encrypt, and are evicted at once unless the group still allows them; to leave without loss, first delete their GroupMember with `onDeletion: Unprotect`'
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: getvpn-withdrawn-namespaces
  {{- include "getvpn.metadata" . | nindent 2 }}
spec:
  policyName: getvpn-withdrawn-namespaces
  validationActions: [Warn]
---
# Warns about a key volume that suits a WAN link, but not the traffic between pods.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: getvpn-key-volume
  {{- include "getvpn.metadata" . | nindent 2 }}
spec:
  failurePolicy: Ignore
  paramKind:
    apiVersion: getvpn.dev/v1alpha1
    kind: GetVpnGroup
  matchConstraints:
    resourceRules:
      - apiGroups: [getvpn.dev]
        apiVersions: ["*"]
        operations: [CREATE, UPDATE]
        resources: [securityassociations]
  validations:
    - expression: >-
        has(object.spec.lifetimeKilobytes) || !object.spec.rules.exists(rule, has(rule.between))
        || params.metadata.name != object.spec.groupRef.name || params.spec.traffic.lifetimeKilobytes != 4608000
      message: "by default, the whole group gets new keys whenever one pod has sent 4.7 GB; set `lifetimeKilobytes: 4294967295`"
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: getvpn-key-volume
  {{- include "getvpn.metadata" . | nindent 2 }}
spec:
  policyName: getvpn-key-volume
  validationActions: [Warn]
  paramRef:
    selector: {}
    parameterNotFoundAction: Allow
---
# Warns about a new policy of the network plugin that may select encrypted pods.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: getvpn-plugin-policies
  {{- include "getvpn.metadata" . | nindent 2 }}
spec:
  failurePolicy: Ignore
  paramKind:
    apiVersion: v1
    kind: Namespace
  matchConstraints:
    resourceRules:
      - apiGroups: [cilium.io, crd.antrea.io, crd.projectcalico.org, networking.k8s.aws, policy.networking.k8s.io, projectcalico.org]
        apiVersions: ["*"]
        operations: [CREATE]
        resources:
          - adminnetworkpolicies
          - applicationnetworkpolicies
          - baselineadminnetworkpolicies
          - ciliumclusterwidenetworkpolicies
          - ciliumnetworkpolicies
          - clusternetworkpolicies
          - globalnetworkpolicies
          - networkpolicies
  validations:
    - expression: >-
        'getvpn.dev/opening-of' in object.metadata.?annotations.orValue({})
        || object.metadata.?namespace.orValue(params.metadata.name) != params.metadata.name
      message: "getvpn encrypts pods that this policy may select; unless their group has `flowAnnouncements`, the policy sees only UDP 4500 between them, and can cut their traffic; check with `kubectl getvpn diagnose`"
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: getvpn-plugin-policies
  {{- include "getvpn.metadata" . | nindent 2 }}
spec:
  policyName: getvpn-plugin-policies
  validationActions: [Warn]
  paramRef:
    selector:
      matchExpressions:
        - key: getvpn.dev/protected
          operator: Exists
    parameterNotFoundAction: Allow
