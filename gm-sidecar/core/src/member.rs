//! The group member's control plane: registration, key lifecycle and policy merging.
//!
//! This module performs no I/O. The caller supplies events, the current time and randomness. The
//! caller also manages sockets, firewall rules and routes.
//!
//! * [`group_member`] manages all of a member's groups. [`membership`] manages one group.
//! * [`traffic_plan`] describes the kernel configuration that the groups need. [`crate::DataPlane`]
//!   describes their ESP configuration.
//! * [`event`] and [`GroupReport`] supply logs, metrics and status.
//! * [`jitter`] randomizes timers so that members do not all act at once.

mod active_access_list;
mod capabilities;
mod clock_skew;
pub mod event;
pub mod flow;
pub mod group_member;
pub mod host_presets;
pub mod jitter;
pub mod membership;
mod policy;
mod pseudotime;
mod scope;
pub mod settings;
mod traffic_keys;
pub mod traffic_plan;

pub use crds::member_report::{DropSourceReport, GroupReport, KeyPhase, TrafficKeyReport};
pub use event::{FailureKind, MemberEvent, MemberEventKind, RegistrationReason};
pub use group_member::{GroupMember, ReconfigureOutcome};
pub use membership::Membership;
pub use settings::{GdoiIdentities, GroupSettings, Protocol, RetryTiming};
pub use traffic_keys::SaUsage;
pub use traffic_plan::TrafficPlan;
