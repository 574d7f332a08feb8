use std::cell::Cell;

use super::*;

fn object(namespace: Option<&str>, name: &str) -> ObjectMeta {
    ObjectMeta {
        namespace: namespace.map(str::to_owned),
        name: Some(name.to_owned()),
        ..ObjectMeta::default()
    }
}

fn subscribe_to(changes: &ChangeNotifier, scope: ChangeScope) -> ChangeSubscription {
    let mut listeners = changes.new_subscription();
    listeners.subscribe(scope);
    listeners
}

fn is_woken(listeners: ChangeSubscription) -> bool {
    let mut receivers = listeners.receivers.values();
    receivers.any(|it| it.has_changed().expect("a sender"))
}

#[test]
fn member_pod_does_not_wake_settings_subscribers() {
    let changes = ChangeNotifier::default();
    let woken = |uid: &str, role: &str| {
        let scopes = [
            ChangeScope::Namespace("red".into()),
            ChangeScope::Settings("red".into()),
            ChangeScope::Pod("1".into()),
            ChangeScope::Address([10, 0, 0, 2].into()),
        ];
        let listeners = scopes.map(|scope| subscribe_to(&changes, scope));
        let pod = serde_json::json!({
            "metadata": { "uid": uid, "labels": { labels::ROLE_LABEL: role } },
            "status": { "podIP": format!("10.0.0.{uid}") },
        });
        let mut pod: Pod = serde_json::from_value(pod).expect("a pod");
        pod.metadata.namespace = Some("red".to_owned());
        changes.notify(
            affected_namespace(&pod.metadata),
            scopes_affected_by_pod(&pod),
        );
        listeners.map(is_woken)
    };
    assert_eq!(woken("1", labels::ROLE_MEMBER), [true, false, true, false]);
    assert_eq!(woken("2", labels::ROLE_MEMBER), [true, false, false, true]);
    assert_eq!(
        woken("3", labels::ROLE_KEY_SERVER),
        [true, true, false, false]
    );
}

#[test]
fn change_wakes_only_affected_namespaces() {
    let changes = ChangeNotifier::default();
    let woken = |object: &ObjectMeta| {
        let listeners =
            ["red", "blue"].map(|it| subscribe_to(&changes, ChangeScope::Settings(it.into())));
        changes.notify_settings_changed(affected_namespace(object));
        listeners.map(is_woken)
    };
    assert_eq!(woken(&object(Some("red"), "web-0")), [true, false]);
    assert_eq!(woken(&object(Some("default"), "web-0")), [false, false]);
    assert_eq!(woken(&object(Some("default"), "kubernetes")), [true, true]);
    assert_eq!(woken(&object(None, "node-1")), [true, true]);
}

#[test]
fn node_address_change_wakes_members_but_heartbeat_does_not() {
    let mut changed = node_change_filter();
    let mut is_relevant = |address: &str, heartbeat: &str| {
        let node = serde_json::from_value(serde_json::json!({
            "metadata": { "name": "node-1", "resourceVersion": heartbeat },
            "status": {
                "addresses": [{ "type": "InternalIP", "address": address }],
                "conditions": [{ "type": "Ready", "status": "True", "lastHeartbeatTime": heartbeat }],
            },
        }));
        changed(&WatchEvent::Applied(Arc::new(node.expect("a node"))))
    };
    assert!(is_relevant("192.0.2.1", "2030-01-01T00:00:00Z"));
    assert!(!is_relevant("192.0.2.1", "2030-01-01T00:05:00Z"));
    assert!(is_relevant("192.0.2.2", "2030-01-01T00:10:00Z"));
}

#[test]
fn pod_address_change_wakes_members_but_container_start_does_not() {
    let mut changed = pod_change_filter();
    let mut is_relevant = |address: &str, phase: &str, started: bool| {
        let pod = serde_json::from_value(serde_json::json!({
            "metadata": { "namespace": "wan", "name": "web-0", "uid": "1" },
            "status": {
                "phase": phase,
                "podIP": address,
                "containerStatuses": [{
                    "name": "web", "image": "", "imageID": "", "restartCount": 0, "ready": started,
                }],
            },
        }));
        changed(&WatchEvent::Applied(Arc::new(pod.expect("a pod"))))
    };
    assert!(is_relevant("10.0.0.9", "Pending", false));
    assert!(!is_relevant("10.0.0.9", "Running", true));
    assert!(is_relevant("10.0.0.10", "Running", true));
    assert!(is_relevant("10.0.0.10", "Succeeded", false));
}

#[test]
fn services_are_cached_between_changes_while_subscribed() {
    let (changes, lookups) = (ChangeNotifier::default(), Cell::new(0));
    let lookup = || {
        changes.cached_services("red", || {
            lookups.set(lookups.get() + 1);
            Vec::new()
        });
        lookups.get()
    };
    let subscription = subscribe_to(&changes, ChangeScope::Namespace("red".into()));
    assert_eq!([lookup(), lookup()], [1, 1]);
    changes.notify_settings_changed(Some("blue"));
    assert_eq!(lookup(), 1);
    changes.notify_settings_changed(Some("red"));
    assert_eq!([lookup(), lookup()], [2, 2]);
    drop(subscription);
    changes.notify_settings_changed(Some("red"));
    assert!(changes.lock_state().scopes.is_empty());
    assert_eq!([lookup(), lookup()], [3, 4]);
}
