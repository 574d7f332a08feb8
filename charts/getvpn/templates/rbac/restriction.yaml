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
        operations: [CREATE, DELETE]
        resources: [getvpngroups, groupmembers, securityassociations]
  matchConditions:
    - name: by-the-operator
      expression: request.userInfo.username == '{{ $account }}'
  validations:
    - expression: >-
        request.operation == 'DELETE' ? oldObject.metadata.name.startsWith('link-')
        : request.resource.resource != 'groupmembers' ? object.metadata.name == 'cluster' || object.metadata.name.startsWith('link-')
        : object.metadata.name == 'protected' && 'getvpn.dev/injection' in namespaceObject.metadata.labels
        && namespaceObject.metadata.labels['getvpn.dev/injection'] == 'protect'
      message: "the account of getvpn's operator may only create the group `cluster`, the groups of links, and the GroupMember `protected` in namespaces labelled `getvpn.dev/injection=protect`"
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
# Lists what the operator's StatefulSets may contain. It must admit those of all released operators.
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
    # `dyn` lets the expressions list an object's fields.
    - name: pod
      expression: dyn(object.spec.template.spec)
    - name: container
      expression: variables.pod.containers[0]
    - name: unlisted
      expression: >-
        variables.pod.filter(field, !(field in ['affinity', 'automountServiceAccountToken', 'containers', 'dnsConfig',
        'dnsPolicy', 'enableServiceLinks', 'imagePullSecrets', 'nodeSelector', 'priorityClassName', 'restartPolicy',
        'schedulerName', 'securityContext', 'serviceAccount', 'serviceAccountName', 'terminationGracePeriodSeconds',
        'tolerations', 'topologySpreadConstraints', 'volumes']))
        + variables.container.filter(field, !(field in ['args', 'env', 'image', 'imagePullPolicy', 'livenessProbe', 'name',
        'ports', 'readinessProbe', 'resources', 'securityContext', 'startupProbe', 'terminationMessagePath',
        'terminationMessagePolicy', 'volumeMounts']))
  validations:
    - expression: >-
        object.metadata.name.endsWith('-ks') && variables.pod.?serviceAccountName.orValue('') == object.metadata.name
        && !variables.pod.?automountServiceAccountToken.orValue(true)
      message: "key servers must use the service account named after their StatefulSet, `GROUP-ks`, and must not mount its token"
      reason: Forbidden
    - expression: size(variables.unlisted) == 0
      messageExpression: "'key servers must not have the field `' + string(variables.unlisted[0]) + '`'"
      reason: Forbidden
    - expression: >-
        size(variables.pod.containers) == 1 && variables.container.?ports.orValue([]).all(port, !has(port.hostPort))
        && ['livenessProbe', 'readinessProbe', 'startupProbe'].all(probe, !(probe in variables.container)
        || (has(variables.container[probe].httpGet) && !has(variables.container[probe].httpGet.host)))
      message: "key servers must have one container, with no host port, and only HTTP probes of the pod"
      reason: Forbidden
    - expression: >-
        variables.pod.?volumes.orValue([]).all(volume,
        volume.all(field, field in ['name', 'configMap', 'emptyDir', 'projected', 'secret'])
        && volume.?projected.?sources.orValue([]).all(source, source.all(field, field == 'secret')))
        && dyn(object.spec).?volumeClaimTemplates.orValue([]).all(claim,
        claim.spec.all(field, field in ['accessModes', 'resources', 'storageClassName', 'volumeMode']))
      message: "key servers must not access their node or a token: they can mount only ConfigMaps, Secrets and new volumes"
      reason: Forbidden
    - expression: >-
        variables.pod.securityContext.?runAsNonRoot.orValue(false)
        && variables.pod.securityContext.?seccompProfile.?type.orValue('') == 'RuntimeDefault'
        && variables.pod.securityContext.all(field, field in ['fsGroup', 'fsGroupChangePolicy', 'runAsGroup', 'runAsNonRoot',
        'runAsUser', 'seccompProfile', 'sysctls'])
        && variables.pod.securityContext.?sysctls.orValue([]).all(sysctl, sysctl.name == 'net.ipv4.ip_unprivileged_port_start')
        && variables.container.?securityContext.orValue(null)
        == {'allowPrivilegeEscalation': dyn(false), 'capabilities': dyn({'drop': ['ALL']}), 'readOnlyRootFilesystem': dyn(true)}
      message: "key servers must run without root, capabilities or privilege escalation, and with the default seccomp profile"
      reason: Forbidden
    {{- /* With `auto`, only the operator knows whether the installation restricts groups. */}}
    {{- if and (eq .Values.operator.restrictGroups "enabled") (not (has "*" (.Values.keyServer.admittedImages | default list))) }}
    {{- $default := regexReplaceAll "(:[^/@]+)?(@.+)?$" (include "getvpn.image" (list . .Values.keyServer.image)) "" }}
    {{- $repositories := list }}
    {{- range prepend (.Values.keyServer.admittedImages | default list) $default }}
    {{- $repositories = append $repositories (regexQuoteMeta .) }}
    {{- end }}
    - expression: >-
        variables.container.image.matches({{ printf "^(%s)(:[^/@]+)?(@.+)?$" (join "|" $repositories) | toJson }})
        || (oldObject != null && variables.container.image == oldObject.spec.template.spec.containers[0].image)
      message: "key servers must use an image of the chart values `keyServer.image` or `keyServer.admittedImages`"
      reason: Forbidden
    {{- end }}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: getvpn-operator-runs-key-servers
  {{- include "getvpn.metadata" . | nindent 2 }}
spec:
  policyName: getvpn-operator-runs-key-servers
  validationActions: [Deny]
---
# Keeps the operator from widening its webhooks to other requests or namespaces.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: getvpn-operator-sets-ca-bundles
  {{- include "getvpn.metadata" . | nindent 2 }}
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - apiGroups: [admissionregistration.k8s.io]
        apiVersions: [v1]
        operations: [UPDATE]
        resources: [mutatingwebhookconfigurations]
  matchConditions:
    - name: by-the-operator
      expression: request.userInfo.username == '{{ $account }}'
  validations:
    - expression: >-
        size(object.webhooks) == size(oldObject.webhooks)
        && dyn(object.webhooks).all(new, dyn(oldObject.webhooks).exists(old, size(new) == size(old)
        && new.all(field, field == 'clientConfig' || (field in old && new[field] == old[field]))
        && new.clientConfig.all(field, field == 'caBundle'
        || (field in old.clientConfig && new.clientConfig[field] == old.clientConfig[field]))))
      message: "the account of getvpn's operator may only set the `caBundle` of its webhooks"
      reason: Forbidden
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: getvpn-operator-sets-ca-bundles
  {{- include "getvpn.metadata" . | nindent 2 }}
spec:
  policyName: getvpn-operator-sets-ca-bundles
  validationActions: [Deny]
{{- end }}
