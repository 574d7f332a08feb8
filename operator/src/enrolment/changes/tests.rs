use std::cell::Cell;

use super::*;

fn object(namespace: Option<&str>, name: &str) -> ObjectMeta {
    ObjectMeta {
        namespace: namespace.map(str::to_owned),
        name: Some(name.to_owned()),
        ..ObjectMeta::default()
    }
}

fn listening(changes: &Changes, scope: Scope) -> Listeners {
    let mut listeners = changes.listeners();
    listeners.add(scope);
    listeners
}

fn is_woken(listeners: Listeners) -> bool {
    let mut receivers = listeners.receivers.values();
    receivers.any(|it| it.has_changed().expect("a sender"))
}

#[test]
fn a_member_pod_does_not_wake_requests_that_wait_for_settings() {
    let changes = Changes::default();
    let woken = |uid: &str, role: &str| {
        let scopes = [
            Scope::Namespace("red".into()),
            Scope::Settings("red".into()),
            Scope::Pod("1".into()),
            Scope::Address([10, 0, 0, 2].into()),
        ];
        let listeners = scopes.map(|scope| listening(&changes, scope));
        let pod = serde_json::json!({
            "metadata": { "uid": uid, "labels": { labels::ROLE: role } },
            "status": { "podIP": format!("10.0.0.{uid}") },
        });
        let mut pod: Pod = serde_json::from_value(pod).expect("a pod");
        pod.metadata.namespace = Some("red".to_owned());
        changes.notify(concerned(&pod.metadata), pod_scopes(&pod));
        listeners.map(is_woken)
    };
    assert_eq!(woken("1", labels::MEMBER), [true, false, true, false]);
    assert_eq!(woken("2", labels::MEMBER), [true, false, false, true]);
    assert_eq!(woken("3", labels::KEY_SERVER), [true, true, false, false]);
}

#[test]
fn only_those_are_woken_whom_a_change_concerns() {
    let changes = Changes::default();
    let woken = |object: &ObjectMeta| {
        let listeners = ["red", "blue"].map(|it| listening(&changes, Scope::Settings(it.into())));
        changes.touch(concerned(object));
        listeners.map(is_woken)
    };
    assert_eq!(woken(&object(Some("red"), "web-0")), [true, false]);
    assert_eq!(woken(&object(Some("default"), "web-0")), [false, false]);
    assert_eq!(woken(&object(Some("default"), "kubernetes")), [true, true]);
    assert_eq!(woken(&object(None, "node-1")), [true, true]);
}

#[test]
fn a_node_wakes_members_when_it_moved_and_not_when_it_says_that_it_is_there() {
    let mut changed = node_changes();
    let mut seen = |address: &str, heard: &str| {
        let node = serde_json::from_value(serde_json::json!({
            "metadata": { "name": "node-1", "resourceVersion": heard },
            "status": {
                "addresses": [{ "type": "InternalIP", "address": address }],
                "conditions": [{ "type": "Ready", "status": "True", "lastHeartbeatTime": heard }],
            },
        }));
        changed(&Touch::Seen(Arc::new(node.expect("a node"))))
    };
    assert!(seen("192.0.2.1", "2030-01-01T00:00:00Z"));
    assert!(!seen("192.0.2.1", "2030-01-01T00:05:00Z"));
    assert!(seen("192.0.2.2", "2030-01-01T00:10:00Z"));
}

#[test]
fn a_pod_wakes_members_when_it_has_an_address_and_not_when_its_containers_start() {
    let mut changed = pod_changes();
    let mut seen = |address: &str, phase: &str, started: bool| {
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
        changed(&Touch::Seen(Arc::new(pod.expect("a pod"))))
    };
    assert!(seen("10.0.0.9", "Pending", false));
    assert!(!seen("10.0.0.9", "Running", true));
    assert!(seen("10.0.0.10", "Running", true));
    assert!(seen("10.0.0.10", "Succeeded", false));
}

#[test]
fn services_are_looked_for_once_after_each_change_and_kept_while_somebody_waits() {
    let (changes, looks) = (Changes::default(), Cell::new(0));
    let look = || {
        changes.services("red", || {
            looks.set(looks.get() + 1);
            Vec::new()
        });
        looks.get()
    };
    let waits = listening(&changes, Scope::Namespace("red".into()));
    assert_eq!([look(), look()], [1, 1]);
    changes.touch(Some("blue"));
    assert_eq!(look(), 1);
    changes.touch(Some("red"));
    assert_eq!([look(), look()], [2, 2]);
    drop(waits);
    changes.touch(Some("red"));
    assert!(changes.known().scopes.is_empty());
    assert_eq!([look(), look()], [3, 4]);
}
