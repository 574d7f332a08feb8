//! A real Kubernetes on one machine, in namespaces of its own.
//!
//! Kubernetes' own programs, with etcd, containerd, runc and the network
//! plugins of Debian. The control plane and every node are *machines*: mount, process, network and
//! host name namespaces whose first process keeps them. Outside there are only one directory of state,
//! one of built programs, control groups and a port on the loopback address. A system containerd,
//! its images, iptables and routes are never touched.

mod certificates;
mod component;
/// Values of the chart for a cluster of this crate, as one `--set` of helm takes them.
pub const CHART_VALUES: &str = "global.imagesOnNodes=true,nodeAgent.enabled=true,nodeAgent.networkConfigurations=/var/lib/cni/net.d,nodeAgent.networkPlugins=/var/lib/cni/bin";

pub mod conda;
mod control;
pub mod down;
pub mod files;
pub mod forward;
pub mod host;
pub mod image;
pub mod kubectl;
pub mod like;
pub mod load;
mod lock;
pub mod machine;
pub mod names;
pub mod network;
mod node;
pub mod place;
pub mod programs;
pub mod record;
pub mod shape;
mod source_build;
mod standard_images;
pub mod status;
pub mod tar;
pub mod up;
pub mod volumes;
