# Refuses to delete a group whose pods encrypt. The policy reads the group's status, so it works without the operator.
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
