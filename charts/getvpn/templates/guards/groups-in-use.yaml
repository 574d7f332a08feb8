# Refuses to delete a group whose pods encrypt, unless its operator makes the deletion wait for them.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: getvpn-groups-in-use
  {{- include "getvpn.metadata" . | nindent 2 }}
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - apiGroups: [getvpn.dev]
        apiVersions: ["*"]
        operations: [DELETE]
        resources: [getvpngroups]
  matchConditions:
    - name: has-pods
      expression: size(oldObject.?status.?admissions.orValue([])) > 0
    - name: not-overridden
      expression: oldObject.metadata.?annotations[?'getvpn.dev/allow-deletion'].orValue('') != 'true'
    - name: would-not-wait
      expression: >-
        !(oldObject.?status.?onDeletion.orValue('') == 'WaitForPods'
        && 'getvpn.dev/authority' in oldObject.metadata.?finalizers.orValue([]))
    - name: not-yet-deleted
      expression: "!has(oldObject.metadata.deletionTimestamp)"
  validations:
    - expression: namespaceObject.status.phase == 'Terminating'
      messageExpression: >-
        'the group is in use, for example by the pods of GroupMember `' + oldObject.status.admissions[0].namespace + '/'
        + oldObject.status.admissions[0].groupMember + '`, which would lose their protected traffic; run `kubectl getvpn unprotect` or delete the pods first, or annotate the group `getvpn.dev/allow-deletion=true`'
      reason: Forbidden
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: getvpn-groups-in-use
  {{- include "getvpn.metadata" . | nindent 2 }}
spec:
  policyName: getvpn-groups-in-use
  validationActions: [Deny]
---
# A foreground deletion removes a group's objects before the group. This policy keeps them while the group is in use. It
# ignores failures, because the objects must go when the CRD is gone.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: getvpn-key-servers-stay
  {{- include "getvpn.metadata" . | nindent 2 }}
spec:
  failurePolicy: Ignore
  paramKind:
    apiVersion: getvpn.dev/v1alpha1
    kind: GetVpnGroup
  matchConstraints:
    objectSelector:
      matchLabels:
        app.kubernetes.io/managed-by: getvpn-operator
    resourceRules:
      - apiGroups: ["*"]
        apiVersions: ["*"]
        operations: [DELETE]
        resources: ["*"]
        scope: Namespaced
  matchConditions:
    - name: by-the-garbage-collector
      expression: request.userInfo.username in ['system:serviceaccount:kube-system:generic-garbage-collector', 'system:kube-controller-manager']
  validations:
    - expression: >-
        namespaceObject.status.phase == 'Terminating'
        || !oldObject.metadata.?ownerReferences.orValue([]).exists(owner, owner.uid == params.metadata.uid)
        || !('getvpn.dev/authority' in params.metadata.?finalizers.orValue([]))
      message: the key servers run until the operator has released their group
      reason: Forbidden
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: getvpn-key-servers-stay
  {{- include "getvpn.metadata" . | nindent 2 }}
spec:
  policyName: getvpn-key-servers-stay
  validationActions: [Deny]
  paramRef:
    selector: {}
    parameterNotFoundAction: Allow
