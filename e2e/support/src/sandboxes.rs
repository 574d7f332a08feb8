//! The node agent's record of a pod.

/// A sandbox as release 0325cbf7 sends and stores it.
pub const RELEASED_SANDBOX: &str = r#"{"id":"cni-1","pod":{"namespace":"shop","name":"web-0","uid":"7"},"network":"/run/netns/cni-1","addresses":["10.1.0.3","fd00::3"],"member":{"interfaces":["eth0"],"failureMode":"FailClosed","log":"info"}}"#;
/// The same sandbox in the current encoding. Release 0325cbf7 ignores the added field.
pub const CURRENT_SANDBOX: &str = r#"{"id":"cni-1","pod":{"namespace":"shop","name":"web-0","uid":"7"},"network":"/run/netns/cni-1","addresses":["10.1.0.3","fd00::3"],"member":{"interfaces":["eth0"],"failureMode":"FailClosed","log":"info"},"was_running":false}"#;
