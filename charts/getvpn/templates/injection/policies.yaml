{{- /* Generated from operator/core/src/pods/injection/admission_policies.yaml by `cargo xtask generate`. Do not edit. */}}
{{- if .Values.injection.policy.enabled }}
# These policies catch two cases that the injection webhook cannot: a later webhook altered the sidecar, or the pod
# bypassed injection. The API server evaluates them in-process.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: getvpn-intact-sidecar
  {{- include "getvpn.metadata" . | nindent 2 }}
spec:
  failurePolicy: Fail
  matchConstraints:
    namespaceSelector:
      {{- include "getvpn.namespaceSelector" . | nindent 6 }}
    resourceRules:
    - apiGroups: [""]
      apiVersions: [v1]
      operations: [CREATE]
      resources: [pods]
  matchConditions:
  # A pod counts as a member if it has the injector's annotation or labels. It also counts if it lists GroupMembers in
  # an annotation, unless it opted out or cannot have a sidecar.
  - name: says-it-is-a-member
    expression: >-
      (has(object.metadata.annotations) && 'getvpn.dev/injected' in object.metadata.annotations)
      || (has(object.metadata.labels) && object.metadata.labels.exists(label, label.startsWith('member.getvpn.dev/')))
      || (has(object.metadata.annotations) && 'getvpn.dev/group-members' in object.metadata.annotations
      && object.metadata.annotations['getvpn.dev/group-members'].matches('[^ ,]')
      && !('kubernetes.io/config.mirror' in object.metadata.annotations)
      && !(has(object.spec.hostNetwork) && object.spec.hostNetwork)
      && !(has(object.metadata.labels) && (
      ('getvpn.dev/inject' in object.metadata.labels && object.metadata.labels['getvpn.dev/inject'] == 'disabled')
      || ('getvpn.dev/role' in object.metadata.labels && object.metadata.labels['getvpn.dev/role'] == 'key-server'))))
  validations:
  # A member pod needs a sidecar, unless a node agent runs its member. The pod must then wait for that member, or be
  # restricted to nodes with an agent.
  - expression: >-
      (has(object.spec.initContainers) && object.spec.initContainers.exists(container, container.name == 'getvpn'))
      || (has(object.metadata.annotations) && 'getvpn.dev/node-member' in object.metadata.annotations
      && ((has(object.spec.initContainers) && object.spec.initContainers.exists(container, container.name == 'getvpn-wait'))
      || (has(object.spec.nodeSelector) && 'getvpn.dev/node-agent' in object.spec.nodeSelector)))
    message: "the pod says it is a getvpn member and has no sidecar `getvpn` in `initContainers`: if the webhook `getvpn-injection` was not asked, create the pod again; if another webhook removed the sidecar, let getvpn's run last"
    reason: Forbidden
  - expression: >-
      !has(object.spec.initContainers) || object.spec.initContainers.all(container, container.name != 'getvpn')
      || object.spec.initContainers[0].name == 'getvpn'
    messageExpression: >-
      'the sidecar `getvpn` must be the first entry in `initContainers`; otherwise earlier containers would run unprotected. '
      + (object.spec.initContainers[0].name.startsWith('istio-') ? 'Istio'
      : object.spec.initContainers[0].name.startsWith('linkerd-') ? 'Linkerd' : 'Another webhook')
      + ' put a container before it; set `reinvocationPolicy: Never` in that webhook, or use `placement: Node`'
    reason: Forbidden
  - expression: >-
      !has(object.spec.initContainers) || object.spec.initContainers.all(container, container.name != 'getvpn'
      || (has(container.restartPolicy) && container.restartPolicy == 'Always'))
    message: "the sidecar `getvpn` must have `restartPolicy: Always`; another webhook may have dropped the field"
    reason: Forbidden
  - expression: >-
      !has(object.spec.initContainers) || object.spec.initContainers.all(container, container.name != 'getvpn'
      || (has(container.securityContext) && has(container.securityContext.capabilities)
      && has(container.securityContext.capabilities.add) && 'NET_ADMIN' in container.securityContext.capabilities.add))
    message: "the sidecar `getvpn` must have the capability NET_ADMIN"
    reason: Forbidden
  - expression: >-
      !has(object.spec.initContainers) || object.spec.initContainers.all(container, container.name != 'getvpn'
      || has(container.startupProbe))
    message: "the sidecar `getvpn` must have a `startupProbe`, so that the other containers wait for the sidecar"
    reason: Forbidden
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: getvpn-intact-sidecar
  {{- include "getvpn.metadata" . | nindent 2 }}
spec:
  policyName: getvpn-intact-sidecar
  validationActions: [Deny]
