{{- include "getvpn.addDefaults" . -}}
{{- if .Values.nodeAgent.enabled }}
{{- if .Values.watchNamespaces }}
{{- fail "nodeAgent.enabled: agents serve the pods of all namespaces; leave watchNamespaces empty" }}
{{- end }}
{{- $priorityClass := .Values.nodeAgent.priorityClassName | default "system-node-critical" }}
{{- include "getvpn.priorityQuota" (list . "getvpn-node-agent" "getvpn.nodeAgentMetadata" $priorityClass) }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: getvpn-node-agent
  namespace: {{ .Release.Namespace }}
  {{- include "getvpn.nodeAgentMetadata" . | nindent 2 }}
automountServiceAccountToken: false
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: getvpn-node-agent
  namespace: {{ .Release.Namespace }}
  {{- include "getvpn.nodeAgentMetadata" . | nindent 2 }}
spec:
  # Start the new agent before stopping the old one, so that the running members can be handed over.
  updateStrategy:
    rollingUpdate:
      maxSurge: 1
      maxUnavailable: 0
  selector:
    matchLabels:
      {{- include "getvpn.nodeAgentSelector" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "getvpn.nodeAgentSelector" . | nindent 8 }}
        getvpn.dev/role: node-agent
        app.kubernetes.io/part-of: getvpn
        app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
        {{- with .Values.commonLabels }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      annotations:
        # Member pods need their agent while Cluster Autoscaler drains the node.
        cluster-autoscaler.kubernetes.io/enable-ds-eviction: "false"
    spec:
      serviceAccountName: getvpn-node-agent
      # On shutdown, the agent checks whether its DaemonSet still exists. It removes the CNI plugin on uninstall and
      # keeps the plugin during an upgrade.
      automountServiceAccountToken: true
      # The agent edits the node's conntrack table to keep the connections of running pods open. It listens on no port.
      hostNetwork: true
      enableServiceLinks: false
      priorityClassName: {{ $priorityClass }}
      # A deleted agent keeps its members until its replacement takes them over, which needs the key servers.
      terminationGracePeriodSeconds: 600
      {{- with .Values.global.imagePullSecrets }}
      imagePullSecrets:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      containers:
        - name: agent
          image: {{ include "getvpn.image" (list . .Values.groupMember.image) }}
          imagePullPolicy: {{ include "getvpn.pullPolicy" (list . .Values.groupMember.image) }}
          args:
            - node-agent
            - --network-configurations=/host/cni/net.d
            - --network-plugins=/host/cni/bin
            - --log-format=json
          {{- if not .Values.nodeAgent.fixedCpuWeight }}
          env:
            - name: GETVPN_CGROUPS
              value: /host/cgroup
            - name: GETVPN_AGENT_UID
              valueFrom:
                fieldRef:
                  fieldPath: metadata.uid
            - name: GETVPN_AGENT_CPU
              valueFrom:
                resourceFieldRef:
                  resource: requests.cpu
                  divisor: 1m
          {{- end }}
          # Probe often only at startup, because each exec probe costs the container runtime about 50 ms of CPU time.
          startupProbe:
            exec:
              command:
                - /gm-sidecar
                - node-agent
                - --check
            periodSeconds: 1
            timeoutSeconds: 5
            # The agent may be waiting for the network plugin, so restarting it would not help.
            failureThreshold: 86400
          readinessProbe:
            exec:
              command:
                - /gm-sidecar
                - node-agent
                - --check
            periodSeconds: 15
            failureThreshold: 2
            timeoutSeconds: 5
          {{- with .Values.nodeAgent.resources }}
          resources:
            {{- toYaml . | nindent 12 }}
          {{- end }}
          securityContext:
            runAsUser: 0
            runAsGroup: 0
            runAsNonRoot: false
            privileged: false
            readOnlyRootFilesystem: true
            capabilities:
              drop:
                - ALL
              # The agent needs SYS_ADMIN to enter pod network namespaces, and SYS_NICE for the members' CPU weights. The
              # others let it give each member its own user. Members keep only NET_ADMIN and NET_RAW.
              add:
                - CHOWN
                - DAC_OVERRIDE
                - KILL
                - NET_ADMIN
                - NET_RAW
                - SETGID
                - SETUID
                - SYS_ADMIN
                {{- if not .Values.nodeAgent.fixedCpuWeight }}
                - SYS_NICE
                {{- end }}
            seccompProfile:
              type: RuntimeDefault
            {{- with .Values.nodeAgent.seLinuxOptions }}
            seLinuxOptions:
              {{- toYaml . | nindent 14 }}
            {{- end }}
          volumeMounts:
            - name: enrolment
              mountPath: /run/getvpn/enrolment
              readOnly: true
            - name: members
              mountPath: /run/getvpn/node
            - name: tun
              mountPath: /dev/net/tun
            - name: network-configurations
              mountPath: /host/cni/net.d
            - name: network-plugins
              mountPath: /host/cni/bin
            {{- if not .Values.nodeAgent.fixedCpuWeight }}
            - name: cgroups
              mountPath: /host/cgroup
            {{- end }}
            # Container runtimes refer to network namespaces under either /run/netns or /var/run/netns.
            - name: networks
              mountPath: /run/netns
              mountPropagation: HostToContainer
              readOnly: true
            - name: networks
              mountPath: /var/run/netns
              mountPropagation: HostToContainer
              readOnly: true
            {{- $netns := .Values.nodeAgent.networkNamespaces | default "/run/netns" | clean }}
            {{- if not (has $netns (list "/run/netns" "/var/run/netns")) }}
            - name: networks
              mountPath: {{ $netns }}
              mountPropagation: HostToContainer
              readOnly: true
            {{- end }}
      volumes:
        - name: enrolment
          projected:
            defaultMode: 0400
            sources:
              - serviceAccountToken:
                  audience: getvpn.dev/enrolment
                  expirationSeconds: 3600
                  path: token
              - configMap:
                  name: getvpn-enrolment
        - name: members
          hostPath:
            path: /run/getvpn/node
            type: DirectoryOrCreate
        - name: tun
          hostPath:
            path: /dev/net/tun
            type: CharDevice
        - name: network-configurations
          hostPath:
            path: {{ include "getvpn.cniDirectory" (list . "networkConfigurations") }}
            type: DirectoryOrCreate
        - name: network-plugins
          hostPath:
            path: {{ include "getvpn.cniDirectory" (list . "networkPlugins") }}
            type: DirectoryOrCreate
        {{- if not .Values.nodeAgent.fixedCpuWeight }}
        - name: cgroups
          hostPath:
            path: /sys/fs/cgroup
            type: Directory
        {{- end }}
        - name: networks
          hostPath:
            path: {{ $netns }}
            type: DirectoryOrCreate
      {{- include "getvpn.nodeSelector" .Values.nodeAgent.nodeSelector | nindent 6 }}
      {{- with .Values.nodeAgent.tolerations }}
      tolerations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
{{- end }}
