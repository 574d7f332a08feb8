# Prometheus alerting rules. Each alert has a runbook in docs/how-to/runbooks, and the chart replaces RUNBOOKS with the
# base URL. Members and key servers outside Kubernetes have no `namespace` or `pod` label and are identified by
# `instance`.
groups:
  - name: getvpn-key-servers
    rules:
      - alert: GetVpnNoPrimary
        expr: |
          sum by (namespace, key_servers) (
            getvpn_keyserver_primary{job="getvpn-key-servers"}
            or up{job="getvpn-key-servers"} * 0
            # Also fire if all key server targets have disappeared while their groups still have members.
            or (last_over_time(getvpn_keyserver_group_info[1d]) unless on (group_id) getvpn_keyserver_group_info) * 0
            and on (group_id) label_replace(getvpn_member_registered, "group_id", "$1", "group", "(.*)")
          ) == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: The key servers of {{ with $labels.namespace }}{{ . }}/{{ end }}{{ $labels.key_servers }} have no primary
          description: Rekeys have stopped. Existing and new members use the current keys until those keys expire.
          runbook_url: RUNBOOKS/no-primary.md
      - alert: GetVpnQuorumAtRisk
        expr: |
          (
            sum by (namespace, key_servers) (getvpn_keyserver_voters{state="reachable"})
            <= floor(sum by (namespace, key_servers) (getvpn_keyserver_voters) / 2) + 1
          )
          and sum by (namespace, key_servers) (getvpn_keyserver_voters{state="unreachable"}) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Losing one more key server of {{ with $labels.namespace }}{{ . }}/{{ end }}{{ $labels.key_servers }} would break the quorum
          description: The primary reaches {{ $value }} voting key servers, the minimum for a quorum.
          runbook_url: RUNBOOKS/quorum-at-risk.md
      - alert: GetVpnRekeyOverdue
        expr: |
          (getvpn_next_rekey_timestamp_seconds <= time())
          and on (namespace, pod, instance) getvpn_keyserver_primary == 1
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: The next rekey of group {{ with $labels.namespace }}{{ . }}/{{ end }}{{ $labels.group }} is overdue
          description: The primary, {{ or $labels.pod $labels.instance }}, has not sent the scheduled rekey.
          runbook_url: RUNBOOKS/rekey-overdue.md
      - alert: GetVpnTrafficKeyExpiresSoon
        expr: |
          (max by (namespace, key_servers, group) (getvpn_traffic_key_expiry_timestamp_seconds) - time() < 600)
          and (max by (namespace, key_servers, group) (getvpn_next_rekey_timestamp_seconds) <= time())
        labels:
          severity: critical
        annotations:
          summary: Group {{ with $labels.namespace }}{{ . }}/{{ end }}{{ $labels.group }} runs out of traffic keys in {{ $value | humanizeDuration }}
          description: The scheduled rekey is overdue. Protected traffic stops when the last key expires.
          runbook_url: RUNBOOKS/traffic-key-expires-soon.md
      - alert: GetVpnRekeyUnacknowledged
        # Round the result, because `increase` extrapolates and would report a single rekey as slightly more than 1.
        expr: |
          round(sum by (namespace, key_servers) (
            increase(getvpn_rekey_total{result="silent_members"}[6h])
          )) > 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Members of {{ with $labels.namespace }}{{ . }}/{{ end }}{{ $labels.key_servers }} do not acknowledge rekeys
          description: "{{ $value }} rekeys in the last six hours were not acknowledged by all members."
          runbook_url: RUNBOOKS/rekey-unacknowledged.md
      - alert: GetVpnSenderSpaceLow
        expr: |
          (getvpn_sender_ids_free / getvpn_sender_ids_capacity < 0.1)
          and on (namespace, pod, instance) (getvpn_keyserver_primary == 1)
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Group {{ with $labels.namespace }}{{ . }}/{{ end }}{{ $labels.group }} has {{ $value | humanizePercentage }} of its Sender-IDs left
          description: When the Sender-IDs are exhausted, the group starts a new epoch and every member registers again.
          runbook_url: RUNBOOKS/sender-space-low.md
      - alert: GetVpnGroupNearlyFull
        expr: |
          (getvpn_keyserver_members / getvpn_keyserver_members_capacity > 0.9)
          and on (namespace, pod, instance) (getvpn_keyserver_primary == 1)
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Group {{ with $labels.namespace }}{{ . }}/{{ end }}{{ $labels.group }} has {{ $value | humanizePercentage }} of its maximum number of members
          description: When the group is full, new members are rejected and get no keys.
          runbook_url: RUNBOOKS/group-nearly-full.md
      - alert: GetVpnVolumeNearlyFull
        expr: getvpn_keyserver_volume_free_octets / getvpn_keyserver_volume_size_octets < 0.1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The volume of key server {{ with $labels.namespace }}{{ . }}/{{ end }}{{ or $labels.pod $labels.instance }} has {{ $value | humanizePercentage }} left
          description: The key server exits if it cannot write to its volume, and starts again once space is available.
          runbook_url: RUNBOOKS/volume-nearly-full.md
  - name: getvpn-members
    rules:
      - alert: GetVpnMemberDown
        expr: |
          up{job="getvpn-members"} == 0
          # Also fire for an hour after a non-pod member disappears from service discovery. Pods are expected to
          # disappear.
          or (last_over_time(up{job="getvpn-members", pod=""}[1h]) unless on (instance) up{job="getvpn-members"}) * 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Member {{ with $labels.namespace }}{{ . }}/{{ end }}{{ or $labels.pod $labels.instance }} is unreachable
          description: Prometheus cannot scrape the member. If the member is down, the hosts behind it cannot exchange group traffic.
          runbook_url: RUNBOOKS/member-down.md
      - alert: GetVpnMembersUnregistered
        expr: count by (namespace, group) (getvpn_member_registered == 0) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} members{{ with $labels.namespace }} in {{ . }}{{ end }} are not registered with group number {{ $labels.group }}"
          description: These members drop protected traffic, and their pods wait for registration. Where getvpn_member_exposed is 1, the traffic is sent unencrypted instead.
          runbook_url: RUNBOOKS/members-unregistered.md
      - alert: GetVpnMemberNotReady
        expr: |
          getvpn_member_ready == 0
          # GetVpnMembersUnregistered covers members without keys.
          unless on (namespace, pod, instance) getvpn_member_registered == 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Member {{ with $labels.namespace }}{{ . }}/{{ end }}{{ or $labels.pod $labels.instance }} is not ready
          description: Encrypted packets do not pass, although the member is running.
          runbook_url: RUNBOOKS/member-not-ready.md
      - alert: GetVpnFeedStale
        expr: count by (namespace) (getvpn_member_feed_stale_seconds > 0)
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} members{{ with $labels.namespace }} in {{ . }}{{ end }} receive no updates from the operator"
          description: These members use the member addresses and Services that they last received.
          runbook_url: RUNBOOKS/feed-stale.md
      - alert: GetVpnNodeAgentMissing
        expr: max(getvpn_operator_nodes_without_agent) > 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "{{ $value }} nodes have member pods but no running node agent"
          description: The member pods on these nodes drop protected traffic, and new ones do not start.
          runbook_url: RUNBOOKS/node-agent-missing.md
      - alert: GetVpnClearTraffic
        expr: |
          sum by (namespace, pod, instance, rule) (
            rate(getvpn_member_guard_drops_total{rule=~"clear_.*"}[5m])
          ) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: Member {{ with $labels.namespace }}{{ . }}/{{ end }}{{ or $labels.pod $labels.instance }} is dropping plaintext traffic that should be encrypted
          description: The kernel drops {{ $value | humanize }} packets per second ({{ $labels.rule }}). A sender is not encrypting traffic that the group policy protects.
          runbook_url: RUNBOOKS/clear-traffic.md
      - alert: GetVpnReplayDropsHigh
        expr: |
          sum by (namespace, pod, instance) (rate(getvpn_member_drops_total{reason="replayed"}[5m])) > 1
          and sum by (namespace, pod, instance) (rate(getvpn_member_drops_total{reason="replayed"}[5m]))
          > 0.001 * sum by (namespace, pod, instance) (rate(getvpn_member_packets_total{direction="inbound"}[5m]))
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: Member {{ with $labels.namespace }}{{ . }}/{{ end }}{{ or $labels.pod $labels.instance }} drops {{ $value | humanize }} replayed packets per second
          description: Packets are duplicated, or arrive much later than other packets from the same sender.
          runbook_url: RUNBOOKS/replay-drops-high.md
      - alert: GetVpnPseudotimeDrift
        expr: |
          sum by (namespace, pod, instance) (
            rate(getvpn_member_drops_total{reason="outside_time_window"}[5m])
          ) > 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Member {{ with $labels.namespace }}{{ . }}/{{ end }}{{ or $labels.pod $labels.instance }} drops packets whose timestamps are too old or in the future
          description: "{{ $value | humanize }} packets per second are outside the group's pseudotime anti-replay window."
          runbook_url: RUNBOOKS/pseudotime-drift.md
      - alert: GetVpnMemberVersionSkew
        expr: |
          count by (namespace, version) (
            getvpn_member_build_info unless on (version) getvpn_operator_build_info
          ) > 0
          # Fire only if the operator is scraped, because otherwise there is no version to compare with.
          and on () getvpn_operator_build_info
        for: 24h
        labels:
          severity: info
        annotations:
          summary: "{{ $value }} members{{ with $labels.namespace }} in {{ . }}{{ end }} run version {{ $labels.version }}, which differs from the operator's version"
          description: Sidecars are upgraded only when their pods are recreated, which is not automatic. Gateways and VMs must be upgraded manually.
          runbook_url: RUNBOOKS/member-version-skew.md
  - name: getvpn-certificates
    rules:
      # The thresholds are relative to the time between renewal and expiry, which ranges from minutes to months.
      - alert: GetVpnCertificateExpiresSoon
        expr: |
          getvpn_certificate_expiry_timestamp_seconds - time()
          < 0.5 * (getvpn_certificate_expiry_timestamp_seconds - getvpn_certificate_renewal_timestamp_seconds)
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Certificate for {{ $labels.use }} of {{ with $labels.namespace }}{{ . }}/{{ end }}{{ or $labels.pod $labels.instance }} expires in {{ $value | humanizeDuration }}
          description: Certificate renewal is overdue, and half of the renewal window has passed.
          runbook_url: RUNBOOKS/certificate-expires-soon.md
      - alert: GetVpnCertificateExpiresSoon
        expr: |
          getvpn_certificate_expiry_timestamp_seconds - time()
          < 0.25 * (getvpn_certificate_expiry_timestamp_seconds - getvpn_certificate_renewal_timestamp_seconds)
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: Certificate for {{ $labels.use }} of {{ with $labels.namespace }}{{ . }}/{{ end }}{{ or $labels.pod $labels.instance }} expires in {{ $value | humanizeDuration }}
          description: Certificate renewal is overdue, and three quarters of the renewal window have passed.
          runbook_url: RUNBOOKS/certificate-expires-soon.md
  - name: getvpn-operator
    rules:
      - alert: GetVpnOperatorDown
        expr: |
          # Fire only if the operator was a target in the last day, because sites without Kubernetes have none.
          count(last_over_time(up{job="getvpn-operator"}[1d]))
          unless count(up{job="getvpn-operator"} == 1)
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: No getvpn operator is running
          description: New member pods do not start, and certificates are not renewed.
          runbook_url: RUNBOOKS/operator-down.md
      - alert: GetVpnOperatorNoLeader
        expr: max(getvpn_operator_leader) == 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: No replica of the getvpn operator is the leader
          description: Changes are not applied, and members receive no updates.
          runbook_url: RUNBOOKS/operator-no-leader.md
      - alert: GetVpnReconcileErrors
        expr: |
          sum by (kind) (rate(getvpn_operator_reconciles_total{outcome!="Success"}[10m])) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: The operator keeps failing to reconcile objects of kind {{ $labels.kind }}
          description: Changes to these objects may not have been applied.
          runbook_url: RUNBOOKS/reconcile-errors.md
      - alert: GetVpnStatusWriteStorm
        expr: sum(rate(getvpn_operator_status_writes_total[10m])) > 5
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: The operator writes {{ $value | humanize }} status updates per second
          description: The operator should write a status only when it changes. Excess writes put load on the API server.
          runbook_url: RUNBOOKS/status-write-storm.md
      - alert: GetVpnMembersUnencrypted
        expr: max(getvpn_operator_unencrypted_flows{direction="Outbound", reason="Migrating"}) > 0
        for: 2h
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} flows between members are still unencrypted"
          description: A migration is waiting, is paused, or was rolled back.
          runbook_url: RUNBOOKS/members-unencrypted.md
      - alert: GetVpnPathBlocked
        expr: max by (workload_namespace) (getvpn_operator_problems{reason="ProbesLost", severity="Error"}) > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: Encrypted packets from namespace {{ $labels.workload_namespace }} do not arrive
          description: Members get no response to their probes, although their peers are running.
          runbook_url: RUNBOOKS/path-blocked.md
      - alert: GetVpnCaExpiresSoon
        expr: max by (workload_namespace) (getvpn_operator_problems{reason=~"CARenewalOverdue|CAExpired"}) > 0
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: The renewal of a group's CA in namespace {{ $labels.workload_namespace }} is overdue
          description: All encrypted traffic stops when it expires. `kubectl getvpn diagnose -A` has the time.
          runbook_url: RUNBOOKS/certificate-expires-soon.md
      - alert: GetVpnProtectionLost
        expr: max by (workload_namespace) (getvpn_operator_problems{reason="ProtectionLost"}) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: A namespace has dropped out of a group in {{ $labels.workload_namespace }}
          description: Its pods run unencrypted, and `unprotect` was not run. `kubectl getvpn diagnose -A` names it.
          runbook_url: RUNBOOKS/verdict.md
      - alert: GetVpnNamespaceNotProtected
        expr: max by (workload_namespace) (getvpn_operator_problems{reason=~"NamespaceSkipped|NamespaceWaiting|CoverageNotEnforced"}) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: A namespace that the chart covers is not protected
          description: Its pods run unencrypted or cannot start. `kubectl getvpn diagnose -A` names it.
          runbook_url: RUNBOOKS/covered-namespaces.md
      - alert: GetVpnStartCycle
        expr: max by (workload_namespace) (getvpn_operator_problems{reason="StartCycle"}) > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: getvpn and namespace {{ $labels.workload_namespace }} need each other in order to start
          description: Add {{ $labels.workload_namespace }} to the chart value `protect.except`, and unprotect it.
          runbook_url: RUNBOOKS/covered-namespaces.md
      - alert: GetVpnVerdictNo
        expr: max by (workload_namespace) (getvpn_operator_encryption_verdict{verdict="no"}) == 1
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: Pods of namespace {{ $labels.workload_namespace }} are not fully encrypted
          description: A selected pod ran without a member, or plaintext passed between pods in scope, within the last hour.
          runbook_url: RUNBOOKS/verdict.md
      - alert: GetVpnVerdictUnknown
        expr: max by (workload_namespace) (getvpn_operator_encryption_verdict{verdict="unknown"}) == 1
        # One pod that is killed leaves the verdict unknown for an hour.
        for: 90m
        labels:
          severity: warning
        annotations:
          summary: It is unknown whether namespace {{ $labels.workload_namespace }} is encrypted
          description: The counts of some members keep missing.
          runbook_url: RUNBOOKS/verdict.md
      - alert: GetVpnLinkBroken
        expr: max by (group, link) (getvpn_operator_link_up) == 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: The link of group {{ $labels.group }} to {{ $labels.link }} is not established
          description: Traffic with that cluster may be lost or still unencrypted. Traffic within this cluster is not affected.
          runbook_url: RUNBOOKS/link-broken.md
