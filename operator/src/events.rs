//! Publishes Kubernetes Events on user resources.

use kube::runtime::events::{Event, EventType, Recorder, Reporter};
use kube::{Client, ResourceExt};
use runtime::message::{Message, Severity};

use crate::kube_requests::Kind;

/// The `reportingController` of the operator's Events.
const CONTROLLER: &str = "getvpn.dev/operator";
/// Maximum length of an Event note in bytes, within the API server's limit.
const LONGEST_NOTE: usize = 1000;

/// Publishes Kubernetes Events. The process shares one instance, so that duplicates increment a
/// count instead of creating new Events.
#[derive(Clone)]
pub struct Events {
    recorder: Recorder,
}

impl Events {
    /// Creates a publisher that reports as the operator pod `instance`.
    pub fn new(client: Client, instance: &str) -> Self {
        let reporter = Reporter {
            controller: CONTROLLER.to_owned(),
            instance: Some(instance.to_owned()),
        };
        Self {
            recorder: Recorder::new(client, reporter),
        }
    }

    /// Logs `message` and publishes it as an Event on `object`. `action` names the operator's
    /// activity in one word.
    pub async fn emit(
        &self,
        object: &impl Kind,
        message: &'static Message,
        action: &str,
        note: &str,
    ) {
        let (namespace, name) = (object.namespace().unwrap_or_default(), object.name_any());
        let object_name = format!("{namespace}/{name}");
        runtime::tell!(message, object = object_name, note);
        self.publish(object, message, action, note).await;
    }

    /// Publishes an Event on `object` for a message that was already logged. A failure is only
    /// logged, because nothing depends on Events.
    pub async fn publish(
        &self,
        object: &impl Kind,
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
            note: Some(shorten(note)),
            secondary: None,
        };
        // The recorder treats Events that differ only in their note as duplicates. Include the
        // resource version, so that a new note on a changed object is not lost.
        let mut about = object.object_ref(&());
        about.resource_version = object.meta().resource_version.clone();
        if let Err(error) = self.recorder.publish(&event, &about).await {
            tracing::warn!(%error, reason = message.code, "cannot write an Event");
        }
    }
}

fn shorten(note: &str) -> String {
    note[..note.floor_char_boundary(LONGEST_NOTE)].to_owned()
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use axum::{Json, Router};
    use http::Method;
    use serde_json::{Value, json};

    use super::*;
    use crate::fixtures::group;
    use crate::messages::POLICY_REJECTED;

    #[tokio::test]
    async fn only_what_is_said_again_of_an_unchanged_object_is_a_repeat() {
        let asked: Arc<Mutex<Vec<Method>>> = Arc::default();
        let seen = asked.clone();
        let answer = move |method: Method, Json(event): Json<Value>| {
            seen.lock().expect("no panic").push(method);
            async move { Json(event) }
        };
        let router: Router = Router::new().fallback(answer);
        let events = Events::new(Client::new(router, "default"), "operator-0");
        let mut group = group("wan", &json!({ "groupID": 1, "keyServers": {} }));
        for version in ["1", "1", "2"] {
            group.metadata.resource_version = Some(version.to_owned());
            let message = &POLICY_REJECTED;
            events.publish(&group, message, "Validate", "why").await;
        }
        let asked = asked.lock().expect("no panic").clone();
        assert_eq!(asked, [Method::POST, Method::PATCH, Method::POST]);
    }

    #[test]
    fn a_long_note_is_cut_between_characters() {
        let note = format!("{}é tail", "x".repeat(LONGEST_NOTE - 1));
        assert_eq!(shorten(&note), "x".repeat(LONGEST_NOTE - 1));
        assert_eq!(shorten("short"), "short");
    }
}
