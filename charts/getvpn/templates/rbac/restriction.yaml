{{- include "getvpn.addDefaults" . -}}
{{- if .Values.rbac.restrictOperator }}
{{- $account := printf "system:serviceaccount:%s:%s" .Release.Namespace (include "getvpn.serviceAccountName" .) }}
# RBAC lets the operator change any object of certain kinds. This policy limits it to objects that belong to getvpn.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: getvpn-operator-changes-its-own
  {{- include "getvpn.metadata" . | nindent 2 }}
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - apiGroups: [""]
        apiVersions: [v1]
        operations: [CREATE, UPDATE, DELETE]
        resources: [configmaps, persistentvolumeclaims, secrets, serviceaccounts, services]
      - apiGroups: [""]
        apiVersions: [v1]
        operations: [DELETE]
        resources: [pods]
      - apiGroups: [apps]
        apiVersions: [v1]
        operations: [CREATE, UPDATE, DELETE]
        resources: [statefulsets]
      - apiGroups: [networking.k8s.io]
        apiVersions: [v1]
        operations: [CREATE, UPDATE, DELETE]
        resources: [networkpolicies]
      - apiGroups: [policy]
        apiVersions: [v1]
        operations: [CREATE, UPDATE, DELETE]
        resources: [poddisruptionbudgets]
  matchConditions:
    - name: by-the-operator
      expression: request.userInfo.username == '{{ $account }}'
  variables:
    # The object before and after the request. On CREATE and DELETE, both variables refer to the same object.
    - name: before
      expression: "oldObject == null ? object : oldObject"
    - name: after
      expression: "object == null ? oldObject : object"
  validations:
    - expression: >-
        [variables.before, variables.after].all(it, (has(it.metadata.labels)
        && ('getvpn.dev/group' in it.metadata.labels || ('app.kubernetes.io/managed-by' in it.metadata.labels
        && it.metadata.labels['app.kubernetes.io/managed-by'] == 'getvpn-operator')))
        || (has(it.metadata.ownerReferences) && it.metadata.ownerReferences.exists(owner, owner.kind == 'GetVpnGroup'
        && owner.apiVersion.startsWith('getvpn.dev/'))))
      message: "the account of getvpn's operator may only change objects of getvpn"
      reason: Forbidden
    # Kubernetes fills a Secret that has this annotation with a token for the named service account.
    - expression: >-
        !has(variables.after.metadata.annotations)
        || !('kubernetes.io/service-account.name' in variables.after.metadata.annotations)
      message: "the account of getvpn's operator may not request tokens of other accounts"
      reason: Forbidden
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: getvpn-operator-changes-its-own
  {{- include "getvpn.metadata" . | nindent 2 }}
spec:
  policyName: getvpn-operator-changes-its-own
  validationActions: [Deny]
---
# Limits the operator to creating the custom resources that the namespace label `getvpn.dev/injection=protect` requires.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: getvpn-operator-protects-namespaces
  {{- include "getvpn.metadata" . | nindent 2 }}
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - apiGroups: [getvpn.dev]
        apiVersions: ["*"]
        operations: [CREATE]
        resources: [getvpngroups, groupmembers, securityassociations]
  matchConditions:
    - name: by-the-operator
      expression: request.userInfo.username == '{{ $account }}'
  validations:
    - expression: >-
        request.resource.resource != 'groupmembers' ? object.metadata.name == 'cluster'
        : object.metadata.name == 'protected' && 'getvpn.dev/injection' in namespaceObject.metadata.labels
        && namespaceObject.metadata.labels['getvpn.dev/injection'] == 'protect'
      message: "the account of getvpn's operator may only create the group `cluster`, and the GroupMember `protected` in namespaces labelled `getvpn.dev/injection=protect`"
      reason: Forbidden
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: getvpn-operator-protects-namespaces
  {{- include "getvpn.metadata" . | nindent 2 }}
spec:
  policyName: getvpn-operator-protects-namespaces
  validationActions: [Deny]
---
# Limits the operator's StatefulSets to what key servers need: a service account without permissions and no host access.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: getvpn-operator-runs-key-servers
  {{- include "getvpn.metadata" . | nindent 2 }}
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - apiGroups: [apps]
        apiVersions: [v1]
        operations: [CREATE, UPDATE]
        resources: [statefulsets]
  matchConditions:
    - name: by-the-operator
      expression: request.userInfo.username == '{{ $account }}'
  variables:
    - name: pod
      expression: object.spec.template.spec
  validations:
    - expression: >-
        has(variables.pod.serviceAccountName) && variables.pod.serviceAccountName == object.metadata.name
        && has(variables.pod.automountServiceAccountToken) && !variables.pod.automountServiceAccountToken
      message: "key servers must use the service account named after their StatefulSet and must not mount its token"
      reason: Forbidden
    - expression: >-
        !(has(variables.pod.hostNetwork) && variables.pod.hostNetwork) && !(has(variables.pod.hostPID) && variables.pod.hostPID)
        && !(has(variables.pod.hostIPC) && variables.pod.hostIPC)
        && (!has(variables.pod.volumes) || variables.pod.volumes.all(volume, !has(volume.hostPath)))
        && (variables.pod.containers + (has(variables.pod.initContainers) ? variables.pod.initContainers : [])).all(container,
        !has(container.securityContext) || !has(container.securityContext.privileged)
        || !container.securityContext.privileged)
      message: "key servers must not access their node: no host namespace, hostPath volume or privileged container"
      reason: Forbidden
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: getvpn-operator-runs-key-servers
  {{- include "getvpn.metadata" . | nindent 2 }}
spec:
  policyName: getvpn-operator-runs-key-servers
  validationActions: [Deny]
{{- end }}
