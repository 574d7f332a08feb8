{{- include "getvpn.addDefaults" . -}}
{{- if .Values.nodeAgent.enabled }}
# Refuses a change of the DaemonSet that takes the agent from a node whose pods need it. The operator marks those nodes.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: getvpn-agents-stay
  {{- include "getvpn.nodeAgentMetadata" . | nindent 2 }}
spec:
  failurePolicy: Ignore
  paramKind:
    apiVersion: v1
    kind: Node
  matchConstraints:
    namespaceSelector:
      matchLabels:
        kubernetes.io/metadata.name: {{ .Release.Namespace }}
    resourceRules:
      - apiGroups: [apps]
        apiVersions: [v1]
        operations: [UPDATE]
        resources: [daemonsets]
        resourceNames: [getvpn-node-agent]
  matchConditions:
    - name: has-member-pods
      expression: "'getvpn.dev/node-agent-needed' in params.metadata.?annotations.orValue({})"
  variables:
    # Kubernetes adds tolerations for the others to every pod of a DaemonSet.
    - name: taints
      expression: >-
        params.spec.?taints.orValue([]).filter(taint, taint.effect != 'PreferNoSchedule'
        && !taint.key.matches('^node[.]kubernetes[.]io/(not-ready|unreachable|unschedulable|network-unavailable|(disk|memory|pid)-pressure)$'))
    - name: covers
      expression: >-
        [oldObject.spec.template.spec, object.spec.template.spec].map(pod,
        pod.?nodeSelector.orValue({}).all(key, key in params.metadata.labels && params.metadata.labels[key] == pod.nodeSelector[key])
        && variables.taints.all(taint, pod.?tolerations.orValue([]).exists(toleration,
        toleration.?effect.orValue('') in ['', string(taint.effect)] && toleration.?key.orValue('') in ['', string(taint.key)]
        && (toleration.?operator.orValue('') == 'Exists' || toleration.?value.orValue('') == taint.?value.orValue('')))))
  validations:
    - expression: variables.covers[1] || !variables.covers[0]
      messageExpression: >-
        'with this nodeSelector and these tolerations, node `' + params.metadata.name + '` would lose its agent, which would cut off its member pods; drain the node first'
      reason: Forbidden
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: getvpn-agents-stay
  {{- include "getvpn.nodeAgentMetadata" . | nindent 2 }}
spec:
  policyName: getvpn-agents-stay
  validationActions: [Deny]
  paramRef:
    selector: {}
    parameterNotFoundAction: Allow
{{- end }}
