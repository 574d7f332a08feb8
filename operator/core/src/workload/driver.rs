//! Recognizes the pods of storage drivers and network plugins, which other pods need in order to
//! start.

use std::fmt;

use k8s_openapi::api::core::v1::Pod;

use crate::resources::group_member::pods::all_containers;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Driver {
    Storage,
    Network,
}

impl Driver {
    /// Drivers and plugins install themselves in fixed directories of the node. Their controllers
    /// mount nothing, but run images with conventional names.
    pub(super) fn from_pod(pod: &Pod) -> Option<Self> {
        let volumes = pod.spec.iter().flat_map(|spec| &spec.volumes).flatten();
        let paths = volumes.filter_map(|volume| Some(volume.host_path.as_ref()?.path.as_str()));
        let directories: Vec<_> = paths.flat_map(|path| path.split('/')).collect();
        let images = all_containers(pod).filter_map(|container| container.image.as_deref());
        let words: Vec<_> = images.flat_map(|image| image.split(['/', '-', ':', '@'])).collect();
        let has_any =
            |found: &[&str], names: &[&str]| found.iter().any(|word| names.contains(word));
        if has_any(&directories, &["plugins_registry"]) || has_any(&words, &["csi", "provisioner"])
        {
            Some(Self::Storage)
        } else if has_any(&directories, &["cni", "net.d"]) || has_any(&words, &["cni", "tigera"]) {
            Some(Self::Network)
        } else {
            None
        }
    }
}

impl fmt::Display for Driver {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::Storage => "a storage driver",
            Self::Network => "a network plugin",
        })
    }
}
