# Run with `promtool test rules charts/getvpn/monitoring/alerts.test.yaml`.
rule_files:
  - alerts.yaml
evaluation_interval: 1m
tests:
  - name: key servers without a primary alert, even if all of them are down
    interval: 1m
    input_series:
      - series: getvpn_keyserver_primary{job="getvpn-key-servers", namespace="wan", key_servers="voice", pod="voice-ks-0"}
        values: "1 1 1 0x10"
      - series: getvpn_keyserver_primary{job="getvpn-key-servers", namespace="wan", key_servers="voice", pod="voice-ks-1"}
        values: "0x13"
      - series: up{job="getvpn-key-servers", namespace="wan", key_servers="dark", pod="dark-ks-0"}
        values: "0x13"
      - series: getvpn_keyserver_primary{job="getvpn-key-servers", namespace="wan", key_servers="fine", pod="fine-ks-0"}
        values: "1x13"
      - series: up{job="getvpn-key-servers", namespace="wan", key_servers="fine", pod="fine-ks-0"}
        values: "1x13"
    alert_rule_test:
      - eval_time: 2m
        alertname: GetVpnNoPrimary
        exp_alerts:
          - exp_labels: &dark { severity: critical, namespace: wan, key_servers: dark }
            exp_annotations: &dark-text
              summary: The key servers of wan/dark have no primary
              description: Rekeys have stopped. Existing and new members use the current keys until those keys expire.
              runbook_url: RUNBOOKS/no-primary.md
      - eval_time: 6m
        alertname: GetVpnNoPrimary
        exp_alerts:
          - exp_labels: *dark
            exp_annotations: *dark-text
          - exp_labels: { severity: critical, namespace: wan, key_servers: voice }
            exp_annotations:
              summary: The key servers of wan/voice have no primary
              description: Rekeys have stopped. Existing and new members use the current keys until those keys expire.
              runbook_url: RUNBOOKS/no-primary.md

  - name: missing key server targets alert while their groups still have members
    interval: 1m
    input_series:
      - series: getvpn_keyserver_primary{job="getvpn-key-servers", namespace="wan", key_servers="lost", pod="lost-ks-0"}
        values: "1x5 stale"
      - series: up{job="getvpn-key-servers", namespace="wan", key_servers="lost", pod="lost-ks-0"}
        values: "1x5 stale"
      - series: getvpn_keyserver_group_info{job="getvpn-key-servers", namespace="wan", key_servers="lost", pod="lost-ks-0", group="lost", group_id="7"}
        values: "1x5 stale"
      - series: getvpn_member_registered{job="getvpn-members", namespace="wan", pod="web-0", group="7"}
        values: "1x130"
      # This group was deleted together with its members.
      - series: getvpn_keyserver_group_info{job="getvpn-key-servers", namespace="wan", key_servers="deleted", pod="deleted-ks-0", group="deleted", group_id="8"}
        values: "1x5 stale"
      - series: getvpn_member_registered{job="getvpn-members", namespace="wan", pod="web-1", group="8"}
        values: "1x5 stale"
      # Only one of several key servers has disappeared.
      - series: getvpn_keyserver_group_info{job="getvpn-key-servers", key_servers="fine", instance="ks-0:9445", group="fine", group_id="9"}
        values: "1x5 stale"
      - series: getvpn_keyserver_group_info{job="getvpn-key-servers", key_servers="fine", instance="ks-1:9445", group="fine", group_id="9"}
        values: "1x130"
      - series: getvpn_member_registered{job="getvpn-members", instance="gateway:9446", group="9"}
        values: "1x130"
    alert_rule_test:
      - eval_time: 4m
        alertname: GetVpnNoPrimary
        exp_alerts: []
      - &lost
        eval_time: 8m
        alertname: GetVpnNoPrimary
        exp_alerts:
          - exp_labels: { severity: critical, namespace: wan, key_servers: lost }
            exp_annotations:
              summary: The key servers of wan/lost have no primary
              description: Rekeys have stopped. Existing and new members use the current keys until those keys expire.
              runbook_url: RUNBOOKS/no-primary.md
      - <<: *lost
        eval_time: 2h

  - name: quorum is at risk with two of three or three of five voters, but not with four of five
    interval: 1m
    input_series:
      - series: getvpn_keyserver_voters{state="reachable", namespace="wan", key_servers="three", pod="three-ks-0"}
        values: "2x20"
      - series: getvpn_keyserver_voters{state="unreachable", namespace="wan", key_servers="three", pod="three-ks-0"}
        values: "1x20"
      - series: getvpn_keyserver_voters{state="reachable", namespace="wan", key_servers="five", pod="five-ks-0"}
        values: "4x20"
      - series: getvpn_keyserver_voters{state="unreachable", namespace="wan", key_servers="five", pod="five-ks-0"}
        values: "1x20"
      - series: getvpn_keyserver_voters{state="reachable", namespace="wan", key_servers="one", pod="one-ks-0"}
        values: "1x20"
      - series: getvpn_keyserver_voters{state="unreachable", namespace="wan", key_servers="one", pod="one-ks-0"}
        values: "0x20"
    alert_rule_test:
      - eval_time: 4m
        alertname: GetVpnQuorumAtRisk
        exp_alerts: []
      - eval_time: 10m
        alertname: GetVpnQuorumAtRisk
        exp_alerts:
          - exp_labels: { severity: warning, namespace: wan, key_servers: three }
            exp_annotations:
              summary: Losing one more key server of wan/three would break the quorum
              description: The primary reaches 2 voting key servers, the minimum for a quorum.
              runbook_url: RUNBOOKS/quorum-at-risk.md

  - name: an overdue rekey alerts on the primary but not on a secondary
    interval: 1m
    input_series:
      - series: getvpn_keyserver_primary{namespace="wan", pod="voice-ks-0"}
        values: "1x20"
      - series: getvpn_keyserver_primary{namespace="wan", pod="voice-ks-1"}
        values: "0x20"
      - series: getvpn_next_rekey_timestamp_seconds{namespace="wan", pod="voice-ks-0", group="late"}
        values: "60x20"
      - series: getvpn_next_rekey_timestamp_seconds{namespace="wan", pod="voice-ks-0", group="early"}
        values: "6000x20"
      - series: getvpn_next_rekey_timestamp_seconds{namespace="wan", pod="voice-ks-1", group="early"}
        values: "60x20"
      - series: getvpn_traffic_key_expiry_timestamp_seconds{namespace="wan", pod="voice-ks-0", group="late"}
        values: "900x20"
      - series: getvpn_traffic_key_expiry_timestamp_seconds{namespace="wan", pod="voice-ks-0", group="early"}
        values: "900x20"
    alert_rule_test:
      - eval_time: 5m
        alertname: GetVpnRekeyOverdue
        exp_alerts:
          - exp_labels: { severity: warning, namespace: wan, pod: voice-ks-0, group: late }
            exp_annotations:
              summary: The next rekey of group wan/late is overdue
              description: The primary, voice-ks-0, has not sent the scheduled rekey.
              runbook_url: RUNBOOKS/rekey-overdue.md
      - eval_time: 4m
        alertname: GetVpnTrafficKeyExpiresSoon
        exp_alerts: []
      - eval_time: 10m
        alertname: GetVpnTrafficKeyExpiresSoon
        exp_alerts:
          - exp_labels: { severity: critical, namespace: wan, group: late }
            exp_annotations:
              summary: Group wan/late runs out of traffic keys in 5m 0s
              description: The scheduled rekey is overdue. Protected traffic stops when the last key expires.
              runbook_url: RUNBOOKS/traffic-key-expires-soon.md

  - name: expiring keys alert even without a primary, but not for a partitioned key server
    interval: 1m
    input_series:
      - series: getvpn_keyserver_primary{namespace="wan", pod="voice-ks-0"}
        values: "0x20"
      - series: getvpn_next_rekey_timestamp_seconds{namespace="wan", pod="voice-ks-0", group="lost"}
        values: "60x20"
      - series: getvpn_traffic_key_expiry_timestamp_seconds{namespace="wan", pod="voice-ks-0", group="lost"}
        values: "900x20"
      - series: getvpn_next_rekey_timestamp_seconds{namespace="wan", pod="data-ks-0", group="fine"}
        values: "6000x20"
      - series: getvpn_traffic_key_expiry_timestamp_seconds{namespace="wan", pod="data-ks-0", group="fine"}
        values: "900x20"
      - series: getvpn_next_rekey_timestamp_seconds{namespace="wan", pod="data-ks-1", group="fine"}
        values: "60x20"
      - series: getvpn_traffic_key_expiry_timestamp_seconds{namespace="wan", pod="data-ks-1", group="fine"}
        values: "600x20"
    alert_rule_test:
      - eval_time: 10m
        alertname: GetVpnTrafficKeyExpiresSoon
        exp_alerts:
          - exp_labels: { severity: critical, namespace: wan, group: lost }
            exp_annotations:
              summary: Group wan/lost runs out of traffic keys in 5m 0s
              description: The scheduled rekey is overdue. Protected traffic stops when the last key expires.
              runbook_url: RUNBOOKS/traffic-key-expires-soon.md

  - name: more than one unacknowledged rekey alerts
    interval: 10m
    input_series:
      - series: getvpn_rekey_total{result="silent_members", namespace="wan", key_servers="deaf", pod="deaf-ks-0"}
        values: "0+1x36"
      - series: getvpn_rekey_total{result="acknowledged", namespace="wan", key_servers="fine", pod="fine-ks-0"}
        values: "0+1x36"
    alert_rule_test:
      - eval_time: 5h
        alertname: GetVpnRekeyUnacknowledged
        exp_alerts:
          - exp_labels: { severity: warning, namespace: wan, key_servers: deaf }
            exp_annotations:
              summary: Members of wan/deaf do not acknowledge rekeys
              description: 30 rekeys in the last six hours were not acknowledged by all members.
              runbook_url: RUNBOOKS/rekey-unacknowledged.md

  - name: a single unacknowledged rekey does not alert
    interval: 30s
    input_series:
      - series: getvpn_rekey_total{result="silent_members", key_servers="main", instance="ks-0:9445"}
        values: "0 1x60"
    alert_rule_test:
      - eval_time: 7m
        alertname: GetVpnRekeyUnacknowledged
        exp_alerts: []

  - name: a nearly full group alerts on the primary
    interval: 1m
    input_series:
      - series: getvpn_keyserver_primary{key_servers="main", instance="ks-0:9445"}
        values: "1x20"
      - series: getvpn_keyserver_members{key_servers="main", instance="ks-0:9445", group="crowd"}
        values: "15565x20"
      - series: getvpn_keyserver_members_capacity{key_servers="main", instance="ks-0:9445", group="crowd"}
        values: "16384x20"
      - series: getvpn_keyserver_members{key_servers="main", instance="ks-0:9445", group="voice"}
        values: "14000x20"
      - series: getvpn_keyserver_members_capacity{key_servers="main", instance="ks-0:9445", group="voice"}
        values: "16384x20"
    alert_rule_test:
      - eval_time: 10m
        alertname: GetVpnGroupNearlyFull
        exp_alerts:
          - exp_labels: { severity: warning, key_servers: main, instance: "ks-0:9445", group: crowd }
            exp_annotations:
              summary: Group crowd has 95% of its maximum number of members
              description: When the group is full, new members are rejected and get no keys.
              runbook_url: RUNBOOKS/group-nearly-full.md

  - name: a nearly exhausted Sender-ID space alerts on the primary
    interval: 1m
    input_series:
      - series: getvpn_keyserver_primary{namespace="wan", pod="voice-ks-0"}
        values: "1x20"
      - series: getvpn_sender_ids_free{namespace="wan", pod="voice-ks-0", group="voice"}
        values: "5x20"
      - series: getvpn_sender_ids_capacity{namespace="wan", pod="voice-ks-0", group="voice"}
        values: "256x20"
      - series: getvpn_sender_ids_free{namespace="wan", pod="voice-ks-1", group="voice"}
        values: "5x20"
      - series: getvpn_sender_ids_capacity{namespace="wan", pod="voice-ks-1", group="voice"}
        values: "256x20"
    alert_rule_test:
      - eval_time: 10m
        alertname: GetVpnSenderSpaceLow
        exp_alerts:
          - exp_labels: { severity: warning, namespace: wan, pod: voice-ks-0, group: voice }
            exp_annotations:
              summary: Group wan/voice has 1.953% of its Sender-IDs left
              description: When the Sender-IDs are exhausted, the group starts a new epoch and every member registers again.
              runbook_url: RUNBOOKS/sender-space-low.md

  - name: a nearly full volume alerts before the key server exits
    interval: 1m
    input_series:
      - series: getvpn_keyserver_volume_free_octets{namespace="wan", pod="voice-ks-0"}
        values: "5x20"
      - series: getvpn_keyserver_volume_size_octets{namespace="wan", pod="voice-ks-0"}
        values: "100x20"
      - series: getvpn_keyserver_volume_free_octets{namespace="wan", pod="voice-ks-1"}
        values: "50x20"
      - series: getvpn_keyserver_volume_size_octets{namespace="wan", pod="voice-ks-1"}
        values: "100x20"
    alert_rule_test:
      - eval_time: 10m
        alertname: GetVpnVolumeNearlyFull
        exp_alerts:
          - exp_labels: { severity: warning, namespace: wan, pod: voice-ks-0 }
            exp_annotations:
              summary: The volume of key server wan/voice-ks-0 has 5% left
              description: The key server exits if it cannot write to its volume, and starts again once space is available.
              runbook_url: RUNBOOKS/volume-nearly-full.md

  - name: an unreachable member alerts, as does a non-pod member that disappears from service discovery
    interval: 1m
    input_series:
      - series: up{job="getvpn-members", namespace="wan", pod="web-0", instance="10.0.0.1:9446"}
        values: "1x5 0x100"
      - series: up{job="getvpn-members", instance="gateway-1:9446"}
        values: "1x5 stale"
      - series: up{job="getvpn-members", instance="gateway-2:9446"}
        values: "1x105"
      - series: up{job="getvpn-members", namespace="wan", pod="web-1", instance="10.0.0.2:9446"}
        values: "1x5 stale"
    alert_rule_test:
      - eval_time: 9m
        alertname: GetVpnMemberDown
        exp_alerts: []
      - eval_time: 15m
        alertname: GetVpnMemberDown
        exp_alerts:
          - &silent
            exp_labels: { severity: warning, job: getvpn-members, namespace: wan, pod: web-0, instance: "10.0.0.1:9446" }
            exp_annotations:
              summary: Member wan/web-0 is unreachable
              description: Prometheus cannot scrape the member. If the member is down, the hosts behind it cannot exchange group traffic.
              runbook_url: RUNBOOKS/member-down.md
          - exp_labels: { severity: warning, job: getvpn-members, instance: "gateway-1:9446" }
            exp_annotations:
              summary: Member gateway-1:9446 is unreachable
              description: Prometheus cannot scrape the member. If the member is down, the hosts behind it cannot exchange group traffic.
              runbook_url: RUNBOOKS/member-down.md
      - eval_time: 80m
        alertname: GetVpnMemberDown
        exp_alerts: [*silent]

  - name: members without keys are counted
    interval: 1m
    input_series:
      - series: getvpn_member_registered{namespace="wan", pod="web-0", group="7"}
        values: "0x20"
      - series: getvpn_member_registered{namespace="wan", pod="web-1", group="7"}
        values: "1x20"
      - series: getvpn_member_registered{namespace="wan", pod="web-2", group="7"}
        values: "0x20"
    alert_rule_test:
      - eval_time: 4m
        alertname: GetVpnMembersUnregistered
        exp_alerts: []
      - eval_time: 6m
        alertname: GetVpnMembersUnregistered
        exp_alerts:
          - exp_labels: { severity: warning, namespace: wan, group: "7" }
            exp_annotations:
              summary: 2 members in wan are not registered with group number 7
              description: These members drop protected traffic, and their pods wait for registration. Where getvpn_member_exposed is 1, the traffic is sent unencrypted instead.
              runbook_url: RUNBOOKS/members-unregistered.md

  - name: firewall drops of unencrypted packets alert, except before the first keys arrive
    interval: 1m
    input_series:
      - series: getvpn_member_guard_drops_total{namespace="wan", pod="web-0", rule="clear_inbound"}
        values: "0+60x30"
      - series: getvpn_member_guard_drops_total{namespace="wan", pod="web-1", rule="closed_outbound"}
        values: "0+60x30"
    alert_rule_test:
      - eval_time: 20m
        alertname: GetVpnClearTraffic
        exp_alerts:
          - exp_labels: { severity: warning, namespace: wan, pod: web-0, rule: clear_inbound }
            exp_annotations:
              summary: Member wan/web-0 is dropping plaintext traffic that should be encrypted
              description: The kernel drops 1 packets per second (clear_inbound). A sender is not encrypting traffic that the group policy protects.
              runbook_url: RUNBOOKS/clear-traffic.md

  - name: gateways without a pod label are identified by instance
    interval: 1m
    input_series:
      - series: getvpn_member_guard_drops_total{instance="gateway-1:9446", rule="clear_inbound"}
        values: "0+60x30"
      - series: getvpn_member_guard_drops_total{instance="gateway-2:9446", rule="clear_inbound"}
        values: "0+120x30"
    alert_rule_test:
      - eval_time: 20m
        alertname: GetVpnClearTraffic
        exp_alerts:
          - exp_labels: { severity: warning, instance: "gateway-1:9446", rule: clear_inbound }
            exp_annotations:
              summary: Member gateway-1:9446 is dropping plaintext traffic that should be encrypted
              description: The kernel drops 1 packets per second (clear_inbound). A sender is not encrypting traffic that the group policy protects.
              runbook_url: RUNBOOKS/clear-traffic.md
          - exp_labels: { severity: warning, instance: "gateway-2:9446", rule: clear_inbound }
            exp_annotations:
              summary: Member gateway-2:9446 is dropping plaintext traffic that should be encrypted
              description: The kernel drops 2 packets per second (clear_inbound). A sender is not encrypting traffic that the group policy protects.
              runbook_url: RUNBOOKS/clear-traffic.md

  - name: replayed and late packets alert above a threshold
    interval: 1m
    input_series:
      - series: getvpn_member_drops_total{namespace="wan", pod="web-0", reason="replayed"}
        values: "0+600x30"
      - series: getvpn_member_packets_total{namespace="wan", pod="web-0", direction="inbound"}
        values: "0+60000x30"
      - series: getvpn_member_drops_total{namespace="wan", pod="busy", reason="replayed"}
        values: "0+600x30"
      - series: getvpn_member_packets_total{namespace="wan", pod="busy", direction="inbound"}
        values: "0+60000000x30"
      - series: getvpn_member_drops_total{namespace="wan", pod="late", reason="outside_time_window"}
        values: "0+600x30"
    alert_rule_test:
      - eval_time: 20m
        alertname: GetVpnReplayDropsHigh
        exp_alerts:
          - exp_labels: { severity: warning, namespace: wan, pod: web-0 }
            exp_annotations:
              summary: Member wan/web-0 drops 10 replayed packets per second
              description: Packets are duplicated, or arrive much later than other packets from the same sender.
              runbook_url: RUNBOOKS/replay-drops-high.md
      - eval_time: 20m
        alertname: GetVpnPseudotimeDrift
        exp_alerts:
          - exp_labels: { severity: warning, namespace: wan, pod: late }
            exp_annotations:
              summary: Member wan/late drops packets whose timestamps are too old or in the future
              description: 10 packets per second are outside the group's pseudotime anti-replay window.
              runbook_url: RUNBOOKS/pseudotime-drift.md

  - name: version skew between sidecars and the operator alerts after a day
    interval: 1m
    input_series:
      - series: getvpn_operator_build_info{namespace="getvpn-system", version="0.2.0"}
        values: "1x1800"
      - series: getvpn_member_build_info{namespace="wan", pod="web-0", version="0.1.0"}
        values: "1x1800"
      - series: getvpn_member_build_info{namespace="wan", pod="web-1", version="0.2.0"}
        values: "1x1800"
    alert_rule_test:
      - eval_time: 2h
        alertname: GetVpnMemberVersionSkew
        exp_alerts: []
      - eval_time: 26h
        alertname: GetVpnMemberVersionSkew
        exp_alerts:
          - exp_labels: { severity: info, namespace: wan, version: "0.1.0" }
            exp_annotations:
              summary: 1 members in wan run version 0.1.0, which differs from the operator's version
              description: Sidecars are upgraded only when their pods are recreated, which is not automatic. Gateways and VMs must be upgraded manually.
              runbook_url: RUNBOOKS/member-version-skew.md

  - name: version skew does not alert without operator metrics
    interval: 1m
    input_series:
      - series: getvpn_member_build_info{instance="gateway-1:9446", version="0.1.0"}
        values: "1x1800"
    alert_rule_test:
      - eval_time: 26h
        alertname: GetVpnMemberVersionSkew
        exp_alerts: []

  - name: an unrenewed certificate is a warning after half of its renewal window and critical after three quarters
    interval: 1m
    input_series:
      # Renewal has been due since the start of the test.
      - series: getvpn_certificate_expiry_timestamp_seconds{namespace="wan", pod="voice-ks-0", use="ike"}
        values: "12000x130"
      - series: getvpn_certificate_renewal_timestamp_seconds{namespace="wan", pod="voice-ks-0", use="ike"}
        values: "0x130"
      - series: getvpn_certificate_expiry_timestamp_seconds{namespace="wan", pod="voice-ks-1", use="ike"}
        values: "8400x130"
      - series: getvpn_certificate_renewal_timestamp_seconds{namespace="wan", pod="voice-ks-1", use="ike"}
        values: "0x130"
      # Renewal has been due for an hour, and the certificate expires in a day.
      - series: getvpn_certificate_expiry_timestamp_seconds{namespace="wan", pod="voice-ks-0", use="admin"}
        values: "86400x130"
      - series: getvpn_certificate_renewal_timestamp_seconds{namespace="wan", pod="voice-ks-0", use="admin"}
        values: "3600x130"
      # The certificate is valid for an hour and is renewed three minutes after the halfway point.
      - series: getvpn_certificate_expiry_timestamp_seconds{namespace="wan", pod="short-ks-0", use="ike"}
        values: "3600x32 5580x32 7560x32 9540x32"
      - series: getvpn_certificate_renewal_timestamp_seconds{namespace="wan", pod="short-ks-0", use="ike"}
        values: "1800x32 3780x32 5760x32 7740x32"
    alert_rule_test:
      - eval_time: 32m
        alertname: GetVpnCertificateExpiresSoon
        exp_alerts: []
      - eval_time: 2h
        alertname: GetVpnCertificateExpiresSoon
        exp_alerts:
          - exp_labels: { severity: warning, namespace: wan, pod: voice-ks-0, use: ike }
            exp_annotations:
              summary: Certificate for ike of wan/voice-ks-0 expires in 1h 20m 0s
              description: Certificate renewal is overdue, and half of the renewal window has passed.
              runbook_url: RUNBOOKS/certificate-expires-soon.md
          - exp_labels: { severity: warning, namespace: wan, pod: voice-ks-1, use: ike }
            exp_annotations:
              summary: Certificate for ike of wan/voice-ks-1 expires in 20m 0s
              description: Certificate renewal is overdue, and half of the renewal window has passed.
              runbook_url: RUNBOOKS/certificate-expires-soon.md
          - exp_labels: { severity: critical, namespace: wan, pod: voice-ks-1, use: ike }
            exp_annotations:
              summary: Certificate for ike of wan/voice-ks-1 expires in 20m 0s
              description: Certificate renewal is overdue, and three quarters of the renewal window have passed.
              runbook_url: RUNBOOKS/certificate-expires-soon.md

  - name: persistent reconcile errors and excessive status writes alert
    interval: 1m
    input_series:
      - series: getvpn_operator_reconciles_total{kind="GetVpnGroup", outcome="Api"}
        values: "0+1x40"
      - series: getvpn_operator_reconciles_total{kind="GroupMember", outcome="Success"}
        values: "0+1x40"
      - series: getvpn_operator_status_writes_total{pod="a"}
        values: "0+600x40"
    alert_rule_test:
      - eval_time: 35m
        alertname: GetVpnReconcileErrors
        exp_alerts:
          - exp_labels: { severity: warning, kind: GetVpnGroup }
            exp_annotations:
              summary: The operator keeps failing to reconcile objects of kind GetVpnGroup
              description: Changes to these objects may not have been applied.
              runbook_url: RUNBOOKS/reconcile-errors.md
      - eval_time: 35m
        alertname: GetVpnStatusWriteStorm
        exp_alerts:
          - exp_labels: { severity: warning }
            exp_annotations:
              summary: The operator writes 10 status updates per second
              description: The operator should write a status only when it changes. Excess writes put load on the API server.
              runbook_url: RUNBOOKS/status-write-storm.md

  - name: a stalled migration alerts, but traffic with outsiders does not
    interval: 1m
    input_series:
      - series: getvpn_operator_unencrypted_flows{direction="Outbound", reason="Migrating"}
        values: "0+0x60 4+0x140"
      - series: getvpn_operator_unencrypted_flows{direction="Outbound", reason="Outsider"}
        values: "9+0x200"
    alert_rule_test:
      - eval_time: 150m
        alertname: GetVpnMembersUnencrypted
      - eval_time: 190m
        alertname: GetVpnMembersUnencrypted
        exp_alerts:
          - exp_labels: { severity: warning }
            exp_annotations:
              summary: 4 flows between members are still unencrypted
              description: A migration is waiting, is paused, or was rolled back.
              runbook_url: RUNBOOKS/members-unencrypted.md

  - name: a dead path, an overdue CA and a lost namespace alert, but their lesser forms do not
    interval: 1m
    input_series:
      - series: getvpn_operator_problems{workload_namespace="front", severity="Error", reason="ProbesLost"}
        values: "1x10"
      - series: getvpn_operator_problems{workload_namespace="shop", severity="Warning", reason="ProbesLost"}
        values: "1x10"
      - series: getvpn_operator_problems{workload_namespace="keys", severity="Warning", reason="CARenewalOverdue"}
        values: "1x10"
      - series: getvpn_operator_problems{workload_namespace="other", severity="Note", reason="CAExpiresSoon"}
        values: "1x10"
      - series: getvpn_operator_problems{workload_namespace="keys", severity="Error", reason="ProtectionLost"}
        values: "1x10"
      - series: getvpn_operator_problems{workload_namespace="keys", severity="Warning", reason="NamespaceSkipped"}
        values: "1x10"
      - series: getvpn_operator_problems{workload_namespace="policy", severity="Warning", reason="StartCycle"}
        values: "1x10"
    alert_rule_test:
      - eval_time: 10m
        alertname: GetVpnPathBlocked
        exp_alerts:
          - exp_labels: { severity: critical, workload_namespace: front }
            exp_annotations:
              summary: Encrypted packets from namespace front do not arrive
              description: Members get no response to their probes, although their peers are running.
              runbook_url: RUNBOOKS/path-blocked.md
      - eval_time: 10m
        alertname: GetVpnCaExpiresSoon
        exp_alerts:
          - exp_labels: { severity: critical, workload_namespace: keys }
            exp_annotations:
              summary: The renewal of a group's CA in namespace keys is overdue
              description: All encrypted traffic stops when it expires. `kubectl getvpn diagnose -A` has the time.
              runbook_url: RUNBOOKS/certificate-expires-soon.md
      - eval_time: 10m
        alertname: GetVpnProtectionLost
        exp_alerts:
          - exp_labels: { severity: warning, workload_namespace: keys }
            exp_annotations:
              summary: A namespace has dropped out of a group in keys
              description: Its pods run unencrypted, and `unprotect` was not run. `kubectl getvpn diagnose -A` names it.
              runbook_url: RUNBOOKS/verdict.md
      - eval_time: 10m
        alertname: GetVpnNamespaceNotProtected
        exp_alerts:
          - exp_labels: { severity: warning, workload_namespace: keys }
            exp_annotations:
              summary: A namespace that the chart covers is not protected
              description: Its pods run unencrypted or cannot start. `kubectl getvpn diagnose -A` names it.
              runbook_url: RUNBOOKS/covered-namespaces.md
      - eval_time: 10m
        alertname: GetVpnStartCycle
        exp_alerts:
          - exp_labels: { severity: critical, workload_namespace: policy }
            exp_annotations:
              summary: getvpn and namespace policy need each other in order to start
              description: Add policy to the chart value `protect.except`, and unprotect it.
              runbook_url: RUNBOOKS/covered-namespaces.md

  - name: a lasting no or unknown alerts, but a migration or one killed pod does not
    interval: 1m
    input_series:
      - series: getvpn_operator_encryption_verdict{workload_namespace="shop", verdict="no"}
        values: "1x100"
      - series: getvpn_operator_encryption_verdict{workload_namespace="new", verdict="no"}
        values: "0x90 1x10"
      - series: getvpn_operator_encryption_verdict{workload_namespace="data", verdict="unknown"}
        values: "1x100"
      - series: getvpn_operator_encryption_verdict{workload_namespace="jobs", verdict="unknown"}
        values: "0x35 1x65"
    alert_rule_test:
      - eval_time: 100m
        alertname: GetVpnVerdictNo
        exp_alerts:
          - exp_labels: { severity: warning, workload_namespace: shop }
            exp_annotations:
              summary: Pods of namespace shop are not fully encrypted
              description: A selected pod ran without a member, or plaintext passed between pods in scope, within the last hour.
              runbook_url: RUNBOOKS/verdict.md
      - eval_time: 100m
        alertname: GetVpnVerdictUnknown
        exp_alerts:
          - exp_labels: { severity: warning, workload_namespace: data }
            exp_annotations:
              summary: It is unknown whether namespace data is encrypted
              description: The counts of some members keep missing.
              runbook_url: RUNBOOKS/verdict.md

  - name: a broken link alerts, but a short interruption does not
    interval: 1m
    input_series:
      - series: getvpn_operator_link_up{group="cluster", link="east"}
        values: "1x5 0x20"
      - series: getvpn_operator_link_up{group="cluster", link="north"}
        values: "1x15 0x3 1x10"
    alert_rule_test:
      - eval_time: 19m
        alertname: GetVpnLinkBroken
        exp_alerts:
          - exp_labels: { severity: warning, group: cluster, link: east }
            exp_annotations:
              summary: The link of group cluster to east is not established
              description: Traffic with that cluster may be lost or still unencrypted. Traffic within this cluster is not affected.
              runbook_url: RUNBOOKS/link-broken.md

  - name: the operator is down if its last replica fails or disappears
    interval: 1m
    input_series:
      - series: up{job="getvpn-operator", pod="operator-a"}
        values: "1x2 stale"
      - series: up{job="getvpn-operator", pod="operator-b"}
        values: "1x9 0x9 1x9 stale"
    alert_rule_test:
      - eval_time: 9m
        alertname: GetVpnOperatorDown
        exp_alerts: []
      - &operator-down
        eval_time: 13m
        alertname: GetVpnOperatorDown
        exp_alerts:
          - exp_labels: { severity: critical }
            exp_annotations:
              summary: No getvpn operator is running
              description: New member pods do not start, and certificates are not renewed.
              runbook_url: RUNBOOKS/operator-down.md
      - eval_time: 25m
        alertname: GetVpnOperatorDown
        exp_alerts: []
      - <<: *operator-down
        eval_time: 3h

  - name: a site without an operator does not miss one
    interval: 1m
    input_series:
      - series: up{job="getvpn-members", instance="gateway:9446"}
        values: "1x10"
    alert_rule_test:
      - eval_time: 10m
        alertname: GetVpnOperatorDown
        exp_alerts: []
      - eval_time: 10m
        alertname: GetVpnOperatorNoLeader
        exp_alerts: []

  - name: a lasting lack of a leader alerts, and a change of leader does not
    interval: 1m
    input_series:
      - series: getvpn_operator_leader{pod="operator-a"}
        values: "1 1 0x13"
      - series: getvpn_operator_leader{pod="operator-b"}
        values: "0 0 0 1x5 0x6"
    alert_rule_test:
      - eval_time: 2m
        alertname: GetVpnOperatorNoLeader
        exp_alerts: []
      - eval_time: 8m
        alertname: GetVpnOperatorNoLeader
        exp_alerts: []
      - eval_time: 12m
        alertname: GetVpnOperatorNoLeader
        exp_alerts:
          - exp_labels: { severity: critical }
            exp_annotations:
              summary: No replica of the getvpn operator is the leader
              description: Changes are not applied, and members receive no updates.
              runbook_url: RUNBOOKS/operator-no-leader.md

  - name: a missing agent alerts once for all operator replicas, and a restart does not
    interval: 1m
    input_series:
      - series: getvpn_operator_nodes_without_agent{pod="operator-a"}
        values: "0 1 0 0 2x6"
      - series: getvpn_operator_nodes_without_agent{pod="operator-b"}
        values: "0 1 0 0 2x6"
    alert_rule_test:
      - eval_time: 1m
        alertname: GetVpnNodeAgentMissing
        exp_alerts: []
      - eval_time: 7m
        alertname: GetVpnNodeAgentMissing
        exp_alerts:
          - exp_labels: { severity: critical }
            exp_annotations:
              summary: 2 nodes have member pods but no running node agent
              description: The member pods on these nodes drop protected traffic, and new ones do not start.
              runbook_url: RUNBOOKS/node-agent-missing.md

  - name: a feed that stays stale alerts for each namespace, and a reconnection does not
    interval: 1m
    input_series:
      - series: getvpn_member_feed_stale_seconds{namespace="shop", pod="web-0"}
        values: "0+60x10"
      - series: getvpn_member_feed_stale_seconds{namespace="shop", pod="web-1"}
        values: "0+60x10"
      - series: getvpn_member_feed_stale_seconds{namespace="shop", pod="web-2"}
        values: "0x10"
      - series: getvpn_member_feed_stale_seconds{namespace="data", pod="db-0"}
        values: "0x6 15 0 0"
    alert_rule_test:
      - eval_time: 7m
        alertname: GetVpnFeedStale
        exp_alerts:
          - exp_labels: { severity: warning, namespace: shop }
            exp_annotations:
              summary: 2 members in shop receive no updates from the operator
              description: These members use the member addresses and Services that they last received.
              runbook_url: RUNBOOKS/feed-stale.md

  - name: a member that is not ready alerts, unless it is already reported as unregistered
    interval: 1m
    input_series:
      - series: getvpn_member_ready{namespace="shop", pod="cut-off"}
        values: "1 0x9"
      - series: getvpn_member_registered{namespace="shop", pod="cut-off", group="7"}
        values: "1x10"
      - series: getvpn_member_ready{namespace="shop", pod="without-keys"}
        values: "0x10"
      - series: getvpn_member_registered{namespace="shop", pod="without-keys", group="7"}
        values: "0x10"
      - series: getvpn_member_ready{namespace="shop", pod="fine"}
        values: "0 1x9"
    alert_rule_test:
      - eval_time: 7m
        alertname: GetVpnMemberNotReady
        exp_alerts:
          - exp_labels: { severity: warning, namespace: shop, pod: cut-off }
            exp_annotations:
              summary: Member shop/cut-off is not ready
              description: Encrypted packets do not pass, although the member is running.
              runbook_url: RUNBOOKS/member-not-ready.md
