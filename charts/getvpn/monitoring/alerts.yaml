# Alerts. Each has a page in docs/how-to/runbooks; the chart puts its address in the place of RUNBOOKS.
# Members and key servers outside of pods have neither `namespace` nor `pod`: `instance` tells them apart.
groups:
  - name: getvpn-key-servers
    rules:
      - alert: GetVpnNoPrimary
        expr: |
          sum by (namespace, key_servers) (
            getvpn_keyserver_primary{job="getvpn-key-servers"}
            or up{job="getvpn-key-servers"} * 0
            # All of them are gone with their targets, and members of their groups are still there.
            or (last_over_time(getvpn_keyserver_group_info[1d]) unless on (group_id) getvpn_keyserver_group_info) * 0
            and on (group_id) label_replace(getvpn_member_registered, "group_id", "$1", "group", "(.*)")
          ) == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: The key servers of {{ with $labels.namespace }}{{ . }}/{{ end }}{{ $labels.key_servers }} have no primary
          description: There is no rekey. Members go on with the keys they hold, and new ones get the same until those end.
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
          summary: One more lost key server of {{ with $labels.namespace }}{{ . }}/{{ end }}{{ $labels.key_servers }} ends the quorum
          description: The primary reaches {{ $value }} voting key servers, just enough.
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
          description: The primary, {{ or $labels.pod $labels.instance }}, should have sent it already.
          runbook_url: RUNBOOKS/rekey-overdue.md
      - alert: GetVpnTrafficKeyExpiresSoon
        expr: |
          (max by (namespace, key_servers, group) (getvpn_traffic_key_expiry_timestamp_seconds) - time() < 600)
          and (max by (namespace, key_servers, group) (getvpn_next_rekey_timestamp_seconds) <= time())
        labels:
          severity: critical
        annotations:
          summary: Group {{ with $labels.namespace }}{{ . }}/{{ end }}{{ $labels.group }} has no key after {{ $value | humanizeDuration }}
          description: The rekey that should have come is overdue. When the last key ends, protected traffic stops.
          runbook_url: RUNBOOKS/traffic-key-expires-soon.md
      - alert: GetVpnRekeyUnacknowledged
        # Rounded: between two scrapes Prometheus estimates, and one would be a little more than one.
        expr: |
          round(sum by (namespace, key_servers) (
            increase(getvpn_rekey_total{result="silent_members"}[6h])
          )) > 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Members of {{ with $labels.namespace }}{{ . }}/{{ end }}{{ $labels.key_servers }} do not acknowledge rekeys
          description: "{{ $value }} rekeys of the last six hours ended with silent members."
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
          description: When they are used up, the group starts a new epoch and every member registers again.
          runbook_url: RUNBOOKS/sender-space-low.md
      - alert: GetVpnGroupNearlyFull
        expr: |
          (getvpn_keyserver_members / getvpn_keyserver_members_capacity > 0.9)
          and on (namespace, pod, instance) (getvpn_keyserver_primary == 1)
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Group {{ with $labels.namespace }}{{ . }}/{{ end }}{{ $labels.group }} has {{ $value | humanizePercentage }} of the members it can have
          description: When it is full, new members are refused and stay without keys.
          runbook_url: RUNBOOKS/group-nearly-full.md
      - alert: GetVpnVolumeNearlyFull
        expr: getvpn_keyserver_volume_free_octets / getvpn_keyserver_volume_size_octets < 0.1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The volume of key server {{ with $labels.namespace }}{{ . }}/{{ end }}{{ or $labels.pod $labels.instance }} has {{ $value | humanizePercentage }} left
          description: A key server that can write nothing ends. It starts again when there is room.
          runbook_url: RUNBOOKS/volume-nearly-full.md
  - name: getvpn-members
    rules:
      - alert: GetVpnMemberDown
        expr: |
          up{job="getvpn-members"} == 0
          # Pods come and go. Of other members that service discovery finds no more, this tells for an hour.
          or (last_over_time(up{job="getvpn-members", pod=""}[1h]) unless on (instance) up{job="getvpn-members"}) * 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Member {{ with $labels.namespace }}{{ . }}/{{ end }}{{ or $labels.pod $labels.instance }} does not answer
          description: Prometheus cannot read its metrics. If it does not run, nothing behind it takes part in its groups.
          runbook_url: RUNBOOKS/member-down.md
      - alert: GetVpnMembersUnregistered
        expr: count by (namespace, group) (getvpn_member_registered == 0) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} members{{ with $labels.namespace }} in {{ . }}{{ end }} are not registered with group number {{ $labels.group }}"
          description: They drop the traffic that the group protects, and their pods wait. Where getvpn_member_exposed is 1, it goes unencrypted.
          runbook_url: RUNBOOKS/members-unregistered.md
      - alert: GetVpnClearTraffic
        expr: |
          sum by (namespace, pod, instance, rule) (
            rate(getvpn_member_guard_drops_total{rule=~"clear_.*"}[5m])
          ) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: Member {{ with $labels.namespace }}{{ . }}/{{ end }}{{ or $labels.pod $labels.instance }} meets unencrypted protected traffic
          description: The kernel drops {{ $value | humanize }} packets a second ({{ $labels.rule }}). Somebody who should encrypt does not.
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
          summary: Member {{ with $labels.namespace }}{{ . }}/{{ end }}{{ or $labels.pod $labels.instance }} drops {{ $value | humanize }} repeated packets a second
          description: Packets arrive twice, or far later than others of the same sender.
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
          summary: Member {{ with $labels.namespace }}{{ . }}/{{ end }}{{ or $labels.pod $labels.instance }} drops packets that are too old or ahead of time
          description: "{{ $value | humanize }} packets a second lie outside the group's window of pseudotime."
          runbook_url: RUNBOOKS/pseudotime-drift.md
      - alert: GetVpnMemberVersionSkew
        expr: |
          count by (namespace, version) (
            getvpn_member_build_info unless on (version) getvpn_operator_build_info
          ) > 0
          # Where no operator is read, there is nothing to differ from.
          and on () getvpn_operator_build_info
        for: 24h
        labels:
          severity: info
        annotations:
          summary: "{{ $value }} members{{ with $labels.namespace }} in {{ . }}{{ end }} run version {{ $labels.version }}, not the operator's"
          description: Sidecars change with their pods, which nobody restarts for them; gateways and VMs when somebody upgrades them.
          runbook_url: RUNBOOKS/member-version-skew.md
  - name: getvpn-certificates
    rules:
      # By the time between renewal and end, which is minutes for some certificates and months for others.
      - alert: GetVpnCertificateExpiresSoon
        expr: |
          getvpn_certificate_expiry_timestamp_seconds - time()
          < 0.5 * (getvpn_certificate_expiry_timestamp_seconds - getvpn_certificate_renewal_timestamp_seconds)
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Certificate for {{ $labels.use }} of {{ with $labels.namespace }}{{ . }}/{{ end }}{{ or $labels.pod $labels.instance }} ends in {{ $value | humanizeDuration }}
          description: It should have been renewed. Half of the time for that is over.
          runbook_url: RUNBOOKS/certificate-expires-soon.md
      - alert: GetVpnCertificateExpiresSoon
        expr: |
          getvpn_certificate_expiry_timestamp_seconds - time()
          < 0.25 * (getvpn_certificate_expiry_timestamp_seconds - getvpn_certificate_renewal_timestamp_seconds)
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: Certificate for {{ $labels.use }} of {{ with $labels.namespace }}{{ . }}/{{ end }}{{ or $labels.pod $labels.instance }} ends in {{ $value | humanizeDuration }}
          description: It should have been renewed. Three quarters of the time for that are over.
          runbook_url: RUNBOOKS/certificate-expires-soon.md
  - name: getvpn-operator
    rules:
      - alert: GetVpnReconcileErrors
        expr: |
          sum by (kind) (rate(getvpn_operator_reconciles_total{outcome!="Success"}[10m])) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: The operator keeps failing to reconcile objects of kind {{ $labels.kind }}
          description: What you changed in them may not be in force.
          runbook_url: RUNBOOKS/reconcile-errors.md
      - alert: GetVpnStatusWriteStorm
        expr: sum(rate(getvpn_operator_status_writes_total[10m])) > 5
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: The operator writes {{ $value | humanize }} statuses a second
          description: It should write only what changed. The API server pays for it.
          runbook_url: RUNBOOKS/status-write-storm.md
      - alert: GetVpnMembersUnencrypted
        expr: max(getvpn_operator_unencrypted_flows{direction="Outbound", reason="Migrating"}) > 0
        for: 2h
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} flows between members are still unencrypted"
          description: A migration waits, is paused, or was rolled back.
          runbook_url: RUNBOOKS/members-unencrypted.md
