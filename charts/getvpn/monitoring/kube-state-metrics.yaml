kind: CustomResourceStateMetrics
spec:
  resources:
    - groupVersionKind:
        group: getvpn.dev
        version: v1alpha1
        kind: GetVpnGroup
      metricNamePrefix: getvpn_group
      labelsFromPath:
        name: [metadata, name]
        namespace: [metadata, namespace]
      metrics:
        - name: condition
          help: Condition of a group, 1 when True
          each:
            type: Gauge
            gauge:
              path: [status, conditions]
              labelsFromPath:
                type: [type]
                reason: [reason]
              valueFrom: [status]
        - name: key_servers
          help: Desired number of key servers
          each:
            type: Gauge
            gauge:
              path: [status, keyServers, replicas]
        - name: key_servers_ready
          help: Number of ready key servers
          each:
            type: Gauge
            gauge:
              path: [status, keyServers, ready]
        - name: members_expected
          help: Expected number of members
          each:
            type: Gauge
            gauge:
              path: [status, members, expected]
        - name: members_registered
          help: Members that hold the group's keys
          each:
            type: Gauge
            gauge:
              path: [status, members, registered]
        - name: members_outdated
          help: Members with an older sidecar
          each:
            type: Gauge
            gauge:
              path: [status, members, outdated]
        - name: last_rekey_timestamp_seconds
          help: Time of the last rekey
          each:
            type: Gauge
            gauge:
              path: [status, keys, lastRekeyTime]
        - name: info
          help: Information about a group
          each:
            type: Info
            info:
              labelsFromPath:
                group_id: [spec, groupID]
                direction: [spec, direction]
                primary: [status, keyServers, primary]
                policy_revision: [status, policy, revision]
    - groupVersionKind:
        group: getvpn.dev
        version: v1alpha1
        kind: SecurityAssociation
      metricNamePrefix: getvpn_security_association
      labelsFromPath:
        name: [metadata, name]
        namespace: [metadata, namespace]
        group: [spec, groupRef, name]
      metrics:
        - name: condition
          help: Condition of a security association, 1 when True
          each:
            type: Gauge
            gauge:
              path: [status, conditions]
              labelsFromPath:
                type: [type]
                reason: [reason]
              valueFrom: [status]
    - groupVersionKind:
        group: getvpn.dev
        version: v1alpha1
        kind: GroupMember
      metricNamePrefix: getvpn_group_member
      labelsFromPath:
        name: [metadata, name]
        namespace: [metadata, namespace]
        group: [spec, groupRef, name]
      metrics:
        - name: condition
          help: Condition of a GroupMember, 1 when True
          each:
            type: Gauge
            gauge:
              path: [status, conditions]
              labelsFromPath:
                type: [type]
                reason: [reason]
              valueFrom: [status]
        - name: pods_injected
          help: Pods with a sidecar
          each:
            type: Gauge
            gauge:
              path: [status, pods, injected]
        - name: pods_registered
          help: Pods that hold the current keys
          each:
            type: Gauge
            gauge:
              path: [status, pods, registered]
        - name: pods_outdated
          help: Pods with an older sidecar
          each:
            type: Gauge
            gauge:
              path: [status, pods, outdated]
        - name: pods_fail_closed
          help: Pods that block traffic because they have no keys
          each:
            type: Gauge
            gauge:
              path: [status, pods, failClosedActive]
