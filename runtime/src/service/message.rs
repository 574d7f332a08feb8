//! A catalog of the operational events that a binary reports to administrators.
//!
//! Each binary declares and documents its events with [`messages!`](crate::messages).
//! [`log_event!`](crate::log_event) logs an event with its code and counts it, and
//! [`EventCountCollector`] exports the counts. `docs/reference/messages.md` is generated from the
//! same declarations, so every event is documented.

use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;

/// The severity of an event, which is also its log level.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Severity {
    /// A failure that requires action from an administrator.
    Error,
    Warning,
    /// A normal state change.
    Info,
    /// A frequent event, logged only at debug level.
    Debug,
}

/// The catalog entry of one event that a binary can log.
#[derive(Debug)]
pub struct Message {
    /// A stable identifier for log filters and alerts.
    pub code: &'static str,
    /// The event's severity and log level.
    pub severity: Severity,
    /// The log message.
    pub text: &'static str,
    /// The recommended action or an explanation of the log fields, in Markdown. May be empty.
    pub advice: &'static str,
    /// The equivalent Cisco syslog messages and CISCO-GDOI-MIB notifications, in Markdown.
    pub cisco: &'static str,
    /// The equivalent Kubernetes Event or condition, in Markdown.
    pub kubernetes: &'static str,
    #[doc(hidden)]
    pub occurrences: EventCounter,
}

impl Message {
    /// Increments the event's counter. [`log_event!`](crate::log_event) calls this automatically.
    pub fn count(&self) {
        self.occurrences.0.fetch_add(1, Ordering::Relaxed);
    }
}

/// The number of times that an event has occurred since the process started.
#[derive(Debug)]
pub struct EventCounter(AtomicU64);

impl EventCounter {
    #[doc(hidden)]
    pub const fn zero() -> Self {
        Self(AtomicU64::new(0))
    }
}

/// A Prometheus collector that exports event counts as `events_total`, labelled by `code`.
#[derive(Debug)]
pub struct EventCountCollector(pub &'static [&'static Message]);

impl Collector for EventCountCollector {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let help = "Events, by their code in the log";
        let mut metric = encoder.encode_descriptor("events", help, None, MetricType::Counter)?;
        for message in self.0 {
            let count = ConstCounter::new(message.occurrences.0.load(Ordering::Relaxed));
            count.encode(metric.encode_family(&[("code", message.code)])?)?;
        }
        Ok(())
    }
}

/// Declares the events of a binary: a static [`Message`] for each event, and the list `ALL`.
///
/// ```
/// use runtime::message::Severity;
///
/// runtime::messages! {
///     DOOR_OPENED {
///         code: "door_opened",
///         severity: Severity::Info,
///         text: "the door was opened",
///         advice: "",
///         cisco: "",
///         kubernetes: "",
///     }
/// }
/// runtime::log_event!(&DOOR_OPENED, side = "front");
/// assert_eq!(ALL.len(), 1);
/// ```
#[macro_export]
macro_rules! messages {
    ($($name:ident { $($field:ident: $value:expr,)* })*) => {
        $(
            #[doc = concat!("The event `", stringify!($name), "`.")]
            pub static $name: $crate::message::Message = $crate::message::Message {
                $($field: $value,)*
                occurrences: $crate::message::EventCounter::zero(),
            };
        )*

        /// All events that this binary can log.
        pub static ALL: &[&$crate::message::Message] = &[$(&$name),*];
    };
}

/// Logs an event with its code and increments its counter. Additional fields use the syntax of
/// `tracing::info!`.
#[macro_export]
macro_rules! log_event {
    ($message:expr $(, $($fields:tt)*)?) => {{
        let message: &$crate::message::Message = $message;
        message.count();
        match message.severity {
            $crate::message::Severity::Error => {
                $crate::tracing::error!({ code = message.code, $($($fields)*)? }, "{}", message.text)
            }
            $crate::message::Severity::Warning => {
                $crate::tracing::warn!({ code = message.code, $($($fields)*)? }, "{}", message.text)
            }
            $crate::message::Severity::Info => {
                $crate::tracing::info!({ code = message.code, $($($fields)*)? }, "{}", message.text)
            }
            $crate::message::Severity::Debug => {
                $crate::tracing::debug!({ code = message.code, $($($fields)*)? }, "{}", message.text)
            }
        }
    }};
}

#[cfg(test)]
#[allow(
    unreachable_pub,
    reason = "`messages!` generates public statics, which tests do not export"
)]
mod tests {
    use std::io::{Read as _, Seek as _};
    use std::sync::Arc;

    use prometheus_client::registry::Registry;

    use super::*;

    crate::messages! {
        OPENED {
            code: "opened",
            severity: Severity::Warning,
            text: "the door was opened",
            advice: "Close it.",
            cisco: "",
            kubernetes: "",
        }
        CLOSED {
            code: "closed",
            severity: Severity::Debug,
            text: "it is closed again",
            advice: "",
            cisco: "",
            kubernetes: "",
        }
        BURNT {
            code: "burnt",
            severity: Severity::Error,
            text: "it is gone",
            advice: "",
            cisco: "",
            kubernetes: "",
        }
    }

    #[test]
    fn event_is_logged_with_code_and_counted_even_if_filtered() {
        let file = Arc::new(tempfile::tempfile().expect("a file"));
        let subscriber = tracing_subscriber::fmt()
            .with_writer(Arc::clone(&file))
            .with_ansi(false)
            .with_max_level(tracing::Level::INFO)
            .finish();
        tracing::subscriber::with_default(subscriber, || {
            crate::log_event!(&OPENED, side = "front", steps = 3);
            crate::log_event!(&CLOSED);
            crate::log_event!(&CLOSED);
        });
        let mut lines = String::new();
        let mut file = &*file;
        file.rewind().expect("the beginning");
        file.read_to_string(&mut lines).expect("lines");
        assert_eq!(lines.lines().count(), 1, "{lines}");
        let expected = "the door was opened code=\"opened\" side=\"front\" steps=3\n";
        assert!(lines.contains(" WARN ") && lines.ends_with(expected), "{lines}");

        let mut registry = Registry::with_prefix("house");
        registry.register_collector(Box::new(EventCountCollector(ALL)));
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &registry).expect("encodes");
        for (code, count) in [("opened", 1), ("closed", 2), ("burnt", 0)] {
            let sample = format!("house_events_total{{code=\"{code}\"}} {count}\n");
            assert!(text.contains(&sample), "{text}");
        }
    }
}
