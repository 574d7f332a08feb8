//! Publishes Kubernetes Events on user resources.

use kube::runtime::events::{Event, EventType, Recorder, Reporter};
use kube::{Client, ResourceExt};
use runtime::message::{Message, Severity};

use crate::k8s::kube_requests::StaticResource;

/// The `reportingController` of the operator's Events.
const REPORTING_CONTROLLER: &str = "getvpn.dev/operator";
/// Maximum length of an Event note in bytes, within the API server's limit.
const MAX_NOTE_LEN: usize = 1000;

/// Publishes Kubernetes Events. The process shares one instance, so that duplicates increment a
/// count instead of creating new Events.
#[derive(Clone)]
pub struct EventPublisher {
    recorder: Recorder,
}

impl EventPublisher {
    /// Creates a publisher. `instance` is the operator's pod name, used as each Event's
    /// `reportingInstance`.
    pub fn new(client: Client, instance: &str) -> Self {
        let reporter = Reporter {
            controller: REPORTING_CONTROLLER.to_owned(),
            instance: Some(instance.to_owned()),
        };
        Self { recorder: Recorder::new(client, reporter) }
    }

    /// Logs `message` and publishes it as an Event on `object`. `action` names the operator's
    /// activity in one word.
    pub async fn log_and_publish(
        &self,
        object: &impl StaticResource,
        message: &'static Message,
        action: &str,
        note: &str,
    ) {
        let namespace = object.namespace().unwrap_or_default();
        let name = object.name_any();
        let object_name = format!("{namespace}/{name}");
        runtime::log_event!(message, object = object_name, note);
        self.publish(object, message, action, note).await;
    }

    /// Publishes `message` as a Kubernetes Event on `object`, without logging the message. Events
    /// are best effort, so API errors only cause a warning.
    pub async fn publish(
        &self,
        object: &impl StaticResource,
        message: &'static Message,
        action: &str,
        note: &str,
    ) {
        let event = Event {
            type_: match message.severity {
                Severity::Error | Severity::Warning => EventType::Warning,
                Severity::Info | Severity::Debug => EventType::Normal,
            },
            reason: message.code.to_owned(),
            action: action.to_owned(),
            note: Some(truncate_event_note(note)),
            secondary: None,
        };
        // The kube-rs recorder merges Events that differ only in their text. Add the resource
        // version to the object reference, so that an Event about a changed object is not merged
        // into an earlier Event.
        let mut reference = object.object_ref(&());
        reference.resource_version = object.meta().resource_version.clone();
        if let Err(error) = self.recorder.publish(&event, &reference).await {
            tracing::warn!(%error, reason = message.code, "cannot write an Event");
        }
    }
}

fn truncate_event_note(note: &str) -> String {
    note[..note.floor_char_boundary(MAX_NOTE_LEN)].to_owned()
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use axum::{Json, Router};
    use http::Method;
    use serde_json::{Value, json};

    use super::*;
    use crate::messages::POLICY_REJECTED;
    use crate::test_support::fixtures::group;

    #[tokio::test]
    async fn deduplicates_events_only_for_unchanged_object() {
        let methods: Arc<Mutex<Vec<Method>>> = Arc::default();
        let seen = methods.clone();
        let handler = move |method: Method, Json(event): Json<Value>| {
            seen.lock().expect("no panic").push(method);
            async move { Json(event) }
        };
        let router: Router = Router::new().fallback(handler);
        let events = EventPublisher::new(Client::new(router, "default"), "operator-0");
        let mut group = group("wan", &json!({ "groupID": 1, "keyServers": {} }));
        for version in ["1", "1", "2"] {
            group.metadata.resource_version = Some(version.to_owned());
            let message = &POLICY_REJECTED;
            events.publish(&group, message, "Validate", "why").await;
        }
        let methods = methods.lock().expect("no panic").clone();
        assert_eq!(methods, [Method::POST, Method::PATCH, Method::POST]);
    }

    #[test]
    fn truncates_long_note_at_char_boundary() {
        let note = format!("{}é tail", "x".repeat(MAX_NOTE_LEN - 1));
        assert_eq!(truncate_event_note(&note), "x".repeat(MAX_NOTE_LEN - 1));
        assert_eq!(truncate_event_note("short"), "short");
    }
}
