//! Runs a real Kubernetes cluster on one host, isolated in Linux namespaces.
//!
//! The cluster uses the upstream Kubernetes binaries with Debian's etcd, containerd, runc and CNI
//! plugins. The control plane and each node is a *machine*: a set of mount, PID, network and UTS
//! namespaces kept alive by an init process. On the host, the cluster uses only a state directory,
//! a binary cache, cgroups and a loopback port. The host's containerd, images, iptables rules and
//! routes are never modified.

mod certificates;
mod component;
/// Chart values required on the test cluster, formatted as one `helm --set` argument.
pub const CHART_VALUES: &str = "global.imagesOnNodes=true,nodeAgent.enabled=true,nodeAgent.networkConfigurations=/var/lib/cni/net.d,nodeAgent.networkPlugins=/var/lib/cni/bin";
/// The image with the real programs that the soak test and the benchmark run.
pub const APPLICATION_IMAGE: &str = "getvpn/application:1";

pub mod addresses;
pub mod binaries;
pub mod conda;
mod control_plane;
mod crun;
pub mod down;
pub mod files;
pub mod flavor;
pub mod forward;
pub mod host;
pub mod image;
pub mod kube_router;
pub mod kubectl;
pub mod load;
mod lock;
pub mod machine;
pub mod netns;
pub mod network;
mod node;
pub mod paths;
pub mod record;
pub mod socket_lb;
mod source_build;
mod standard_images;
pub mod status;
pub mod tar;
pub mod topology;
pub mod up;
pub mod volumes;
