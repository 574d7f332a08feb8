//! Names, paths and environment variables shared by the injector and the sidecar.

/// Audience of the projected service-account token that a member presents.
pub const TOKEN_AUDIENCE: &str = "getvpn.dev/enrolment";

/// Name of the sidecar container.
pub const CONTAINER: &str = "getvpn";

/// Path of the binary in the sidecar image.
pub const PROGRAM: &str = "/gm-sidecar";

/// Command-line arguments of the sidecar. The `pod` subcommand gets its configuration from
/// environment variables and from the operator.
pub const ARGUMENTS: [&str; 1] = ["pod"];

/// Sidecar subcommand for the kubelet's health probes. Takes one argument: `startup`, `ready` or
/// `live`.
pub const PROBE: &str = "probe";

/// Sidecar subcommand that turns encryption off in its pod for good. It exits successfully once the
/// firewall rules and routes are gone.
pub const RELEASE_SUBCOMMAND: &str = "release";

/// Namespace label that `kubectl getvpn unprotect --now` sets. Node agents remove the members of
/// all pods in such a namespace. The value identifies the release.
pub const RELEASED_LABEL: &str = "getvpn.dev/released";

/// Reason of the Event in which a node agent confirms that it released a pod. The Event has the
/// same [`RELEASED_LABEL`] as the namespace.
pub const RELEASED_EVENT_REASON: &str = "Released";

/// Port at which the member serves its metrics.
pub const METRICS_PORT: u16 = 9446;

/// Name of [`METRICS_PORT`] in the pod.
pub const METRICS_PORT_NAME: &str = "getvpn-metrics";

/// Path of the TUN clone device.
pub const TUN_DEVICE: &str = "/dev/net/tun";

/// The sidecar's exit message when [`TUN_DEVICE`] is missing. The operator diagnoses the failure by
/// searching the container's termination message for this text.
pub const NO_TUN_DEVICE: &str = "there is no /dev/net/tun";

/// Directory with the files that a member needs to enrol, that is, to fetch its certificates and
/// configuration from the operator: [`TOKEN_FILE`], [`TRUST_FILE`], [`ENDPOINT_FILE`] and
/// [`SERVER_NAME_FILE`].
pub const ENROLMENT_DIRECTORY: &str = "/run/getvpn/enrolment";

/// File with the pod's service account token, whose audience is [`TOKEN_AUDIENCE`]. The kubelet
/// renews the token.
pub const TOKEN_FILE: &str = "token";

/// File with the PEM CA bundle for verifying the enrolment endpoint.
pub const TRUST_FILE: &str = "ca.crt";

/// File with the `address:port` of the enrolment endpoint. It holds an IP address so that enrolment
/// does not depend on DNS.
pub const ENDPOINT_FILE: &str = "endpoint";

/// File that holds the expected TLS server name of the enrolment endpoint.
pub const SERVER_NAME_FILE: &str = "serverName";

/// Name of the ConfigMap that provides the enrolment endpoint's address, server name and CA bundle.
/// Every namespace with injection enabled has one.
pub const ENROLMENT_CONFIG_MAP: &str = "getvpn-enrolment";

/// In-memory directory for the member's key, certificates, configuration and control socket.
pub const STATE_DIRECTORY: &str = "/run/getvpn/state";

/// Mount directory for pre-shared key Secrets. Each group's key is at `<group>/key`.
pub const PRE_SHARED_KEY_DIRECTORY: &str = "/run/getvpn/pre-shared-keys";

/// Name of the Secret entry that holds a group's hex-encoded pre-shared key. Pods mount only this
/// entry. The mounted file has the same name.
pub const PRE_SHARED_KEY_ENTRY: &str = "key";

/// Name of the PEM file that holds the member's certificate chain. Stored in a per-group
/// subdirectory of [`STATE_DIRECTORY`].
pub const CHAIN_FILE: &str = "chain.pem";

/// Name of the PEM CA bundle for verifying key servers. Stored in each group's directory.
pub const GROUP_TRUST_FILE: &str = "trust.pem";

/// File in [`STATE_DIRECTORY`] with the member's PEM private key, which is used for all groups.
pub const KEY_FILE: &str = "member.key";