---
# This policy is evaluated once per GetVpnGroup in the pod's namespace. Using GroupMembers as parameters would cost the
# API server a millisecond for each GroupMember.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: getvpn-members-have-a-sidecar
  {{- include "getvpn.metadata" . | nindent 2 }}
spec:
  failurePolicy: Fail
  paramKind:
    apiVersion: getvpn.dev/v1alpha1
    kind: GetVpnGroup
  matchConstraints:
    namespaceSelector:
      {{- include "getvpn.namespaceSelector" . | nindent 6 }}
    resourceRules:
    - apiGroups: [""]
      apiVersions: [v1]
      operations: [CREATE]
      resources: [pods]
  matchConditions:
  - name: can-have-a-sidecar
    expression: >-
      !(has(object.spec.hostNetwork) && object.spec.hostNetwork)
      && !(has(object.metadata.annotations) && 'kubernetes.io/config.mirror' in object.metadata.annotations)
  - name: did-not-opt-out
    expression: >-
      !(has(object.metadata.labels) && (
      ('getvpn.dev/inject' in object.metadata.labels && object.metadata.labels['getvpn.dev/inject'] == 'disabled')
      || ('getvpn.dev/role' in object.metadata.labels && object.metadata.labels['getvpn.dev/role'] == 'key-server')))
  - name: has-no-sidecar
    expression: >-
      !has(object.spec.initContainers) || size(object.spec.initContainers) == 0
      || object.spec.initContainers[0].name != 'getvpn'
  - name: has-no-member-on-its-node
    expression: >-
      !(has(object.metadata.annotations) && 'getvpn.dev/node-member' in object.metadata.annotations
      && ((has(object.spec.initContainers) && object.spec.initContainers.exists(container, container.name == 'getvpn-wait'))
      || (has(object.spec.nodeSelector) && 'getvpn.dev/node-agent' in object.spec.nodeSelector)))
  variables:
  - name: labels
    expression: "has(object.metadata.labels) ? object.metadata.labels : {}"
  # `status.podSelectors` indexes each GroupMember by one of its selector labels. Selectors that match all pods are
  # under the empty key.
  - name: choosing
    expression: >-
      !has(params.status) || !has(params.status.podSelectors) ? [] :
      (variables.labels.map(label, label + '=' + variables.labels[label]) + ['']).filter(key,
      key in params.status.podSelectors && params.status.podSelectors[key].exists(selector,
      !has(selector.matchLabels) || selector.matchLabels.all(label,
      label in variables.labels && variables.labels[label] == selector.matchLabels[label])))
  validations:
  - expression: size(variables.choosing) == 0
    messageExpression: >-
      'GroupMember `' + params.status.podSelectors[variables.choosing[0]].filter(selector,
      !has(selector.matchLabels) || selector.matchLabels.all(label,
      label in variables.labels && variables.labels[label] == selector.matchLabels[label]))[0].groupMember + '` chooses this pod, which has no sidecar `getvpn`: the webhook `getvpn-injection` was not asked; create the pod again, or label it `getvpn.dev/inject: disabled`'
    reason: Forbidden
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: getvpn-members-have-a-sidecar
  {{- include "getvpn.metadata" . | nindent 2 }}
spec:
  policyName: getvpn-members-have-a-sidecar
  validationActions: [Deny]
  paramRef:
    selector: {}
    parameterNotFoundAction: Allow
---
# Protects the `getvpn.dev/node-member` annotation. A rebooted node reads the annotation again, and would start the pod
# without its member if the annotation were gone. It applies in every namespace, because a namespace can lose its label.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: getvpn-node-members-stay
  {{- include "getvpn.metadata" . | nindent 2 }}
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
    - apiGroups: [""]
      apiVersions: [v1]
      operations: [UPDATE]
      resources: [pods]
  matchConditions:
  - name: has-a-member-on-its-node
    expression: >-
      has(oldObject.metadata.annotations) && 'getvpn.dev/node-member' in oldObject.metadata.annotations
  validations:
  - expression: >-
      has(object.metadata.annotations) && 'getvpn.dev/node-member' in object.metadata.annotations
      ? object.metadata.annotations['getvpn.dev/node-member'] == oldObject.metadata.annotations['getvpn.dev/node-member']
      : request.userInfo.username == 'system:serviceaccount:{{ .Release.Namespace }}:{{ include "getvpn.serviceAccountName" . }}'
      || (has(object.metadata.labels) && 'getvpn.dev/inject' in object.metadata.labels
      && object.metadata.labels['getvpn.dev/inject'] == 'disabled')
    message: "the annotation `getvpn.dev/node-member` of a pod cannot be changed; to end its membership, label the pod `getvpn.dev/inject: disabled`"
    reason: Forbidden
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: getvpn-node-members-stay
  {{- include "getvpn.metadata" . | nindent 2 }}
spec:
  policyName: getvpn-node-members-stay
  validationActions: [Deny]