/// File name of the member's control socket in [`STATE_DIRECTORY`].
pub const CONTROL_SOCKET_FILE: &str = "control.sock";

/// The value of `name` in the member configuration of every pod. A member derives the names of its
/// kernel objects from this value. A fixed value is safe, because each pod runs only one member.
pub const MEMBER_NAME: &str = "pod";

/// Unprivileged local UDP port that the member uses for registration and rekeys.
pub const IKE_PORT: u16 = 10_848;

/// UDP port on which members announce themselves to each other and probe the encrypted path.
pub const HELLO_PORT: u16 = 10_849;

/// Start of the names of the `bypass` flows that the preset `KubeletProbes` expands to.
pub const KUBELET_PROBES_FLOW_PREFIX: &str = "preset.kubelet-probes";

/// Preferred source and destination port of connectivity probes. Servers rarely use it, and it is
/// outside the kernel's default ephemeral range.
pub const PROBE_PORT: u16 = 61_009;

/// Standard UDP port for registration (RFC 6407 §2.2). Some third-party key servers might send
/// rekeys only to this port.
pub const STANDARD_IKE_PORT: u16 = 848;

/// Name of the TUN device.
pub const TUN_NAME: &str = "getvpn0";

/// Environment variable with the pod's name.
pub const POD_NAME: &str = "GETVPN_POD_NAME";

/// Environment variable with the pod's namespace.
pub const POD_NAMESPACE: &str = "GETVPN_POD_NAMESPACE";

/// Environment variable with the pod's `metadata.uid`. Set if the member is a process of the node
/// agent rather than a sidecar (see [`crate::node_member`]).
pub const POD_UID: &str = "GETVPN_POD_UID";

/// Environment variable with the pod's IP addresses, separated by commas. Set if the member is a
/// process of the node agent rather than a sidecar.
pub const POD_ADDRESSES: &str = "GETVPN_POD_ADDRESSES";

/// Environment variable that overrides [`STATE_DIRECTORY`]. Set if the member is a process of the
/// node agent rather than a sidecar.
pub const STATE: &str = "GETVPN_STATE";

/// Environment variable with the number of seconds that the startup probe waits for the member.
pub const STARTUP_WAIT_SECONDS: &str = "GETVPN_STARTUP_WAIT_SECONDS";

/// Environment variable with the protected interfaces, separated by commas.
pub const INTERFACES: &str = "GETVPN_INTERFACES";

/// Environment variable with the failure mode (`FailClosed` or `FailOpen`) that applies until the
/// configuration arrives.
pub const FAILURE_MODE: &str = "GETVPN_FAILURE_MODE";

/// Environment variable that pins the CAs of the operator's enrolment endpoint, as comma-separated
/// SHA-256 fingerprints in hex.
///
/// If it is unset, the member trusts every CA in [`TRUST_FILE`]. That is less safe, because anyone
/// who can write ConfigMaps can change that file.
pub const OPERATOR_CA_FINGERPRINTS: &str = "GETVPN_OPERATOR_AUTHORITIES";

#[doc(hidden)]
#[deprecated(since = "0.2.0", note = "renamed to `OPERATOR_CA_FINGERPRINTS`")]
pub const OPERATOR_AUTHORITIES: &str = OPERATOR_CA_FINGERPRINTS;

/// Environment variable that sets the expected TLS server name of the enrolment endpoint. Overrides
/// [`SERVER_NAME_FILE`].
pub const OPERATOR_NAME: &str = "GETVPN_OPERATOR_NAME";

/// The end of every [`identity`].
pub const IDENTITY_SUFFIX: &str = ".member.getvpn";

/// Returns the IKE identity (RFC 7296 §3.5, ID_FQDN) of a pod's member.
#[must_use]
pub fn identity(pod: &str, namespace: &str) -> String {
    format!("{pod}.{namespace}{IDENTITY_SUFFIX}")
}

/// Returns the IKE identity (ID_FQDN) that all key servers in a StatefulSet share.
#[must_use]
pub fn key_server_identity(stateful_set: &str, namespace: &str) -> String {
    format!("{stateful_set}.{namespace}.keyserver.getvpn")
}