---
# The webhook does not see the pods of a namespace that has lost its label. This policy refuses those that a GroupMember
# selects. It ignores failures, because a missing CRD would otherwise block the pods of all unrelated namespaces.
# The operator keeps a copy for the namespaces that have members, which fails closed and also matches labelled ones.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: getvpn-namespaces-stay
  {{- include "getvpn.metadata" . | nindent 2 }}
spec:
  failurePolicy: Ignore
  paramKind:
    apiVersion: getvpn.dev/v1alpha1
    kind: GroupMember
  matchConstraints:
    namespaceSelector:
      matchExpressions:
      - { key: getvpn.dev/injection, operator: DoesNotExist }
      - { key: kubernetes.io/metadata.name, operator: NotIn, values: [kube-node-lease, kube-public, kube-system] }
    resourceRules:
    - apiGroups: [""]
      apiVersions: [v1]
      operations: [CREATE]
      resources: [pods]
  variables:
  - name: labels
    expression: "has(object.metadata.labels) ? object.metadata.labels : {}"
  - name: annotations
    expression: "has(object.metadata.annotations) ? object.metadata.annotations : {}"
  - name: injection
    expression: >-
      'getvpn.dev/injection' in namespaceObject.metadata.labels
      ? namespaceObject.metadata.labels['getvpn.dev/injection'] : '(none)'
  # The label can return after the webhook was skipped. `getvpn-intact-sidecar` checks the pods that it has injected.
  - name: skipped
    expression: >-
      variables.injection == '(none)'
      || (variables.injection in ['enabled', 'protect'] && !('getvpn.dev/injected' in variables.annotations))
  # The pod count applies before the operator has seen the change, and if it cannot read namespaces.
  - name: encrypts
    expression: >-
      has(params.status) && !(has(params.status.migration) && params.status.migration.step == 'InboundOnly')
      && ((has(params.status.pods) && params.status.pods.injected > 0)
      || (has(params.status.conditions) && params.status.conditions.exists(it, it.reason == 'NamespaceLabelRemoved')))
  - name: exempt
    expression: >-
      (has(object.spec.hostNetwork) && object.spec.hostNetwork) || 'kubernetes.io/config.mirror' in variables.annotations
      || ('getvpn.dev/inject' in variables.labels && variables.labels['getvpn.dev/inject'] == 'disabled')
      || ('getvpn.dev/role' in variables.labels && variables.labels['getvpn.dev/role'] == 'key-server')
      || (has(object.spec.initContainers) && object.spec.initContainers.exists(it, it.name == 'getvpn'))
  - name: named
    expression: >-
      'getvpn.dev/group-members' in variables.annotations
      && variables.annotations['getvpn.dev/group-members'].split(',').exists(it, it.trim() == params.metadata.name)
  - name: selected
    expression: >-
      has(params.spec.podSelector)
      && (!has(params.spec.podSelector.matchLabels) || params.spec.podSelector.matchLabels.all(label,
      label in variables.labels && variables.labels[label] == params.spec.podSelector.matchLabels[label]))
      && (!has(params.spec.podSelector.matchExpressions) || params.spec.podSelector.matchExpressions.all(it,
      (it.operator in ['In', 'Exists']) == (it.key in variables.labels
      && (it.operator in ['Exists', 'DoesNotExist'] || variables.labels[it.key] in it.values))))
  validations:
  - expression: "!variables.skipped || !variables.encrypts || variables.exempt || !(variables.named || variables.selected)"
    messageExpression: >-
      'GroupMember `' + params.metadata.name + '` selects this pod, but ' + (variables.injection == '(none)'
      ? 'the namespace has lost its label `getvpn.dev/injection`; set it to `enabled`, or to `disabled` to let new pods start unencrypted'
      : 'the webhook `getvpn-injection` was not asked; create the pod again')
    reason: Forbidden
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: getvpn-namespaces-stay
  {{- include "getvpn.metadata" . | nindent 2 }}
spec:
  policyName: getvpn-namespaces-stay
  validationActions: [Deny]
  paramRef:
    selector: {}
    parameterNotFoundAction: Allow
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: getvpn-namespaces-stay-strict
  {{- include "getvpn.metadata" . | nindent 2 }}
spec:
  policyName: getvpn-namespaces-stay-strict
  validationActions: [Deny]
  # The operator writes this policy, so the binding limits what it can refuse.
  matchResources:
    namespaceSelector:
      matchExpressions:
      - { key: kubernetes.io/metadata.name, operator: NotIn, values: [kube-node-lease, kube-public, kube-system] }
    resourceRules:
    - apiGroups: [""]
      apiVersions: [v1]
      operations: [CREATE]
      resources: [pods]
  paramRef:
    selector: {}
    parameterNotFoundAction: Allow
{{- end }}
